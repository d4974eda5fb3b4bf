//! Resource records, and the rows of topics, queues and snapshots that change with them.

pub mod record_counts;

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::{
    database::{Purpose, connection::Connection},
    log::Tally,
    node::Node,
    queue::calls::Message,
    sql,
};
use crate::{
    broker::{Attached, Change, Effect, EngineError, Expect, Kind, MAX_ROUTE_HOLD, QueueRef, Record, Route, TopicRef},
    util::task,
};

pub fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Topic => "topic",
        Kind::Subscription => "subscription",
        Kind::Snapshot => "snapshot",
        Kind::Schema => "schema",
        Kind::Policy => "policy",
        Kind::System => "system",
    }
}

pub fn parse_kind(name: &str) -> Option<Kind> {
    let kinds = [Kind::Topic, Kind::Subscription, Kind::Snapshot, Kind::Schema, Kind::Policy, Kind::System];
    kinds.into_iter().find(|kind| kind_name(*kind) == name)
}

fn record(row: sql::StoredRecord) -> Record {
    Record { name: String::from_utf8_lossy(&row.name).into(), version: row.version, body: row.body.into() }
}

pub async fn get(connection: &Connection, kind: Kind, name: &str) -> Result<Option<Record>, EngineError> {
    Ok(connection.call(sql::GetRecord { kind: kind_name(kind), name: name.as_bytes() }).optional().await?.map(record))
}

pub async fn list(
    connection: &Connection,
    kind: Kind,
    prefix: &str,
    after: &str,
    limit: usize,
) -> Result<Vec<Record>, EngineError> {
    // UTF-8 never contains this byte.
    let end = [prefix.as_bytes(), &[0xff]].concat();
    let limit = i64::try_from(limit).ok();
    let request = sql::ListRecords { kind: kind_name(kind), start: prefix.as_bytes(), end, after: after.as_bytes(), limit };
    Ok(connection.call(request).all().await?.into_iter().map(record).collect())
}

/// A commit whose wait for a standby was cancelled, or ended by a restart, is visible although no standby has it.
pub async fn list_confirmed(
    node: &Node,
    kind: Kind,
    prefix: &str,
    after: &str,
    limit: usize,
) -> Result<Vec<Record>, EngineError> {
    let connection = node.database.get_for(Purpose::Lookup).await?;
    let records = list(&connection, kind, prefix, after, limit).await?;
    if node.guarantee.lock().replicas > 0 {
        connection.call(sql::ConfirmRecords { durability: connection.durability() }).run().await?;
    }
    Ok(records)
}

pub async fn route(connection: &Connection, topic: &TopicRef) -> Result<Route, EngineError> {
    let rows = connection.call(sql::ReadRoute { topic: topic.incarnation }).all().await?;
    let mut route = Route { version: rows.first().ok_or(EngineError::Gone)?.route_version, ..Route::default() };
    route.subscriptions.extend(rows.into_iter().filter_map(|row| Some(Attached { name: row.name?, incarnation: row.id? })));
    Ok(route)
}

pub async fn list_attached(
    connection: &Connection,
    topic: &TopicRef,
    after: &str,
    limit: usize,
) -> Result<Vec<String>, EngineError> {
    connection.call(sql::ListAttached { topic: topic.incarnation, after, limit: limit as u64 }).one().await
}

/// A hold is a row that expires. A lock would occupy a connection while the publish needs others, and outlast a frozen node.
pub async fn hold_route(node: &Arc<Node>, topic: &TopicRef, released: CancellationToken) -> Result<(), EngineError> {
    let ticket = rand::random::<i64>();
    let request = sql::HoldRoute { topic: topic.incarnation, ticket, duration_ms: MAX_ROUTE_HOLD.as_millis() as u64 };
    node.database.get_for(Purpose::Lookup).await?.call(request).run().await?;

    let owner = node.clone();
    node.runtime.spawn(task::boxed(async move {
        released.cancelled().await;
        // If this fails, the next release removes the row.
        owner.database.get_for(Purpose::Lookup).await?.call(sql::ReleaseRoute { ticket }).run().await
    }));
    Ok(())
}

