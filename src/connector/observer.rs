//! What this node counts and observes: metrics, evidence for diagnosis, and copies of messages for tails.

pub(crate) mod activity;
pub(super) mod contention;
pub(crate) mod counters;
pub(super) mod filter_counts;
pub(crate) mod meters;
pub(crate) mod protected;
pub(crate) mod quotas;
pub(crate) mod storage;
pub(super) mod taps;
pub(crate) mod traces;
pub(crate) mod traffic;
pub(crate) mod uses;

use std::{
    collections::HashSet,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::{
    activity::{Activities, Activity, ConsumerKind, Report},
    contention::Contention,
    filter_counts::FilterCounts,
    meters::{Meters, Names},
    quotas::{QuotaCounts, QuotaReport},
    storage::Storage,
    taps::Taps,
    traffic::Traffic,
    uses::Uses,
};
use super::ConnectorConfig;
use crate::{
    broker::{Engine, QueueRef},
    budget::Pools,
};

pub(crate) struct Observer {
    broker: Arc<dyn Engine>,
    options: Arc<ConnectorConfig>,
    pools: Arc<Pools>,
    pub meters: Meters,
    /// Separate from `meters`, which programs construct field by field.
    pub deduplication_meters: Names<DeduplicationMeter>,
    /// Messages that filters excluded from the subscriptions without counters of their own.
    pub unmetered_filtered: AtomicU64,
    pub quotas: QuotaCounts,
    pub storage: Storage,
    pub uses: Uses,
    pub traffic: Arc<Traffic>,
    pub(super) taps: Arc<Taps>,
    activities: Mutex<Activities>,
    filter_counts: Mutex<Vec<Weak<FilterCounts>>>,
    started: Instant,
}

/// The counters of a topic with duplicate detection.
#[derive(Debug, Default)]
pub(crate) struct DeduplicationMeter {
    pub duplicates: AtomicU64,
    pub forgotten_keys: AtomicU64,
}

/// The number of consumers of each kind.
pub(in crate::connector) type ConsumerCounts = Vec<(ConsumerKind, usize)>;

/// A node's reply to a survey.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::connector) struct NodeReport {
    pub version: String,
    pub uptime_seconds: u64,
    /// By incarnation. Consumers are only counted, which keeps an entry under 100 bytes.
    pub subscriptions: Vec<(u64, ConsumerCounts, Report)>,
    pub quotas: Vec<QuotaReport>,
}

impl Observer {
    pub(super) fn new(broker: Arc<dyn Engine>, options: Arc<ConnectorConfig>, pools: Arc<Pools>) -> Self {
        Self {
            broker,
            options,
            pools,
            meters: Meters::default(),
            deduplication_meters: Names::default(),
            unmetered_filtered: AtomicU64::new(0),
            quotas: QuotaCounts::default(),
            storage: Storage::default(),
            uses: Uses::default(),
            traffic: Arc::default(),
            taps: Arc::default(),
            activities: Mutex::default(),
            filter_counts: Mutex::default(),
            started: Instant::now(),
        }
    }

    /// Where the observations of a subscription are recorded.
    pub fn activity(&self, queue: &QueueRef) -> Arc<Activity> {
        let now_ms = self.broker.now_ms();
        self.activities.lock().get_or_create(queue, now_ms)
    }

    /// The incarnations of the subscriptions that have an activity.
    pub(super) fn observed_subscriptions(&self) -> HashSet<u64> {
        self.activities.lock().known.keys().copied().collect()
    }

    /// Frees the activities of deleted subscriptions, unless they are still in use.
    pub(super) fn forget_subscriptions(&self, deleted: &HashSet<u64>) {
        let known = &mut self.activities.lock().known;
        known.retain(|incarnation, activity| !deleted.contains(incarnation) || Arc::strong_count(activity) > 1);
        known.shrink_to(known.len() * 2);
    }

