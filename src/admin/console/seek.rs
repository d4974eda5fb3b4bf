//! The forms that move a subscription to a time or a snapshot, purge it, and take a snapshot of it.

use axum::extract::Path;

use super::{
    actions::{self, Question, Target},
    changes::{Done, confirmed, try_change, undoable_change},
    context::{Context, ResourcePath},
    exchange::{Failure, Response},
    format, once,
    problem::Problem,
    snapshots,
    typed::parse_name,
};
use crate::{
    audit::method,
    auth::Requirements,
    connector::{
        ConnectorError, SeekBy, SeekTo, addressed,
        draft::{SnapshotDraft, Span},
        resources::snapshots::StoredSnapshot,
    },
    model::{SnapshotName, Subscription, SubscriptionName},
};

/// The field in which a confirmation names the generation of its snapshot, or accepts a time.
const CONFIRMED: &str = "confirmed";

fn target<'a>(name: &'a SubscriptionName, form: &'static str) -> Target<'a> {
    Target { collection: "subscriptions", project: name.project(), id: name.id(), form }
}

/// Moves the subscription to a time or a snapshot.
pub async fn seek(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    let name = SubscriptionName::new(&project, &id)?;
    let target = target(&name, "seek");
    let (time, snapshot) = (context.request.field("time").trim(), context.request.field("snapshot").trim());
    let field = point(time).ok().map(|_| format!("time={time}"));
    let record = context.record((method::SEEK, "seek"), name.as_str()).with_fields(field.as_slice());

    let seek = async {
        let to = destination(&context, &name).await?;
        let purged = context.connector.delivery.seek(&name, Some(to), SeekBy::DeliveryTime).await;
        let purged = purged.map_err(|error| explain_seek(error, &name, snapshot))?;

        let to = if time.is_empty() { format!("the snapshot {snapshot}") } else { time.to_owned() };
        Ok(format!("The subscription was moved to {to}.{}", describe_purged(purged)))
    };
    actions::submit(&context, &target, async {
        match question(&context, &name).await? {
            Some(question) => Ok(question),
            None => undoable_change(&context, record, name.as_str(), target.path(), seek).await,
        }
    })
    .await
}

/// Where the form says to seek, if the user may.
async fn destination(context: &Context, name: &SubscriptionName) -> Result<SeekTo, Problem> {
    confirmed(context)?;
    let to = match (context.request.field("time").trim(), context.request.field("snapshot").trim()) {
        ("", "") => return Err(Problem::at("time", "Time", "enter a time or a snapshot")),
        ("", snapshot) => {
            let snapshot: SnapshotName = parse_name("snapshot", "Snapshot", snapshot, name.project())?;
            SeekTo::Snapshot(snapshot.to_string())
        }
        (time, "") => SeekTo::Time(point(time)?),
        _ => return Err(Problem::at("snapshot", "Snapshot", "enter a time or a snapshot, not both")),
    };

    match context.requester()?.check(&Requirements::seek(name.as_str(), Some(&to))).await {
        Ok(()) => Ok(to),
        Err(error) if matches!(to, SeekTo::Snapshot(_)) => Err(Problem::from(error).marking("snapshot", "Snapshot")),
        Err(error) => Err(error.into()),
    }
}

/// Asks before a seek that can remove or duplicate messages unexpectedly. No undo reverses that.
async fn question(context: &Context, name: &SubscriptionName) -> Result<Option<Response>, Problem> {
    if !context.is_browser() && !once::has_token(&context.request) {
        return Ok(None);
    }
    // The seek itself reports and records an invalid form.
    let Ok(to) = destination(context, name).await else { return Ok(None) };

    let resources = &context.connector.resources;
    let subscription = resources.records.read_stored_subscription(name).await?.0.subscription;
    let (snapshot, replays, answer) = match to {
        SeekTo::Snapshot(snapshot) => {
            let snapshot = SnapshotName::parse(&snapshot)?;
            let (stored, _) =
                resources.snapshots.read_stored(&snapshot).await.map_err(|error| explain_seek(error, name, snapshot.id()))?;
            if stored.snapshot.topic_incarnation != subscription.topic_incarnation {
                return Ok(None);
            }
            let generation = stored.snapshot.incarnation.to_string();
            (Some(stored), true, generation)
        }
        SeekTo::Time(time) => (None, is_replay(context, &subscription, time).await, "yes".to_owned()),
    };
    if context.request.field(CONFIRMED) == answer {
        return Ok(None);
    }

    let (title, button, mut paragraphs) = match snapshot.filter(|stored| !stored.is_of(name)) {
        Some(foreign) => {
            let paragraphs = describe_foreign(context, name, &foreign).await?;
            ("Seek to another subscription's snapshot?", "Seek and remove messages", paragraphs)
        }
        None => ("Seek, although it can duplicate messages?", "Seek anyway", Vec::new()),
    };

    // The marker outlasts the record of an undo, but has neither a time nor a subscription.
    let (broker, id) = (context.connector.engine().as_ref(), name.id());
    if replays && addressed::is_marked(broker, &subscription.topic).await.map_err(ConnectorError::from)? {
        paragraphs.push(format!(
            "An undo, a restore or a redrive has added copies of messages to a subscription of this topic. If {id} received \
             copies after the point that you seek to, the seek brings back the originals too, and delivers those messages twice."
        ));
    }
    if paragraphs.is_empty() {
        return Ok(None);
    }

    paragraphs.push(format!("This cannot be undone. To keep a way back, first create a snapshot of {id}."));
    let mut question = Question::new(context, title, paragraphs, button, target(name, "seek").path());
    question.fields.insert(CONFIRMED.into(), answer);
    Ok(Some(question.page()))
}

