//! The state that all tasks of one node share.

pub mod clock;
pub mod notifications;
pub mod registry;
pub mod usage;
pub mod write_queue;

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{Notify, broadcast, watch},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{clock::Clock, notifications::Notifications, registry::Registry, usage::Usage, write_queue::WriteQueue};
use super::{
    database::{Database, connection::Connection},
    log::cache::Cache,
    queue::spill,
    sql,
};
use crate::{
    broker::{
        Append, Appended, EngineError, Event, Guarantee, Kind, Metric, MetricValue,
        common::{batcher::Batcher, outages::Outages},
    },
    model::meter::{Histogram, add},
};

const EVENT_BUFFER: usize = 1024;
/// How long the second node in a turn waits for the first. All later nodes wait twice as long.
pub const TAKEOVER_MS: u64 = 50;
const WITH_NOTIFICATIONS: (Duration, usize) = (Duration::from_millis(250), 100);
const WITHOUT_NOTIFICATIONS: (Duration, usize) = (Duration::from_millis(150), 1000);
/// This many polls cover all queues, however many there are. It bounds the delay after a lost notification.
const MAX_POLLS_PER_ROUND: usize = 32;

#[derive(Default)]
pub struct Counters {
    pub publish_commits: AtomicU64,
    pub journal_commits: AtomicU64,
    pub batches: AtomicU64,
    pub compacted_bytes: AtomicU64,
    pub conflicts: AtomicU64,
    pub missing_messages: AtomicU64,
    commit_time: Histogram,
}

impl Counters {
    pub fn committed(&self, counter: &AtomicU64, started: Instant) {
        add(counter, 1);
        self.commit_time.observe(started.elapsed());
    }
}

pub struct Node {
    pub database: Database,
    pub clock: Clock,
    pub outages: Outages,
    pub is_leader: AtomicBool,
    /// Tests lower it.
    pub spill_threshold: AtomicU64,
    /// How long a node waits for the one whose turn it is. Tests raise it.
    pub takeover_ms: AtomicU64,
    pub events: broadcast::Sender<Event>,
    /// Waiting publishes by topic. A topic never has two batchers, because the writer takes one chunk per topic at a time.
    pub publishes: Mutex<HashMap<u64, Arc<Batcher<Append, Appended>>>>,
    pub writes: WriteQueue,
    pub cache: Cache,
    pub workers: Registry,
    pub notifications: Notifications,
    /// Versions of this node's own record changes, which the next poll need not announce again.
    pub announced: Mutex<BTreeSet<u64>>,
    pub poll_now: Notify,
    /// Reads of the outbox have their own connection, so that a slow one delays no request.
    pub outbox_reader: tokio::sync::Mutex<Option<Connection>>,
    pub guarantee: Mutex<Guarantee>,
    /// Why a new store must not use the server, as last observed.
    pub objection: watch::Sender<Option<String>>,
    /// The objection, if the store is in its first hour.
    pub publish_rejection: Mutex<Option<String>>,
    pub usage: Usage,
    /// The topics of which this node has dropped a snapshot since their last compaction began.
    pub released_topics: Mutex<BTreeSet<i64>>,
    pub counters: Counters,
    pub runtime: Handle,
    pub tasks: TaskTracker,
    pub stop: CancellationToken,
}