/// The statement that precedes a change of a route. It runs before any lock is taken, so other nodes' changes do not wait with it.
fn wait_for_holds(change: &Change) -> String {
    match &change.effect {
        Effect::OpenQueue(config) if change.expect == Expect::Absent => {
            sql::wait_for_holds(config.queue.incarnation, Some(config.topic.incarnation))
        }
        Effect::DetachQueue(queue) | Effect::CloseQueue(queue) => sql::wait_for_holds(queue.incarnation, None),
        _ => String::new(),
    }
}

/// The queue whose delivery state an effect reads or changes. Its worker carries out such a change.
pub fn journaled_queue(effect: &Effect) -> Option<&QueueRef> {
    match effect {
        Effect::OpenQueue(config) => Some(&config.queue),
        Effect::DetachQueue(queue) | Effect::TakeSnapshot { queue, .. } => Some(queue),
        _ => None,
    }
}

/// Carries out a change that has no [`journaled_queue`].
pub async fn change(node: Arc<Node>, change: Change) -> Result<u64, EngineError> {
    let connection = node.database.get_for(Purpose::Change).await?;
    let written = begin_change(&connection, &change).await?;
    connection.commit().await?;

    match &change.effect {
        Effect::CloseQueue(queue) => node.workers.hint(queue.incarnation, Message::Journal(None)),
        Effect::DropSnapshot { topic, .. } => _ = node.released_topics.lock().insert(topic.incarnation.cast_signed()),
        _ => {}
    }
    Ok(written.version)
}

pub struct Written {
    pub version: u64,
    /// The log's totals, if the change created a queue.
    pub queue_start: Option<Tally>,
}

/// Writes a record and its effect on the catalog, and leaves the transaction open. A record without an effect, such as a
/// heartbeat, takes one statement and is committed at once.
pub async fn begin_change(connection: &Connection, change: &Change) -> Result<Written, EngineError> {
    if !matches!(change.effect, Effect::None) {
        connection.begin(&wait_for_holds(change)).await?;
    }

    let request = sql::WriteRecord {
        durability: connection.durability(),
        kind: kind_name(change.kind),
        name: change.name.as_bytes(),
        expected: if let Expect::Version(version) = change.expect { Some(version) } else { None },
        body: change.body.as_deref(),
    };
    let sql::RecordWritten { written, result: version } = connection.call(request).one().await?;
    if !written {
        connection.commit().await?;
        return Err(EngineError::Conflict(version));
    }
    if let (Effect::OpenTopic(config), Expect::Absent) = (&change.effect, change.expect) {
        connection.call(sql::ReopenTopic { id: config.topic.incarnation }).run().await?;
    }
    Ok(Written { version, queue_start: apply(connection, &change.name, &change.effect).await? })
}

/// Each statement returns no row if its target does not exist.
async fn apply(connection: &Connection, name: &str, effect: &Effect) -> Result<Option<Tally>, EngineError> {
    let query = match effect {
        Effect::None | Effect::TakeSnapshot { .. } => return Ok(None),
        Effect::OpenTopic(config) => {
            connection.call(sql::OpenTopic { id: config.topic.incarnation, name, retention_ms: config.retention_ms })
        }
        Effect::OpenQueue(config) => {
            let request = sql::OpenQueue {
                id: config.queue.incarnation,
                topic: config.topic.incarnation,
                name,
                retention_ms: config.retention_ms,
            };
            let start = connection.call(request).one().await?;
            return Ok(start.pos.zip(start.bytes).map(|(messages, bytes)| Tally { messages, bytes }));
        }
        Effect::CloseTopic(topic) => connection.call(sql::CloseTopic { id: topic.incarnation }),
        Effect::DetachQueue(queue) => connection.call(sql::DetachQueue { id: queue.incarnation }),
        Effect::CloseQueue(queue) => connection.call(sql::CloseQueue { id: queue.incarnation }),
        Effect::DropSnapshot { snapshot, .. } => connection.call(sql::DropSnapshot { id: *snapshot }),
    };
    query.one().await.map(|()| None)
}
