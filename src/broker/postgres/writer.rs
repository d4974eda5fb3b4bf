//! Group commit across topics and queues. A statement costs the database much more than a row, so a node collects its small
//! writes and sends them together.
//!
//! A batch never waits for a lock. Its items that were not written are returned to their callers, which write them separately.

mod statement;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore, oneshot},
    time::{Instant, timeout_at},
};

pub use self::statement::{NewChunk, Placement};
use super::{
    database::{Purpose, closed},
    journal::{self, NewRow},
    node::Node,
};
use crate::broker::EngineError;

/// Larger chunks and entries are written separately.
pub const MAX_ITEM_BYTES: usize = 64 << 10;
/// Chunks, and likewise entries, per batch. Each takes a slot in PostgreSQL's shared lock table.
const MAX_ITEMS: usize = 64;
/// Batches overlap when commits are slow.
const MAX_IN_FLIGHT: usize = 4;
/// A node is busy if it has written for this many topics within this time. Otherwise there is little to share, and writes do
/// not wait.
const BUSY_TOPICS: usize = 8;
const BUSY_WITHIN: Duration = Duration::from_millis(200);
/// The time between the batches of a busy node.
const SPACING: Duration = Duration::from_millis(2);
/// On a busy node, a write that delays no delivery waits up to this long for a batch.
const MAX_DEFERRAL: Duration = Duration::from_millis(8);

/// Has `None` if the item was not written.
type Response<T> = oneshot::Sender<Result<Option<T>, EngineError>>;

#[derive(Default)]
struct Batch {
    chunks: Vec<(NewChunk, Response<Placement>)>,
    entries: Vec<(Arc<NewRow>, Response<()>)>,
}

#[derive(Default)]
struct State {
    waiting: Batch,
    /// When the waiting items are sent.
    due: Option<Instant>,
    sent: Option<Instant>,
    /// The topics that were written last, oldest first.
    topics: VecDeque<(u64, Instant)>,
}

impl State {
    fn is_busy_with(&mut self, topic: u64, now: Instant) -> bool {
        self.topics.retain(|(other, at)| *other != topic && now - *at < BUSY_WITHIN);
        self.topics.push_back((topic, now));
        if self.topics.len() > BUSY_TOPICS {
            self.topics.pop_front();
        }
        self.topics.len() == BUSY_TOPICS
    }

    fn take(&mut self) -> Batch {
        let Batch { chunks, entries } = &mut self.waiting;
        let batch = Batch {
            chunks: chunks.drain(..chunks.len().min(MAX_ITEMS)).collect(),
            entries: entries.drain(..entries.len().min(MAX_ITEMS)).collect(),
        };
        self.due = self.due.filter(|_| !chunks.is_empty() || !entries.is_empty());
        self.sent = Some(Instant::now());
        batch
    }
}

/// Holds at most one item per topic and per queue, because each has one write in flight.
#[derive(Default)]
pub struct Writer {
    state: Mutex<State>,
    rescheduled: Notify,
}

impl Writer {
    /// Appends a chunk and commits. Returns `None` if the topic is locked, deleted or has another route.
    pub async fn append(&self, chunk: NewChunk) -> Result<Option<Placement>, EngineError> {
        self.submit(chunk.topic, false, |batch, response| batch.chunks.push((chunk, response))).await
    }

    async fn submit<T>(
        &self,
        topic: u64,
        may_wait: bool,
        add: impl FnOnce(&mut Batch, Response<T>),
    ) -> Result<Option<T>, EngineError> {
        let (sender, response) = oneshot::channel();
        {
            let (state, now) = (&mut *self.state.lock(), Instant::now());
            add(&mut state.waiting, sender);
            let due = match (state.is_busy_with(topic, now), may_wait) {
                (false, _) => now,
                (true, false) => state.sent.map_or(now, |sent| sent + SPACING),
                (true, true) => now + MAX_DEFERRAL,
            };
            if state.due.is_none_or(|earlier| due < earlier) {
                state.due = Some(due);
                self.rescheduled.notify_one();
            }
        }
        response.await.map_err(|_| closed())?
    }
}

/// Writes a row outside a transaction, with the errors of [`journal::write`]. `may_wait` says that no delivery depends on it.
pub async fn write_row(node: &Node, row: NewRow, may_wait: bool) -> Result<(), EngineError> {
    let row = Arc::new(row);
    if row.checkpoint.is_none() && row.entry.len() <= MAX_ITEM_BYTES {
        let add = |batch: &mut Batch, response| batch.entries.push((row.clone(), response));
        if node.writer.submit(row.topic, may_wait, add).await?.is_some() {
            return Ok(());
        }
    }
    if row.relies_on_hints() {
        return Err(EngineError::Stale);
    }
    let connection = node.database.get_for(Purpose::Delivery).await?;
    journal::write(&connection, &row, node.clock.estimate_ms()).await
}

/// Sends the batches. It runs until the engine's runtime ends, because workers still write while the broker closes.
pub async fn run(node: Arc<Node>) {
    let (writer, slots) = (&node.writer, Arc::new(Semaphore::new(MAX_IN_FLIGHT)));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        loop {
            let due = writer.state.lock().due;
            match due {
                None => writer.rescheduled.notified().await,
                Some(due) if due <= Instant::now() => break,
                Some(due) => _ = timeout_at(due, writer.rescheduled.notified()).await,
            }
        }
        let (batch, node) = (writer.state.lock().take(), node.clone());
        tokio::spawn(async move {
            statement::execute(&node, batch).await;
            drop(slot);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_stays_busy_when_a_recent_topic_writes_again() {
        let (mut state, now) = (State::default(), Instant::now());
        assert!((1..BUSY_TOPICS as u64).all(|topic| !state.is_busy_with(topic, now)));
        assert!([100, 100, 7, 101, 100].into_iter().all(|topic| state.is_busy_with(topic, now)));
        assert!(!state.is_busy_with(100, now + BUSY_WITHIN));
    }
}
