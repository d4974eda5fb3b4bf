//! What forms change. Every change is a line of the log: who, what, and how it ended.

use axum::extract::Path;
use http::StatusCode;

use super::{
    context::{ResourcePath, Visit},
    exchange::{Answer, Failure, TEXT, answer, see_other},
    gate, names,
    once::Completed,
    problem::Problem,
    undo,
};
use crate::{
    admin::audit::finish,
    audit::{Pending, Record, acting, method},
    broker::Kind,
    model::SubscriptionName,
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

    pub fn creating(self, name: &str) -> Self {
        Self { created: Some(name.to_owned()), ..self }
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

/// The same for a form that marks the field of a problem.
pub async fn try_change<T: Into<Done>>(
    visit: &Visit,
    record: Record,
    back: String,
    work: impl Future<Output = Result<T, Problem>> + Send,
) -> Result<Answer, Problem> {
    let mut rejected = None;
    let outcome =
        change(visit, record, back, async { work.await.map_err(|problem| rejected.insert(problem).failure.clone()) }).await;
    outcome.map_err(|failure| rejected.unwrap_or_else(|| failure.into()))
}

/// The same for a purge or a deletion of the resource `name`. The notice offers to undo it.
pub async fn undoable_change(
    visit: &Visit,
    record: Record,
    name: &str,
    back: String,
    work: impl Future<Output = Result<String, Problem>> + Send,
) -> Result<Answer, Problem> {
    let started_ms = visit.connector.engine().now_ms();
    let mut response = try_change(visit, record, back, work).await?;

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
    let completed = Completed { text: text.clone(), page: back.to_owned() };
    let mut response = if visit.is_browser() {
        let mut response = see_other(back);
        response.extensions_mut().insert(gate::Notice(text));
        response
    } else {
        answer(StatusCode::OK, TEXT, text + "\n")
    };

    response.extensions_mut().insert(completed);
    response
}

/// What can't be undone is asked for twice.
pub fn check_sure(visit: &Visit) -> Result<(), Failure> {
    if visit.ask.field("sure") == "yes" { Ok(()) } else { Err(Failure::bad("Select the checkbox to confirm.")) }
}

/// The same, and marks the checkbox.
pub fn confirmed(visit: &Visit) -> Result<(), Problem> {
    check_sure(visit).map_err(|failure| Problem { field: "sure".into(), ..failure.into() })
}

/// A full name, or an id in the project.
pub fn full(text: &str, project: &str, collection: &str) -> String {
    if text.contains('/') { text.to_owned() } else { format!("projects/{project}/{collection}/{text}") }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_one_of_the_project() {
        assert_eq!(full("orders", "p1", "topics"), "projects/p1/topics/orders");
        assert_eq!(full("projects/p2/topics/orders", "p1", "topics"), "projects/p2/topics/orders");
    }
}
