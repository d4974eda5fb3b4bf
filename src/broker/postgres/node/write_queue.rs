//! The small writes of a node that wait for the [writer](crate::broker::postgres::writer), and when they are due.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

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
/// A write that delays no delivery waits up to this long for a batch.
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
    /// When the waiting entries are sent at the latest. Chunks are always due.
    entries_due: Option<Instant>,
}

impl State {
    fn send_entries_by(&mut self, deadline: Instant) {
        self.entries_due = Some(self.entries_due.map_or(deadline, |due| due.min(deadline)));
    }

    fn are_entries_due(&self) -> bool {
        self.entries_due.is_some_and(|due| due <= Instant::now())
    }

    fn is_due(&self) -> bool {
        !self.waiting.chunks.is_empty() || self.are_entries_due()
    }

    fn take(&mut self) -> Writes {
        // Deferred entries would delay a publish by a function call, and add little to the leases that follow it.
        let max_entries = if self.are_entries_due() { MAX_ITEMS } else { 0 };

        let Writes { chunks, entries } = &mut self.waiting;
        let batch = Writes {
            chunks: chunks.drain(..chunks.len().min(MAX_ITEMS)).collect(),
            entries: entries.drain(..entries.len().min(max_entries)).collect(),
        };
        self.entries_due = self.entries_due.filter(|_| !entries.is_empty());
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
        let (sender, response) = oneshot::channel();
        self.state.lock().waiting.chunks.push((chunk, sender));
        self.rescheduled.notify_one();

        response.await.map_err(|_| closed())?
    }

    /// Appends a journal entry and commits. Returns whether it was written.
    pub async fn add_entry(&self, row: Arc<NewRow>, may_wait: bool) -> Result<bool, EngineError> {
        let (sender, response) = oneshot::channel();
        let deadline = Instant::now() + if may_wait { MAX_DEFERRAL } else { Duration::ZERO };
        self.update_entries(|state| {
            state.send_entries_by(deadline);
            state.waiting.entries.push((row, sender));
        });

        Ok(response.await.map_err(|_| closed())??.is_some())
    }

    /// Ends the deferral of a queue's entry, if it has one.
    pub fn hurry(&self, queue: u64) {
        self.update_entries(|state| {
            if state.waiting.entries.iter().any(|(row, _)| row.queue == queue) {
                state.send_entries_by(Instant::now());
            }
        });
    }

    fn update_entries(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        let due = state.entries_due;
        change(&mut state);
        if state.entries_due != due {
            self.rescheduled.notify_one();
        }
    }

    /// Waits until items are due, and takes them.
    pub async fn next(&self) -> Writes {
        while !self.state.lock().is_due() {
            let due = self.state.lock().entries_due;
            match due {
                None => self.rescheduled.notified().await,
                Some(due) => _ = timeout_at(due, self.rescheduled.notified()).await,
            }
        }

        // The other subscriptions of a topic are woken at the same time, and are about to add their leases.
        tokio::task::yield_now().await;
        self.state.lock().take()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Submits an entry for a topic's queue, and does not wait for the result.
    fn add(writes: &WriteQueue, topic: u64, may_wait: bool) {
        let row = NewRow { topic, queue: topic, ..NewRow::default() };
        assert!(writes.add_entry(Arc::new(row), may_wait).now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn the_writes_that_arrive_during_a_commit_go_together_and_at_once() {
        let writes = WriteQueue::default();
        let submitted = Instant::now();
        for _ in 0..10 {
            (0..20).for_each(|topic| add(&writes, topic, false));
            assert_eq!(writes.next().await.entries.len(), 20);
        }
        assert_eq!(submitted.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_deferred_entry_joins_another_entry_but_not_a_chunk() {
        let writes = WriteQueue::default();
        let sizes = |batch: Writes| (batch.chunks.len(), batch.entries.len());
        add(&writes, 1, true);
        assert!(writes.append(NewChunk::default()).now_or_never().is_none());
        assert_eq!(sizes(writes.next().await), (1, 0));
        add(&writes, 2, false);
        assert_eq!(sizes(writes.next().await), (0, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_deferred_entry_goes_at_once_when_its_own_queue_is_hurried() {
        let writes = WriteQueue::default();
        for (hurried, wait) in [(2, MAX_DEFERRAL), (1, Duration::ZERO)] {
            let submitted = Instant::now();
            add(&writes, 1, true);
            writes.hurry(hurried);
            assert_eq!(writes.next().await.entries.len(), 1);
            assert_eq!(submitted.elapsed(), wait);
        }
    }
}