/// Whether a seek to this time can bring acknowledged messages back.
async fn is_replay(context: &Context, subscription: &Subscription, time: Span) -> bool {
    let topic = context.connector.resources.topic(&subscription.topic).await;
    let retains = subscription.retain_acked_messages || topic.is_ok_and(|entry| entry.topic.message_retention_ms.is_some());
    retains && time.seconds < Span::from_ms(context.connector.engine().now_ms()).seconds
}

/// What a seek to the snapshot of another subscription removes.
async fn describe_foreign(context: &Context, name: &SubscriptionName, stored: &StoredSnapshot) -> Result<Vec<String>, Problem> {
    context.inventory().await?;
    let source = snapshots::source_of(context, stored).map_or_else(|| "another subscription".into(), |source| source.to_string());
    let backlog = context.connector.resources.records.backlog(name).await?.undelivered_messages;
    let (id, backlog) = (name.id(), format::count(backlog, "unacknowledged message"));

    Ok(vec![
        format!("The snapshot {} was taken of {source}, not of {id}.", stored.snapshot.name.id()),
        format!(
            "The seek replaces the backlog of {id}, which has {backlog}. It permanently removes every message that the other \
             subscription had acknowledged or not received when the snapshot was taken."
        ),
    ])
}

/// `snapshot` is what the user has entered.
fn explain_seek(error: ConnectorError, name: &SubscriptionName, snapshot: &str) -> Problem {
    let (field, label, why) = match &error {
        ConnectorError::NotFound(id) if snapshot.rsplit('/').next() == Some(id.as_str()) => {
            ("snapshot", "Snapshot", format!("{snapshot} does not exist or has expired"))
        }
        ConnectorError::SnapshotOfOtherTopic { .. } => {
            let why = format!("{snapshot} belongs to another topic than {}, or to an earlier one of the same name", name.id());
            ("snapshot", "Snapshot", why)
        }
        ConnectorError::SnapshotNeedsNewSubscription(_) => ("snapshot", "Snapshot", error.to_string()),
        ConnectorError::Argument(_) if snapshot.is_empty() => ("time", "Time", "must be in the years 1 to 9999".into()),
        _ => return error.into(),
    };
    Problem::from(error).reworded(field, label, &why)
}

fn describe_purged(scheduled: u64) -> String {
    if scheduled == 0 { String::new() } else { format!(" Removed scheduled messages: {scheduled}.") }
}

fn point(text: &str) -> Result<Span, Problem> {
    let wrong = || Problem::at("time", "Time", &format!("{text:?} must be a time such as 2026-01-31T12:00:00Z"));
    let time: prost_types::Timestamp = text.parse().map_err(|_| wrong())?;
    Ok(Span { seconds: time.seconds, nanos: time.nanos })
}

/// Acknowledges everything published until now.
pub async fn purge(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    let name = SubscriptionName::new(&project, &id)?;
    let (target, record) = (target(&name, "purge"), context.record((method::SEEK, "purge"), name.as_str()));

    let purge = async {
        confirmed(&context)?;
        let now = Span::from_ms(context.connector.engine().now_ms());
        let purged = context.connector.delivery.seek(&name, Some(SeekTo::Time(now)), SeekBy::PublishTime).await?;
        Ok(format!("Everything published before now counts as acknowledged.{}", describe_purged(purged)))
    };
    actions::submit(&context, &target, undoable_change(&context, record, name.as_str(), target.path(), purge)).await
}

/// Takes a snapshot of the subscription.
pub async fn snapshot(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    let name = SubscriptionName::new(&project, &id)?;
    let (target, record) =
        (target(&name, "snapshot"), context.record((method::CREATE_SNAPSHOT, "create snapshot"), name.as_str()));

    let create = async {
        let given: Option<SnapshotName> = match context.request.field("snapshot").trim() {
            "" => None,
            text => Some(parse_name("snapshot", "Name", text, &project)?),
        };
        let full = given.map(|given| given.to_string()).unwrap_or_default();
        let _creating = context.requester()?.admit(&Requirements::create_snapshot(&full, name.as_str())).await?;

        let draft = SnapshotDraft { name: full, ..SnapshotDraft::default() };
        let view = context.connector.resources.snapshots.create(draft, &name).await.map_err(|error| match &error {
            ConnectorError::Exists(id) => {
                let why = format!("the snapshot {id} already exists");
                Problem::from(error).reworded("snapshot", "Name", &why)
            }
            _ => Problem::from(error),
        })?;
        Ok(Done::from(format!("The snapshot {} was created.", view.snapshot.name)).creating(view.snapshot.name.as_str()))
    };
    actions::submit(&context, &target, try_change(&context, record, target.path(), create)).await
}
