//! Resource records, and the rows of topics, queues and snapshots that change with them.

pub mod record_counts;

use std::sync::Arc;

use bytes::Bytes;
use tokio_postgres::Row;
use tokio_util::sync::CancellationToken;

use super::{
    database::{
        Purpose,
        connection::{Connection, Param, unsigned},
    },
    log::Tally,
    node::Node,
    queue::calls::Message,
};
use crate::broker::{Attached, Change, Effect, EngineError, Expect, Kind, MAX_ROUTE_HOLD, QueueRef, Record, Route, TopicRef};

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

fn record(row: &Row) -> Result<Record, EngineError> {
    let name = String::from_utf8_lossy(row.try_get("name")?).into();
    Ok(Record { name, version: unsigned(row, "version")?, body: Bytes::copy_from_slice(row.try_get("body")?) })
}

pub async fn get(connection: &Connection, kind: Kind, name: &str) -> Result<Option<Record>, EngineError> {
    let sql = "SELECT name, version, body FROM landline.records WHERE kind = $1 AND name = $2";
    connection.query_tables(sql, &[&kind_name(kind), &name.as_bytes()]).await?.first().map(record).transpose()
}

pub async fn list(
    connection: &Connection,
    kind: Kind,
    prefix: &str,
    after: &str,
    limit: usize,
) -> Result<Vec<Record>, EngineError> {
    let sql = "SELECT name, version, body FROM landline.records
               WHERE kind = $1 AND name >= $2 AND name < $3 AND name > $4 ORDER BY name LIMIT $5";
    // UTF-8 never contains this byte.
    let end = [prefix.as_bytes(), &[0xff]].concat();
    let limit = i64::try_from(limit).ok();
    connection
        .query_tables(sql, &[&kind_name(kind), &prefix.as_bytes(), &end, &after.as_bytes(), &limit])
        .await?
        .iter()
        .map(record)
        .collect()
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
        connection.query("SELECT FROM landline.confirm_records($1)", &[&connection.durability()]).await?;
    }
    Ok(records)
}

pub async fn route(connection: &Connection, topic: &TopicRef) -> Result<Route, EngineError> {
    let sql =
        "SELECT route_version, q.id, q.name FROM landline.topics t LEFT JOIN landline.queues q ON q.topic = t.id AND attached
               WHERE t.id = $1 AND NOT deleted ORDER BY q.name";
    let rows = connection.query_tables(sql, &[&topic.incarnation.cast_signed()]).await?;
    let mut route = Route { version: unsigned(rows.first().ok_or(EngineError::Gone)?, "route_version")?, ..Route::default() };
    for row in &rows {
        if let Some(name) = row.try_get("name")? {
            route.subscriptions.push(Attached { name, incarnation: unsigned(row, "id")? });
        }
    }
    Ok(route)
}

pub async fn list_attached(
    connection: &Connection,
    topic: &TopicRef,
    after: &str,
    limit: usize,
) -> Result<Vec<String>, EngineError> {
    let sql = "SELECT ARRAY(SELECT q.name FROM landline.queues q WHERE q.topic = t.id AND attached AND q.name > $2
                            ORDER BY q.name LIMIT $3) AS names
               FROM landline.topics t WHERE t.id = $1 AND NOT deleted";
    let rows = connection.query_tables(sql, &[&topic.incarnation.cast_signed(), &after, &(limit as i64)]).await?;
    Ok(rows.first().ok_or(EngineError::Gone)?.try_get("names")?)
}