    /// Where publishes are recorded for the queues of each of some filters.
    pub(super) fn filter_counts(&self, by_filter: &[Vec<QueueRef>]) -> Arc<FilterCounts> {
        let activities = by_filter.iter().map(|queues| queues.iter().map(|queue| self.activity(queue)).collect());
        let counts = Arc::new(FilterCounts::new(activities.collect()));

        let mut all = self.filter_counts.lock();
        if all.len() == all.capacity() {
            all.retain(|counts| counts.strong_count() > 0);
        }
        all.push(Arc::downgrade(&counts));
        counts
    }

    /// Must precede reading what a subscription's filter has matched and excluded.
    pub fn flush_filter_counts(&self) {
        let all: Vec<_> = self.filter_counts.lock().iter().filter_map(Weak::upgrade).collect();
        all.iter().for_each(|counts| counts.flush());
    }

    /// Adds what a filter has excluded since the last scrape to the subscription's counter or to the shared one, and returns the
    /// former. It is not part of the meter, because one publish would then use up a meter for every filtered subscription.
    pub fn collect_filtered(&self, queue: &QueueRef, is_metered: bool) -> u64 {
        let Some(activity) = self.known_activity(queue) else { return 0 };
        let counter = if is_metered { &activity.filtered_total } else { &self.unmetered_filtered };
        counter.fetch_add(activity.newly_filtered.swap(0, Relaxed), Relaxed);
        activity.filtered_total.load(Relaxed)
    }

    fn known_activity(&self, queue: &QueueRef) -> Option<Arc<Activity>> {
        self.activities.lock().known.get(&queue.incarnation).cloned()
    }

    /// The most messages that one stream on this node has outstanding, or `None` if there is no stream.
    pub fn largest_stream(&self, queue: &QueueRef) -> Option<u64> {
        self.known_activity(queue)?.largest_stream()
    }

    /// The open streams on this node that have one of the sessions.
    pub(super) fn open_streams(&self, queue: &QueueRef, sessions: &[u64]) -> Vec<u64> {
        self.known_activity(queue).map(|activity| activity.open_streams(sessions)).unwrap_or_default()
    }

    pub(super) async fn report(&self, queue: &QueueRef) -> Report {
        // An expired lease is counted by whichever node notices it, even one without consumers.
        let expired_leases = self.broker.stats(queue).await.ok().and_then(|stats| stats.expired_leases).unwrap_or_default();
        self.flush_filter_counts();
        let report = self.known_activity(queue).map(|activity| activity.report(&self.options.node_id, self.broker.now_ms()));
        let contention = Contention::on_this_node(&self.pools, &self.options.node_id, &queue.subscription_name());
        Report { expired_leases, contention, ..report.unwrap_or_default() }
    }

    /// The reports of all subscriptions that this node has served, by incarnation, without expired leases and contention.
    fn known_reports(&self) -> impl Iterator<Item = (u64, Report)> {
        self.flush_filter_counts();
        let known = self.activities.lock().known.clone();
        let now_ms = self.broker.now_ms();
        known.into_iter().map(move |(incarnation, activity)| (incarnation, activity.report(&self.options.node_id, now_ms)))
    }

    pub(super) fn node_report(&self) -> NodeReport {
        let shorten = |(incarnation, mut report): (u64, Report)| {
            let mut counts = ConsumerCounts::new();
            for consumer in std::mem::take(&mut report.consumers) {
                match counts.iter_mut().find(|(kind, _)| *kind == consumer.kind) {
                    Some((_, count)) => *count += 1,
                    None => counts.push((consumer.kind, 1)),
                }
            }
            report.excluded_sample = None;
            report.waits.clear();
            (incarnation, counts, report)
        };
        NodeReport {
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_seconds: self.started.elapsed().as_secs(),
            subscriptions: self.known_reports().map(shorten).collect(),
            quotas: self.quotas.reports(Instant::now()),
        }
    }
}
