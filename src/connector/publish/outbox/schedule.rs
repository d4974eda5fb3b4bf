//! Decides which topics' rows are published when, so that a slow or failing topic delays no other.
//!
//! One read serves all ordinary topics, and several of them take their turns at once. A topic that needs its whole turn becomes
//! slow. Slow topics take turns one at a time, so together they occupy one transform worker.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    panic::AssertUnwindSafe,
    sync::{Arc, Weak},
    time::Duration,
};

use futures::FutureExt;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

use super::TURN;
use crate::{
    broker::engine::outbox::{Outbox, OutboxRow, Topics},
    budget::{MemoryPool, Permit},
    connector::{ConnectorError, publish::Publisher},
    util::retry::{Backoff, Throttle},
};

/// Ordinary topics that take their turns at once.
const MAX_TOPICS: usize = 8;
/// The outbox is not read while the rows of ordinary topics take this much memory.
const MAX_HELD_BYTES: usize = 16 << 20;
/// After rows were published, the outbox is read again at growing intervals, up to the poll interval.
const FOLLOW_UP: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(120));
/// A topic whose rows cannot be stored is skipped for this long.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Rows of one topic.
struct TopicRows {
    topic: String,
    rows: Vec<OutboxRow>,
    memory: Permit,
}

impl TopicRows {
    fn new(pool: &Arc<MemoryPool>, topic: String, rows: Vec<OutboxRow>) -> Self {
        // Reads are bounded in size and number, so their rows are counted without a check.
        let mut memory = pool.account(&topic).permit();
        memory.resize(2 * rows.iter().flat_map(|row| &row.message).map(|message| message.wire().len()).sum::<usize>());
        Self { topic, rows, memory }
    }
}

/// The end of a topic's turn.
struct Turn {
    topic: String,
    result: Result<(), ConnectorError>,
    is_slow: bool,
}

async fn take_turn(publisher: Weak<Publisher>, outbox: Arc<dyn Outbox>, batch: TopicRows) -> Turn {
    let started = Instant::now();
    let result = match publisher.upgrade() {
        Some(publisher) => publisher.relay(outbox, &batch.topic, &batch.rows).await,
        None => Err(ConnectorError::Closing),
    };
    Turn { topic: batch.topic, result, is_slow: started.elapsed() >= TURN }
}

/// A slow topic holds no rows while it waits, and reads them when its turn comes.
async fn take_slow_turn(publisher: Weak<Publisher>, outbox: Arc<dyn Outbox>, pool: Arc<MemoryPool>, topic: String) -> Turn {
    let rows = outbox.rows(Topics::Only(&topic)).await;
    match rows {
        Ok(Some(rows)) if !rows.is_empty() => take_turn(publisher, outbox, TopicRows::new(&pool, topic, rows)).await,
        other => Turn { topic, result: other.map(drop).map_err(ConnectorError::from), is_slow: false },
    }
}

/// Turns a panic into a failure of this topic's turn, so that the other topics continue.
async fn contain_panic(topic: String, turn: impl Future<Output = Turn>) -> Turn {
    let failed = |_| Turn { topic, result: Err(ConnectorError::Internal("the task panicked".into())), is_slow: false };
    AssertUnwindSafe(turn).catch_unwind().await.unwrap_or_else(failed)
}

struct Schedule {
    pool: Arc<MemoryPool>,
    outbox: Arc<dyn Outbox>,
    /// The topics that are waiting for a turn or taking one, with the memory of the ordinary ones.
    claimed: HashMap<String, usize>,
    ready: VecDeque<TopicRows>,
    slow: VecDeque<String>,
    failed: HashMap<String, Instant>,
    follow_up: Backoff,
    next_read: Instant,
    warning: Throttle,
}

pub(crate) async fn run(publisher: Weak<Publisher>, outbox: Arc<dyn Outbox>, pool: Arc<MemoryPool>) {
    let mut schedule = Schedule {
        pool,
        outbox: outbox.clone(),
        claimed: HashMap::new(),
        ready: VecDeque::new(),
        slow: VecDeque::new(),
        failed: HashMap::new(),
        follow_up: FOLLOW_UP,
        next_read: Instant::now(),
        warning: Throttle::default(),
    };
    let mut ordinary = JoinSet::new();
    let mut slow = JoinSet::new();
    while publisher.strong_count() > 0 {
        while ordinary.len() < MAX_TOPICS
            && let Some(batch) = schedule.ready.pop_front()
        {
            ordinary.spawn(crate::util::task::boxed(contain_panic(
                batch.topic.clone(),
                take_turn(publisher.clone(), outbox.clone(), batch),
            )));
        }
        if slow.is_empty()
            && let Some(topic) = schedule.slow.pop_front()
        {
            slow.spawn(crate::util::task::boxed(contain_panic(
                topic.clone(),
                take_slow_turn(publisher.clone(), outbox.clone(), schedule.pool.clone(), topic),
            )));
        }
        let has_room = ordinary.len() < MAX_TOPICS && schedule.claimed.values().sum::<usize>() < MAX_HELD_BYTES;
        let ended = tokio::select! {
            biased;
            Some(ended) = ordinary.join_next() => ended,
            Some(ended) = slow.join_next() => ended,
            () = sleep_until(schedule.next_read), if has_room => {
                schedule.read().await;
                continue;
            }
        };
        // A turn is cancelled only when the runtime shuts down.
        let Ok(turn) = ended else { return };
        schedule.end(turn);
    }
}