/// A hold is a row that expires. A lock would occupy a connection while the publish needs others, and outlast a frozen node.
pub async fn hold_route(node: &Arc<Node>, topic: &TopicRef, released: CancellationToken) -> Result<(), EngineError> {
    let topic = topic.incarnation.cast_signed();
    let ticket = rand::random::<i64>();
    let sql = "INSERT INTO landline.route_holds VALUES ($1, $2, landline.now_ms() + $3)";
    let duration_ms = MAX_ROUTE_HOLD.as_millis() as i64;
    node.database.get_for(Purpose::Lookup).await?.query_tables(sql, &[&topic, &ticket, &duration_ms]).await?;

    let owner = node.clone();
    node.runtime.spawn(async move {
        released.cancelled().await;
        // If this fails, the next release removes the row.
        let sql = "DELETE FROM landline.route_holds WHERE ticket = $1 OR until_ms < landline.now_ms()";
        owner.database.get_for(Purpose::Lookup).await?.query_tables(sql, &[&ticket]).await
    });
    Ok(())
}

/// The statement that precedes a change of a route. It runs before any lock is taken, so other nodes' changes do not wait with it.
fn wait_for_holds(change: &Change) -> String {
    let (queue, topic) = match &change.effect {
        Effect::OpenQueue(config) if change.expect == Expect::Absent => {
            (&config.queue, format!("'{}'", config.topic.incarnation.cast_signed()))
        }
        Effect::DetachQueue(queue) | Effect::CloseQueue(queue) => (queue, "NULL".to_owned()),
        _ => return String::new(),
    };
    format!("SELECT landline.wait_for_holds('{}', {topic})", queue.incarnation.cast_signed())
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
    if let Effect::CloseQueue(queue) = &change.effect {
        node.workers.hint(queue.incarnation, Message::Journal(None));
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
    let expected = if let Expect::Version(version) = change.expect { Some(version.cast_signed()) } else { None };
    let params: [&dyn Param; 5] =
        [&connection.durability(), &kind_name(change.kind), &change.name.as_bytes(), &expected, &change.body.as_deref()];
    if !matches!(change.effect, Effect::None) {
        connection.begin(&wait_for_holds(change)).await?;
    }
    let row = connection.row("SELECT * FROM landline.write_record($1, $2, $3, $4, $5)", &params).await?;
    let version = unsigned(&row, "result")?;
    if !row.try_get::<_, bool>("written")? {
        connection.commit().await?;
        return Err(EngineError::Conflict(version));
    }
    Ok(Written { version, queue_start: apply(connection, &change.name, &change.effect).await? })
}

/// Each statement returns no row if its target does not exist.
async fn apply(connection: &Connection, name: &str, effect: &Effect) -> Result<Option<Tally>, EngineError> {
    let (sql, id) = match effect {
        Effect::None | Effect::TakeSnapshot { .. } => return Ok(None),
        Effect::OpenTopic(config) => {
            let (id, retention_ms) = (config.topic.incarnation.cast_signed(), config.retention_ms.map(u64::cast_signed));
            return connection
                .row("SELECT WHERE landline.open_topic($1, $2, $3)", &[&id, &name, &retention_ms])
                .await
                .map(|_| None);
        }
        Effect::OpenQueue(config) => {
            let [id, topic, retention_ms] =
                [config.queue.incarnation, config.topic.incarnation, config.retention_ms].map(u64::cast_signed);
            let row =
                connection.row("SELECT * FROM landline.open_queue($1, $2, $3, $4)", &[&id, &topic, &name, &retention_ms]).await?;
            let start = row.try_get::<_, Option<i64>>("pos")?.zip(row.try_get("bytes")?);
            return Ok(start.map(|(messages, bytes)| Tally { messages, bytes }));
        }
        Effect::CloseTopic(topic) => ("SELECT WHERE landline.close_topic($1)", topic.incarnation),
        Effect::DetachQueue(queue) => ("SELECT WHERE landline.detach_queue($1)", queue.incarnation),
        Effect::CloseQueue(queue) => ("SELECT WHERE landline.close_queue($1)", queue.incarnation),
        Effect::DropSnapshot { snapshot, .. } => ("DELETE FROM landline.snapshots WHERE id = $1 RETURNING id", *snapshot),
    };
    connection.row(sql, &[&id.cast_signed()]).await.map(|_| None)
}
