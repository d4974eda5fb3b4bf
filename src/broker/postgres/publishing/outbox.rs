//! The rows that `landline.publish` writes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use tokio_postgres::Row;

use super::append;
use crate::{
    broker::{
        EngineError,
        deduplication::Deduplicated,
        outbox::{Outbox, OutboxRow, RowKey, Topics, Transfer},
        postgres::{
            database::{
                Purpose, READ_TIMEOUT, closed,
                connection::{Param, unsigned},
            },
            node::Node,
        },
    },
    model::EncodedMessage,
};

const MAX_ROWS: i64 = 1000;
const MAX_BYTES: i64 = 4 << 20;
/// The [leader](crate::broker::postgres::background::duty) finds new rows. The other nodes poll only in case it is busy or has failed.
const FOLLOWER_SLOWDOWN: u32 = 4;

fn outbox_row(row: &Row) -> Result<OutboxRow, EngineError> {
    let message = if row.try_get("readable")? {
        match serde_json::from_str::<BTreeMap<String, String>>(row.try_get("attributes")?) {
            Ok(attributes) => {
                let attributes = attributes.iter().map(|(key, value)| (key.as_str(), value.as_str()));
                Ok(EncodedMessage::encode(row.try_get("data")?, attributes, row.try_get("ordering_key")?))
            }
            Err(error) => Err(format!("invalid attributes: {error}")),
        }
    } else {
        Err("the topic, the attributes or the ordering key cannot be converted to UTF-8".into())
    };
    let key = RowKey { id: unsigned(row, "id")?, stamp: unsigned(row, "stamp")? };
    Ok(OutboxRow { key, topic: row.try_get("topic")?, message })
}

async fn write(node: Arc<Node>, transfer: Transfer) -> Result<Option<Deduplicated>, EngineError> {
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
    let purpose = if transfer.keys.is_some() { Purpose::KeyedPublish } else { Purpose::Publish };
    let connection = node.database.get_for(purpose).await?;
    connection.begin("").await?;
    let sql = "SELECT landline.take_outbox_rows($1, $2, $3, $4, $5)";
    let row = connection.row(sql, &[&connection.durability(), &ids, &stamps, &rejected, &reasons]).await?;
    let taken: Option<bool> = row.try_get(0)?;
    if taken != Some(true) {
        connection.rollback().await?;
        let locked = || EngineError::Unavailable("another transaction has locked the table outbox or rejected".into());
        return Err(taken.map_or_else(locked, |_| EngineError::Conflict(0)));
    }
    match transfer.append {
        Some(append) => {
            let (mut results, stored) = append::write(&node, &connection, &[((append, transfer.keys), transfer.matches)]).await?;
            stored.into_iter().for_each(|stored| stored.announce(&node));
            Ok(results.pop())
        }
        None => connection.commit().await.map(|()| None),
    }
}

#[async_trait]
impl Outbox for Node {
    fn poll_interval(&self) -> Duration {
        self.poll_pace().0 * if self.notifications.is_leader() { 1 } else { FOLLOWER_SLOWDOWN }
    }

    async fn rows(&self, topics: Topics<'_>) -> Result<Option<Vec<OutboxRow>>, EngineError> {
        let (only, skipped): (Option<&str>, &[String]) = match topics {
            Topics::Only(topic) => (Some(topic), &[]),
            Topics::Except(skipped) => (None, skipped),
        };
        let mut reader = self.outbox_reader.lock().await;
        self.database.check_available()?;
        let open = reader.take().filter(|connection| !connection.is_closed());
        let sql = &format!("SELECT * FROM {READ_TIMEOUT}, landline.outbox_rows($1, $2, $3, $4)");
        let params: [&dyn Param; 4] = [&MAX_ROWS, &MAX_BYTES, &only, &skipped];
        let rows = if self.database.server.connections_are_scarce() {
            // Requests need the connection more.
            drop(open);
            self.database.get().await?.query(sql, &params).await?
        } else {
            let connection = match open {
                Some(connection) => connection,
                None => self.database.server.connect(None).await?,
            };
            reader.insert(connection).prepared_query(sql, &params).await?
        };
        if rows.last().is_some_and(|row| matches!(row.try_get::<_, Option<i64>>("id"), Ok(None))) {
            return Ok(None);
        }
        rows.iter().map(outbox_row).collect::<Result<_, _>>().map(Some)
    }

    async fn transfer(self: Arc<Self>, transfer: Transfer) -> Result<Option<Deduplicated>, EngineError> {
        self.runtime.spawn(write(self.clone(), transfer)).await.map_err(|_| closed())?
    }
}
