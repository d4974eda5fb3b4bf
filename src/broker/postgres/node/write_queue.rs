//! The small writes of a node that wait for the [writer](crate::broker::postgres::writer), and when they are due.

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

use crate::broker::{
    EngineError,
    postgres::{database::closed, log::hints::Hint, queue::journal::NewRow, sql::Placement},
};

/// Larger chunks and entries are written separately.
pub const MAX_ITEM_BYTES: usize = 64 << 10;
/// Chunks, and likewise entries, per batch. Each takes a slot in PostgreSQL's shared lock table.
const MAX_ITEMS: usize = 64;
/// A node is busy if it has written for this many topics within this time. Otherwise there is little to share, and writes do
/// not wait.
const BUSY_TOPICS: usize = 8;
const BUSY_WITHIN: Duration = Duration::from_millis(200);
/// The average time between the batches of a busy node.
const SPACING: Duration = Duration::from_millis(4);
/// A busy node may run this far ahead of that average, so that a publish and its leases do not wait while it has few of them.
const BURST: Duration = Duration::from_millis(12);
/// On a busy node, a write that delays no delivery waits up to this long for a batch.
const MAX_DEFERRAL: Duration = Duration::from_millis(20);

/// The columns of a chunk that do not depend on its position.
#[cfg_attr(test, derive(Default))]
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
    /// A filtered queue that is not listed there rejected everything.
    pub is_sparse: bool,
    /// For the other nodes. It has no publish time yet.
    pub hint: Option<Hint>,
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
    /// When the waiting chunks are sent at the latest.
    chunks_due: Option<Instant>,
    entries_due: Option<Instant>,
    /// A leaky bucket, to which each batch adds [`SPACING`].
    empty_at: Option<Instant>,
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

    /// When an item that is submitted now must be sent.
    fn deadline(&mut self, topic: u64, may_wait: bool) -> Instant {
        let now = Instant::now();
        match (self.is_busy_with(topic, now), may_wait) {
            (false, _) => now,
            (true, false) => self.next_turn(now),
            (true, true) => now + MAX_DEFERRAL,
        }
    }

    fn due(&self) -> Option<Instant> {
        self.chunks_due.into_iter().chain(self.entries_due).min()
    }

    fn take(&mut self) -> Writes {
        let now = Instant::now();
        let Writes { chunks, entries } = &mut self.waiting;
        // Deferred entries would delay a publish by a function call, and add little to the leases that follow it.
        let max_entries = if self.entries_due.is_some_and(|due| due <= now) { MAX_ITEMS } else { 0 };
        let batch = Writes {
            chunks: chunks.drain(..chunks.len().min(MAX_ITEMS)).collect(),
            entries: entries.drain(..entries.len().min(max_entries)).collect(),
        };
        self.chunks_due = self.chunks_due.filter(|_| !chunks.is_empty());
        self.entries_due = self.entries_due.filter(|_| !entries.is_empty());
        self.empty_at = Some(self.empty_at.map_or(now, |at| at.clamp(now, now + BURST)) + SPACING);
        batch
    }

    /// When a busy node may send its next batch.
    fn next_turn(&self, now: Instant) -> Instant {
        now + self.empty_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now + BURST))
    }
}

fn bring_forward(due: &mut Option<Instant>, to: Instant) {
    *due = Some(due.map_or(to, |due| due.min(to)));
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
        let (sender, response) = oneshot::channel();
        self.update(|state| {
            let deadline = state.deadline(chunk.topic, false);
            bring_forward(&mut state.chunks_due, deadline);
            state.waiting.chunks.push((chunk, sender));
        });
        response.await.map_err(|_| closed())?
    }

    /// Appends a journal entry and commits. Returns whether it was written.
    pub async fn add_entry(&self, row: Arc<NewRow>, may_wait: bool) -> Result<bool, EngineError> {
        let (sender, response) = oneshot::channel();
        self.update(|state| {
            let deadline = state.deadline(row.topic, may_wait);
            bring_forward(&mut state.entries_due, deadline);
            state.waiting.entries.push((row, sender));
        });
        Ok(response.await.map_err(|_| closed())??.is_some())
    }

    /// Ends the deferral of a queue's entry, if it has one.
    pub fn hurry(&self, queue: u64) {
        self.update(|state| {
            if state.waiting.entries.iter().any(|(row, _)| row.queue == queue) {
                let turn = state.next_turn(Instant::now());
                bring_forward(&mut state.entries_due, turn);
            }
        });
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        let due = state.due();
        change(&mut state);
        if state.due() != due {
            self.rescheduled.notify_one();
        }
    }

    /// Waits until items are due, and takes them.
    pub async fn next(&self) -> Writes {
        loop {
            let due = self.state.lock().due();
            match due {
                None => self.rescheduled.notified().await,
                Some(due) if due <= Instant::now() => {
                    // The other subscriptions of a topic are woken at the same time, and are about to add their leases.
                    tokio::task::yield_now().await;
                    return self.state.lock().take();
                }
                Some(due) => _ = timeout_at(due, self.rescheduled.notified()).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_node_stays_busy_when_a_recent_topic_writes_again() {
        let (mut state, now) = (State::default(), Instant::now());
        assert!((1..BUSY_TOPICS as u64).all(|topic| !state.is_busy_with(topic, now)));
        assert!([100, 100, 7, 101, 100].into_iter().all(|topic| state.is_busy_with(topic, now)));
        assert!(!state.is_busy_with(100, now + BUSY_WITHIN));
    }

    /// Submits an entry for a topic's queue, and does not wait for the result.
    fn add(writes: &WriteQueue, topic: u64, may_wait: bool) {
        let row = NewRow { topic, queue: topic, ..NewRow::default() };
        assert!(writes.add_entry(Arc::new(row), may_wait).now_or_never().is_none());
    }

    async fn busy_node() -> WriteQueue {
        let writes = WriteQueue::default();
        (0..BUSY_TOPICS as u64).for_each(|topic| add(&writes, topic, false));
        writes.next().await;
        tokio::time::advance(SPACING).await;
        writes
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_node_spaces_its_batches_only_after_a_burst() {
        let writes = busy_node().await;
        let mut waits = Vec::new();
        for topic in 0..6 {
            let submitted = Instant::now();
            add(&writes, topic, false);
            writes.next().await;
            waits.push(submitted.elapsed());
        }
        assert_eq!(waits[..4], [Duration::ZERO; 4]);
        assert_eq!(waits[4..], [SPACING; 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_deferred_entry_joins_another_entry_but_not_a_chunk() {
        let writes = busy_node().await;
        let sizes = |batch: Writes| (batch.chunks.len(), batch.entries.len());
        add(&writes, 1, true);
        assert!(writes.append(NewChunk::default()).now_or_never().is_none());
        assert_eq!(sizes(writes.next().await), (1, 0));
        add(&writes, 2, false);
        assert_eq!(sizes(writes.next().await), (0, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_deferred_entry_goes_at_once_when_its_own_queue_is_hurried() {
        let writes = busy_node().await;
        for (hurried, wait) in [(2, MAX_DEFERRAL), (1, Duration::ZERO)] {
            let submitted = Instant::now();
            add(&writes, 1, true);
            writes.hurry(hurried);
            assert_eq!(writes.next().await.entries.len(), 1);
            assert_eq!(submitted.elapsed(), wait);
        }
    }
}
