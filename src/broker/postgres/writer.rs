//! Group commit across topics and queues. A statement costs the database much more than a row, so a node collects its small
//! writes and sends them together.
//!
//! A batch never waits for a lock. Its items that were not written are returned to their callers, which write them separately.

mod statement;

use std::{pin::pin, sync::Arc, time::Duration};

use tokio::{sync::Semaphore, time::timeout};

use super::{
    database::Purpose,
    node::{Node, write_queue::MAX_ITEM_BYTES},
    queue::journal::{self, NewRow},
};
use crate::broker::EngineError;

/// The writes that arrive while this many batches are in flight share the next. With one, a write waits for a whole commit on a
/// standby; more only make the batches smaller.
const MAX_IN_FLIGHT: usize = 2;
/// A batch that takes longer no longer counts as in flight, so that a connection that hangs does not delay the other topics.
const SLOW_BATCH: Duration = Duration::from_millis(250);
/// For all batches, including the slow ones. The pool releases the permit of a connection that hangs.
const MAX_CONNECTIONS: usize = 4;

/// Writes a row outside a transaction, with the errors of [`journal::write`]. `may_wait` says that no delivery depends on it.
pub async fn write_row(node: &Node, row: NewRow, may_wait: bool) -> Result<(), EngineError> {
    let row = Arc::new(row);
    let is_small = row.checkpoint.is_none() && row.entry.len() <= MAX_ITEM_BYTES;
    if is_small && node.writes.add_entry(row.clone(), may_wait).await? {
        return Ok(());
    }
    if row.relies_on_hints() {
        return Err(EngineError::Stale);
    }
    let connection = node.database.get_for(Purpose::Delivery).await?;
    journal::write(&connection, &row, node.clock.estimate_ms()).await
}

/// Sends the batches. It runs until the engine's runtime ends, because workers still write while the broker closes.
pub async fn run(node: Arc<Node>) {
    let connections = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let slots = Arc::new(Semaphore::new(MAX_IN_FLIGHT));

    while let Ok(share) = connections.clone().acquire_owned().await
        && let Ok(slot) = slots.clone().acquire_owned().await
    {
        let batch = node.writes.next().await;
        let node = node.clone();
        crate::util::task::spawn(async move {
            let mut statement = pin!(statement::execute(&node, batch, share));
            let is_slow = timeout(SLOW_BATCH, &mut statement).await.is_err();
            drop(slot);

            if is_slow {
                statement.await;
            }
        });
    }
}