impl Schedule {
    async fn read(&mut self) {
        self.failed.retain(|_, at| at.elapsed() < RETRY_DELAY);
        let skipped: Vec<String> = self.claimed.keys().chain(self.failed.keys()).cloned().collect();
        let started = Instant::now();
        let rows = self.outbox.rows(Topics::Except(&skipped)).await.unwrap_or_else(|error| {
            if self.warning.is_due() {
                tracing::warn!(%error, "the outbox cannot be read");
            }
            None
        });
        let mut topics = BTreeMap::<String, Vec<OutboxRow>>::new();
        // The broker cannot skip rows whose topic name is not valid text.
        for row in rows.into_iter().flatten().filter(|row| !self.claimed.contains_key(&row.topic)) {
            topics.entry(row.topic.clone()).or_default().push(row);
        }
        // The end of a turn brings the next read forward. Passing over the backlog of skipped topics can be expensive, so a
        // read that finds nothing is followed by a pause at least as long.
        let interval = self.outbox.poll_interval();
        let pause = if topics.is_empty() { self.follow_up.next_delay().min(interval).max(started.elapsed()) } else { interval };
        self.next_read = Instant::now() + pause;
        for (topic, rows) in topics {
            let batch = TopicRows::new(&self.pool, topic, rows);
            self.claimed.insert(batch.topic.clone(), batch.memory.size());
            self.ready.push_back(batch);
        }
    }

    fn end(&mut self, Turn { topic, result, is_slow }: Turn) {
        self.claimed.remove(&topic);
        let pause = match result {
            Ok(()) => {
                self.follow_up = FOLLOW_UP;
                Duration::ZERO
            }
            // Another node took the rows, or the topic has changed.
            Err(ConnectorError::Contended) => self.follow_up.next_delay(),
            Err(error) => {
                tracing::warn!(topic, cause = error.internal(), "messages published from SQL are delayed: {error}");
                self.failed.insert(topic, Instant::now());
                self.next_read = Instant::now();
                return;
            }
        };
        self.next_read = self.next_read.min(Instant::now() + pause);
        if is_slow {
            self.claimed.insert(topic.clone(), 0);
            self.slow.push_back(topic);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

    use async_trait::async_trait;
    use parking_lot::Mutex;

    use super::*;
    use crate::{
        broker::{
            Appended, EngineError,
            engine::outbox::{RowKey, Transfer},
        },
        connector::rig::{Rig, eventually},
        model::{EncodedMessage, TopicName},
    };

    const POISON: u64 = 1;

    /// Panics in the transfer of the row [`POISON`] until it is repaired.
    #[derive(Default)]
    struct Table {
        rows: Mutex<Vec<OutboxRow>>,
        published: Mutex<Vec<u64>>,
        panics: AtomicUsize,
        is_repaired: AtomicBool,
    }

    impl Table {
        fn insert(&self, id: u64, topic: &TopicName) {
            let message = Ok(EncodedMessage::encode(b"m", [], ""));
            self.rows.lock().push(OutboxRow { key: RowKey { id, stamp: 0 }, topic: topic.to_string(), message });
        }
    }

    #[async_trait]
    impl Outbox for Table {
        fn poll_interval(&self) -> Duration {
            Duration::from_millis(10)
        }

        async fn rows(&self, topics: Topics<'_>) -> Result<Option<Vec<OutboxRow>>, EngineError> {
            let is_selected = |row: &&OutboxRow| match topics {
                Topics::Only(topic) => row.topic == topic,
                Topics::Except(skipped) => !skipped.contains(&row.topic),
            };
            Ok(Some(self.rows.lock().iter().filter(is_selected).cloned().collect()))
        }

        async fn transfer(self: Arc<Self>, transfer: Transfer) -> Result<Option<Appended>, EngineError> {
            for (key, rejection) in transfer.rows {
                if key.id == POISON && !self.is_repaired.load(SeqCst) {
                    self.panics.fetch_add(1, SeqCst);
                    panic!("an intended panic");
                }
                self.rows.lock().retain(|row| row.key.id != key.id);
                self.published.lock().extend(rejection.is_none().then_some(key.id));
            }
            Ok(None)
        }
    }

    #[tokio::test]
    async fn a_panic_in_one_turn_delays_only_its_topic() {
        let rig = Rig::new().await;
        let table = Arc::new(Table::default());
        table.insert(POISON, &rig.topic("bad").await);
        tokio::spawn(run(Arc::downgrade(&rig.connector.publisher), table.clone(), rig.connector.node.pools.requests.clone()));
        eventually(|| async { table.panics.load(SeqCst) > 0 }).await;
        table.insert(2, &rig.topic("good").await);
        eventually(|| async { *table.published.lock() == [2] }).await;
        table.is_repaired.store(true, SeqCst);
        eventually(|| async { *table.published.lock() == [2, POISON] }).await;
    }
}
