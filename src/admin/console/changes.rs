//! What forms change. Every change is a line of the log: who, what, and how it ended.

use axum::extract::Path;
use http::StatusCode;

use super::{
    exchange::{Answer, Failure, TEXT, answer, see_other},
    gate, names, undo,
    visit::{ResourcePath, Visit},
};
use crate::{
    admin::audit::finish,
    audit::{Pending, Record, acting, method},
    auth::Requirements,
    broker::Kind,
    connector::{
        ConnectorError, SeekBy, SeekTo,
        draft::{SnapshotDraft, Span},
    },
    model::{SnapshotName, SubscriptionName},
};

/// What a change did.
pub struct Done {
    pub text: String,
    /// Replaces a text that can quote messages in the log.
    logged: Option<String>,
    /// A resource that the change has created, if the request named another.
    created: Option<String>,
}

impl From<String> for Done {
    fn from(text: String) -> Self {
        Self { text, logged: None, created: None }
    }
}

impl Done {
    pub fn with_log(text: String, logged: String) -> Self {
        Self { logged: Some(logged), ..Self::from(text) }
    }
}

/// Carries a change out, notes it, and shows the page it was made on.
pub async fn change<T: Into<Done>>(
    visit: &Visit,
    record: Record,
    back: String,
    work: impl Future<Output = Result<T, Failure>> + Send,
) -> Result<Answer, Failure> {
    let pending = visit.admin.audit_log().begin(visit.connector.resources.with_backlog(record).await);
    let outcome = acting(&pending.record, work).await;
    let done = audited(pending, outcome.map(Into::into))?;
    Ok(respond(visit, done.text, &back))
}

/// The same for a purge or a deletion of the resource `name`. The notice offers to undo it.
pub async fn undoable_change(
    visit: &Visit,
    record: Record,
    name: &str,
    back: String,
    work: impl Future<Output = Result<String, Failure>> + Send,
) -> Result<Answer, Failure> {
    let started_ms = visit.connector.engine().now_ms();
    let mut response = change(visit, record, back, work).await?;

    if let Some(gate::Notice(text)) = response.extensions_mut().get_mut()
        && let Some(link) = undo::find_link(visit, name, started_ms).await
    {
        *text = format!("{text}\n{link}");
    }
    Ok(response)
}

/// Writes an outcome to the audit log.
pub fn audited(mut pending: Pending, outcome: Result<Done, Failure>) -> Result<Done, Failure> {
    if let Ok(Done { created: Some(name), .. }) = &outcome {
        pending.record.set_resource(name);
    }

    finish(pending, outcome, |done| done.logged.as_ref().unwrap_or(&done.text).clone())
}

/// Returns `text` to a script, or shows it to a browser on the page `back`.
pub fn respond(visit: &Visit, text: String, back: &str) -> Answer {
    if !visit.is_browser() {
        return answer(StatusCode::OK, TEXT, text + "\n");
    }

    let mut response = see_other(back);
    response.extensions_mut().insert(gate::Notice(text));
    response
}

/// What can't be undone is asked for twice.
pub fn check_sure(visit: &Visit) -> Result<(), Failure> {
    if visit.ask.field("sure") == "yes" { Ok(()) } else { Err(Failure::bad("Select the checkbox to confirm.")) }
}

/// A full name, or an id in the project.
pub fn full(text: &str, project: &str, collection: &str) -> String {
    if text.contains('/') { text.to_owned() } else { format!("projects/{project}/{collection}/{text}") }
}

/// Moves the subscription to a time or a snapshot.
pub async fn seek(Path((project, id)): ResourcePath, visit: Visit) -> Result<Answer, Failure> {
    let name = SubscriptionName::new(&project, &id)?;
    let back = names::path_of("subscriptions", name.as_str());
    let (time, snapshot) = (visit.ask.field("time").trim(), visit.ask.field("snapshot").trim());
    let field = point(time).ok().map(|_| format!("time={time}"));
    let record = visit.record((method::SEEK, "seek"), name.as_str()).with_fields(field.as_slice());
    undoable_change(&visit, record, name.as_str(), back, async {
        check_sure(&visit)?;
        let target = match (time, snapshot) {
            ("", "") => None,
            ("", snapshot) => Some(SeekTo::Snapshot(full(snapshot, &project, "snapshots"))),
            (time, "") => Some(SeekTo::Time(point(time)?)),
            _ => return Err(Failure::bad("Specify a time or a snapshot, not both.")),
        };
        visit.requester()?.check(&Requirements::seek(name.as_str(), target.as_ref())).await?;

        let purged = visit.connector.delivery.seek(&name, target, SeekBy::DeliveryTime).await?;
        let to = if time.is_empty() { format!("the snapshot {snapshot}") } else { time.to_owned() };
        Ok(format!("The subscription was moved to {to}.{}", describe_purged(purged)))
    })
    .await
}

