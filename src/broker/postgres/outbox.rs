//! The rows that `landline.publish` writes.

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use tokio_postgres::Row;

use super::{append, connection::unsigned, database::closed, node::Node};
use crate::{
    broker::{
        Appended, BrokerError,
        outbox::{Outbox, OutboxRow, Transfer},
    },
    model::EncodedMessage,
};

const MAX_ROWS: i64 = 1000;
const MAX_BYTES: i64 = 4 << 20;

fn outbox_row(row: &Row) -> Result<OutboxRow, BrokerError> {
    let message = match serde_json::from_str::<BTreeMap<String, String>>(row.try_get("attributes")?) {
        Ok(attributes) => {
            let attributes = attributes.iter().map(|(key, value)| (key.as_str(), value.as_str()));
            Ok(EncodedMessage::encode(row.try_get("data")?, attributes, row.try_get("ordering_key")?))
        }
        Err(error) => Err(format!("invalid attributes: {error}")),
    };
    Ok(OutboxRow { id: unsigned(row, "id")?, topic: row.try_get("topic")?, message })
}

async fn write(node: Arc<Node>, transfer: Transfer) -> Result<Option<Appended>, BrokerError> {
    if transfer.append.is_some() {
        node.usage.check_limit()?;
    }
    // A reason may quote a message, and a `text` column cannot hold NUL.
    let columns = |(id, reason): (u64, Option<String>)| (id.cast_signed(), reason.map(|reason| reason.replace('\0', r"\0")));
    let (ids, reasons): (Vec<_>, Vec<_>) = transfer.rows.into_iter().map(columns).unzip();
    let connection = node.database.get().await?;
    connection.begin("").await?;
    let taken = connection.row("SELECT landline.take_outbox($1, $2, $3)", &[&connection.durability(), &ids, &reasons]).await?;
    if !taken.try_get::<_, bool>(0)? {
        connection.rollback().await?;
        return Err(BrokerError::Conflict(0));
    }
    match transfer.append {
        Some(append) => {
            let count = append.messages.len() as u64;
            let stored = append::write(&node, &connection, &[append]).await?;
            let appended = Appended {
                message_ids: (stored.first_id..stored.first_id + count).collect(),
                publish_time_ms: stored.published_ms,
            };
            stored.announce(&node);
            Ok(Some(appended))
        }
        None => connection.commit().await.map(|()| None),
    }
}

#[async_trait]
impl Outbox for Node {
    async fn filled(&self) {
        self.outbox_filled.notified().await;
    }

    async fn rows(&self, skipped: &[String]) -> Result<Vec<OutboxRow>, BrokerError> {
        let sql = "SELECT * FROM landline.read_outbox($1, $2, $3)";
        self.database.get().await?.query(sql, &[&MAX_ROWS, &MAX_BYTES, &skipped]).await?.iter().map(outbox_row).collect()
    }

    async fn transfer(self: Arc<Self>, transfer: Transfer) -> Result<Option<Appended>, BrokerError> {
        self.runtime.spawn(write(self.clone(), transfer)).await.map_err(|_| closed())?
    }
}
