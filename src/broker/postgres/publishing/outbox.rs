//! The rows that `landline.publish` writes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;

use super::append;
use crate::{
    broker::{
        Appended, EngineError,
        engine::outbox::{Outbox, OutboxRow, RowKey, Topics, Transfer},
        postgres::{
            database::{Purpose, closed},
            node::Node,
            sql,
        },
    },
    model::EncodedMessage,
    util::task,
};

const MAX_ROWS: i64 = 1000;
const MAX_BYTES: i64 = 4 << 20;
/// The [leader](crate::broker::postgres::background::duty) finds new rows. The other nodes poll only in case it is busy or has failed.
const FOLLOWER_SLOWDOWN: u32 = 4;

fn encode_message(message: Option<sql::OutboxMessage>) -> Result<EncodedMessage, String> {
    let message = message.ok_or("the topic, the attributes or the ordering key cannot be converted to UTF-8")?;
    let attributes: BTreeMap<String, String> =
        serde_json::from_str(&message.attributes).map_err(|error| format!("invalid attributes: {error}"))?;
    let attributes = attributes.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    Ok(EncodedMessage::encode(&message.data, attributes, &message.ordering_key))
}

/// `None` if the outbox is locked.
fn outbox_row(row: sql::OutboxRow) -> Option<OutboxRow> {
    let sql::OutboxRow::Found { id, stamp, topic, message } = row else { return None };
    Some(OutboxRow { key: RowKey { id, stamp }, topic, message: encode_message(message) })
}

async fn write(node: Arc<Node>, transfer: Transfer) -> Result<Option<Appended>, EngineError> {
    if transfer.append.is_some() {
        node.usage.check_limit()?;
    }
    let (ids, mut stamps): (Vec<_>, Vec<_>) =
        transfer.rows.iter().map(|(key, _)| (key.id.cast_signed(), key.stamp.cast_signed())).unzip();
    stamps.dedup();
    // A reason may quote a message, and a `text` column cannot hold NUL.
    let rejection =
        |(key, reason): (RowKey, Option<String>)| Some((key.id.cast_signed(), reason?.replace('\0', r"\0").into_bytes()));
    let (rejected, reasons): (Vec<_>, Vec<_>) = transfer.rows.into_iter().filter_map(rejection).unzip();
    let purpose = if transfer.append.as_ref().is_some_and(|append| append.keys.is_some()) {
        Purpose::KeyedPublish
    } else {
        Purpose::Publish
    };
    let connection = node.database.get_for(purpose).await?;
    connection.begin("").await?;
    let request = sql::TakeOutboxRows { durability: connection.durability(), ids, stamps, rejected, reasons };
    let taken = connection.call(request).one().await?;
    if taken != Some(true) {
        connection.rollback().await?;
        let locked = || EngineError::Unavailable("another transaction has locked the table outbox or rejected".into());
        return Err(taken.map_or_else(locked, |_| EngineError::Conflict(0)));
    }
    match transfer.append {
        Some(append) => {
            let append::Written { mut results, stored } = append::write(&node, &connection, &[append]).await?;
            stored.into_iter().for_each(|stored| stored.announce(&node));
            Ok(results.pop())
        }
        None => connection.commit().await.map(|()| None),
    }
}

#[async_trait]
impl Outbox for Node {
    fn poll_interval(&self) -> Duration {
        self.poll_pace().0 * if self.is_leader() { 1 } else { FOLLOWER_SLOWDOWN }
    }

    async fn rows(&self, topics: Topics<'_>) -> Result<Option<Vec<OutboxRow>>, EngineError> {
        let (only, skipped): (Option<&str>, &[String]) = match topics {
            Topics::Only(topic) => (Some(topic), &[]),
            Topics::Except(skipped) => (None, skipped),
        };
        let mut reader = self.outbox_reader.lock().await;
        self.database.check_available()?;
        let open = reader.take().filter(|connection| !connection.is_closed());
        let request = sql::ReadOutbox { max_rows: MAX_ROWS, max_bytes: MAX_BYTES, only, skipped };
        let rows = if self.database.server.connections_are_scarce() {
            // Requests need the connection more.
            drop(open);
            self.database.get().await?.call(request).all().await?
        } else {
            let connection = match open {
                Some(connection) => connection,
                None => self.database.server.connect(None).await?,
            };
            reader.insert(connection).call(request).all().await?
        };
        Ok(rows.into_iter().map(outbox_row).collect())
    }

    async fn transfer(self: Arc<Self>, transfer: Transfer) -> Result<Option<Appended>, EngineError> {
        self.runtime.spawn(task::boxed(write(self.clone(), transfer))).await.map_err(|_| closed())?
    }
}