impl Node {
    pub fn new(database: Database, clock: Clock, runtime: &Handle) -> Arc<Self> {
        Arc::new(Self {
            usage: Usage::new(database.server.url.max_size),
            database,
            clock,
            outages: Outages::default(),
            is_leader: AtomicBool::new(true),
            spill_threshold: AtomicU64::new(spill::THRESHOLD),
            takeover_ms: AtomicU64::new(TAKEOVER_MS),
            events: broadcast::Sender::new(EVENT_BUFFER),
            publishes: Mutex::default(),
            writes: WriteQueue::default(),
            cache: Cache::default(),
            workers: Registry::default(),
            notifications: Notifications::new(),
            announced: Mutex::default(),
            poll_now: Notify::new(),
            outbox_reader: tokio::sync::Mutex::default(),
            guarantee: Mutex::default(),
            objection: watch::Sender::new(None),
            publish_rejection: Mutex::default(),
            released_topics: Mutex::default(),
            counters: Counters::default(),
            runtime: runtime.clone(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        })
    }

    pub async fn ready(&self) -> Result<(), EngineError> {
        let connection = self.database.get().await?;
        connection.call(sql::CheckWritable { durability: connection.durability() }).run().await
    }

    /// The time between polls, and the queues checked by each.
    pub fn poll_pace(&self) -> (Duration, usize) {
        let (interval, queues) = if self.notifications.arrive() { WITH_NOTIFICATIONS } else { WITHOUT_NOTIFICATIONS };
        let queues = queues.max(self.workers.watched_count().div_ceil(MAX_POLLS_PER_ROUND));
        (self.database.server.url.poll_interval.unwrap_or(interval), queues)
    }

    /// Without notifications, as behind a pooler, every node does the periodic work.
    pub fn is_leader(&self) -> bool {
        self.is_leader.load(Relaxed) || !self.notifications.arrive()
    }

    pub fn spill_limits(&self) -> spill::Limits {
        spill::Limits { threshold: self.spill_threshold.load(Relaxed) }
    }

    /// Runs a task that closing waits for.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn_on(crate::util::task::boxed(task), &self.runtime);
    }

    pub fn emit(&self, event: Event) {
        // Sending fails only when there are no receivers.
        let _ = self.events.send(event);
    }

    pub fn record_changed(&self, kind: Kind, name: String, version: u64) {
        self.announced.lock().insert(version);
        self.emit(Event::RecordChanged { kind, name });
    }

    pub fn metrics(&self) -> Vec<Metric> {
        let counter = |name, about, count: &AtomicU64| Metric { name, about, value: MetricValue::Counter(count.load(Relaxed)) };
        let gauge = |name, about, value: u64| Metric { name, about, value: MetricValue::Gauge(value as f64) };
        let Self { counters, usage, database, .. } = self;
        vec![
            counter("postgres_queries_total", "Statements sent to PostgreSQL", &database.server.queries),
            counter("postgres_publish_commits_total", "Commits of published messages", &counters.publish_commits),
            counter("postgres_journal_commits_total", "Commits of leases, acks and seeks", &counters.journal_commits),
            counter(
                "postgres_batches_total",
                "Statements that carried the small writes of one or more resources",
                &counters.batches,
            ),
            counter("postgres_compacted_bytes_total", "Space freed between unacknowledged messages", &counters.compacted_bytes),
            counter("postgres_conflicts_total", "Journal writes retried because another node wrote first", &counters.conflicts),
            counter("postgres_missing_messages_total", "Leased messages whose body was not stored", &counters.missing_messages),
            gauge("postgres_connections_in_use", "Pooled connections in use", database.connections_in_use() as u64),
            gauge("postgres_listening", "1 if notifications arrive, 0 if the node polls", self.notifications.arrive().into()),
            gauge("postgres_stored_bytes", "Estimated space of the stored messages", usage.stored_bytes.load(Relaxed)),
            gauge(
                "postgres_pinned_bytes",
                "Deleted messages that an open snapshot keeps on disk",
                usage.pinned_bytes.load(Relaxed),
            ),
            gauge("postgres_snapshot_age_transactions", "Age of the oldest open snapshot", usage.horizon_age.load(Relaxed)),
            Metric {
                name: "postgres_commit_duration_seconds",
                about: "Duration of a write, including its commit",
                value: MetricValue::Histogram(counters.commit_time.view()),
            },
            gauge("postgres_max_size_bytes", "Size at which publishes are rejected; 0 for none", usage.limit.unwrap_or(0)),
            gauge(
                "short_of_space",
                "1 if max_size is reached, or a publish was rejected for lack of space in the last 90 seconds",
                usage.is_short_of_space().into(),
            ),
        ]
    }
}