fn describe_purged(scheduled: u64) -> String {
    if scheduled == 0 { String::new() } else { format!(" Removed scheduled messages: {scheduled}.") }
}

fn point(text: &str) -> Result<Span, Failure> {
    let wrong = || Failure::bad(format!("{text:?} must be a time such as 2026-01-31T12:00:00Z."));
    let time: prost_types::Timestamp = text.parse().map_err(|_| wrong())?;
    Ok(Span { seconds: time.seconds, nanos: time.nanos })
}

/// Acknowledges everything published until now.
pub async fn purge(Path((project, id)): ResourcePath, visit: Visit) -> Result<Answer, Failure> {
    let name = SubscriptionName::new(&project, &id)?;
    let back = names::path_of("subscriptions", name.as_str());
    undoable_change(&visit, visit.record((method::SEEK, "purge"), name.as_str()), name.as_str(), back, async {
        check_sure(&visit)?;
        let now = Span::from_ms(visit.connector.engine().now_ms());
        let purged = visit.connector.delivery.seek(&name, Some(SeekTo::Time(now)), SeekBy::PublishTime).await?;
        Ok(format!("Everything published before now counts as acknowledged.{}", describe_purged(purged)))
    })
    .await
}

pub async fn pause(Path((project, id)): ResourcePath, visit: Visit) -> Result<Answer, Failure> {
    set_paused(&visit, &SubscriptionName::new(&project, &id)?, true).await
}

pub async fn resume(Path((project, id)): ResourcePath, visit: Visit) -> Result<Answer, Failure> {
    set_paused(&visit, &SubscriptionName::new(&project, &id)?, false).await
}

async fn set_paused(visit: &Visit, name: &SubscriptionName, is_paused: bool) -> Result<Answer, Failure> {
    let action = if is_paused { "pause" } else { "resume" };
    let record = visit.record((method::UPDATE_SUBSCRIPTION, action), name.as_str()).with_fields(&["labels".into()]);
    change(visit, record, names::path_of("subscriptions", name.as_str()), async {
        visit.connector.resources.set_paused(name, is_paused).await?;
        visit.connector.monitor.inventory.invalidate(Kind::Subscription, name.as_str()).await;
        Ok(format!("The subscription was {action}d."))
    })
    .await
}

/// Takes a snapshot of the subscription.
pub async fn snapshot(Path((project, id)): ResourcePath, visit: Visit) -> Result<Answer, Failure> {
    let name = SubscriptionName::new(&project, &id)?;
    let back = names::path_of("subscriptions", name.as_str());
    change(&visit, visit.record((method::CREATE_SNAPSHOT, "create snapshot"), name.as_str()), back, async {
        let given = visit.ask.field("snapshot").trim();
        let full = if given.is_empty() { String::new() } else { full(given, &project, "snapshots") };
        let _creating = visit.requester()?.admit(&Requirements::create_snapshot(&full, name.as_str())).await?;

        let view =
            visit.connector.resources.create_snapshot(SnapshotDraft { name: full, ..SnapshotDraft::default() }, &name).await?;
        let done = Done::from(format!("The snapshot {} was created.", view.snapshot.name));
        Ok(Done { created: Some(view.snapshot.name.to_string()), ..done })
    })
    .await
}

/// Deletes a snapshot.
pub async fn delete_snapshot(Path((project, id)): ResourcePath, visit: Visit) -> Result<Answer, Failure> {
    let name = SnapshotName::new(&project, &id)?;
    change(&visit, visit.record((method::DELETE_SNAPSHOT, "delete snapshot"), name.as_str()), "/snapshots".into(), async {
        check_sure(&visit)?;
        visit.connector.resources.delete_snapshot(&name).await.map_err(|error| match error {
            ConnectorError::NotFound(_) => Failure::new(StatusCode::NOT_FOUND, format!("There is no snapshot {name}.")),
            error => error.into(),
        })?;
        Ok(format!("The snapshot {name} was deleted."))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_one_of_the_project() {
        assert_eq!(full("orders", "p1", "topics"), "projects/p1/topics/orders");
        assert_eq!(full("projects/p2/topics/orders", "p1", "topics"), "projects/p2/topics/orders");
    }
}
