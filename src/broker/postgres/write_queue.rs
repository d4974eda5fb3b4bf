//! The small writes of a node that wait for the [writer](super::writer), and when they are due.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, timeout_at},
};

use super::{database::closed, hints::Hint, journal::NewRow};
use crate::broker::EngineError;

/// Larger chunks and entries are written separately.
pub const MAX_ITEM_BYTES: usize = 64 << 10;
/// Chunks, and likewise entries, per batch. Each takes a slot in PostgreSQL's shared lock table.
const MAX_ITEMS: usize = 64;
/// A node is busy if it has written for this many topics within this time. Otherwise there is little to share, and writes do
/// not wait.
const BUSY_TOPICS: usize = 8;
const BUSY_WITHIN: Duration = Duration::from_millis(200);
/// The time between the batches of a busy node.
const SPACING: Duration = Duration::from_millis(2);
/// On a busy node, a write that delays no delivery waits up to this long for a batch.
const MAX_DEFERRAL: Duration = Duration::from_millis(8);

/// The columns of a chunk that do not depend on its position.
pub struct NewChunk {
    pub topic: u64,
    pub route_version: u64,
    pub messages: u64,
    pub bytes: u64,
    pub disk_bytes: u64,
    pub directory: Vec<u8>,
    pub body: Vec<u8>,
    /// By queue: the bitmap of the messages that its filter rejected, and their bytes.
    pub exclusions: BTreeMap<u64, (Vec<u8>, i64)>,
    /// For the other nodes. It has no publish time yet.
    pub hint: Option<Hint>,
}

/// What the database assigned to the messages of an append.
#[derive(Clone, Copy)]
pub struct Placement {
    pub first_position: u64,
    pub first_id: u64,
    pub published_ms: u64,
}

/// Has `None` if the item was not written.
pub type Response<T> = oneshot::Sender<Result<Option<T>, EngineError>>;

/// The items of one statement.
#[derive(Default)]
pub struct Writes {
    pub chunks: Vec<(NewChunk, Response<Placement>)>,
    pub entries: Vec<(Arc<NewRow>, Response<()>)>,
}

#[derive(Default)]
struct State {
    waiting: Writes,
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

    fn take(&mut self) -> Writes {
        let Writes { chunks, entries } = &mut self.waiting;
        let batch = Writes {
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
pub struct WriteQueue {
    state: Mutex<State>,
    rescheduled: Notify,
}

impl WriteQueue {
    /// Appends a chunk and commits. Returns `None` if the topic is locked, deleted or has another route.
    pub async fn append(&self, chunk: NewChunk) -> Result<Option<Placement>, EngineError> {
        self.submit(chunk.topic, false, |batch, response| batch.chunks.push((chunk, response))).await
    }

    /// Appends a journal entry and commits. Returns whether it was written.
    pub async fn add_entry(&self, row: Arc<NewRow>, may_wait: bool) -> Result<bool, EngineError> {
        let written = self.submit(row.topic, may_wait, |batch, response| batch.entries.push((row, response))).await?;
        Ok(written.is_some())
    }

    /// Waits until items are due, and takes them.
    pub async fn next(&self) -> Writes {
        loop {
            let due = self.state.lock().due;
            match due {
                None => self.rescheduled.notified().await,
                Some(due) if due <= Instant::now() => return self.state.lock().take(),
                Some(due) => _ = timeout_at(due, self.rescheduled.notified()).await,
            }
        }
    }

    async fn submit<T>(
        &self,
        topic: u64,
        may_wait: bool,
        add: impl FnOnce(&mut Writes, Response<T>),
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
