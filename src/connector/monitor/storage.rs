//! Measures what each project stores: backlogs, scheduled and retained messages, and snapshots.
//!
//! A project's *share* of a topic is what its resources keep of that topic's messages, each message counted about once.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{sync::broadcast::Receiver, time::sleep};

use super::{
    Monitor,
    history::INTERVAL_MS,
    inventory::Resources,
    quota::{ByteLimits, ByteQuota, Gauge, PERIOD},
};
use crate::{
    broker::{Engine, Event, Holders, Kind, QueueHolder, engine::pages::Pages},
    connector::{
        ConnectorError,
        catalog::{pending_events, topic_ref},
        observer::storage::{Figures, Pressure},
        record,
        resources::undo::{self, RecordedChange},
    },
    model::{
        Snapshot, TopicName,
        quota::{Quota, is_near},
    },
};

/// Shares that are measured in one period. The others keep their last figures, and come first in the next.
const MAX_MEASURED: usize = 100;

/// The figures are in the observer, where dead-letter forwarding reads them too.
#[derive(Default)]
pub(crate) struct StoredBytes;

pub(crate) type StorageQuota = ByteQuota<StoredBytes>;

/// A project, and the incarnation of a topic.
type ShareId = (String, u64);

struct Share {
    /// `None` if the topic has been deleted.
    topic: Option<Arc<str>>,
    /// The subscription with the largest backlog, or else a snapshot or the topic, and that backlog.
    largest: Option<(u64, Arc<str>)>,
    holders: Holders,
    /// The publish time of the oldest message in a backlog that can outlast the topic's retention.
    oldest_ms: Option<u64>,
    /// That of the topic, whichever project pays for it.
    topic_retention_ms: Option<u64>,
}

impl Share {
    /// Whether the topic's retention keeps all of its messages anyway.
    fn is_covered(&self, now_ms: u64) -> bool {
        let covers = |period_ms| self.oldest_ms.is_none_or(|oldest_ms| oldest_ms + period_ms > now_ms);
        !self.holders.keep_history() && self.topic_retention_ms.is_some_and(covers)
    }
}

struct Measurement {
    holders: Holders,
    bytes: u64,
    at: Instant,
}

struct Measurer {
    events: Receiver<Event>,
    /// `None` if they must be read again.
    snapshots: Option<Vec<Snapshot>>,
    /// The changes whose messages are among those snapshots, in the order of their eviction.
    kept_changes: Vec<RecordedChange>,
    measurements: HashMap<ShareId, Measurement>,
}

impl Gauge for StoredBytes {
    const QUOTA: Quota = Quota::StoredBytes;

    async fn follow(quota: &StorageQuota) {
        let monitor = &quota.monitor;
        let mut measurer = Measurer::new(monitor);
        loop {
            match measurer.measure(monitor, &quota.limits()).await {
                Ok(figures) => {
                    monitor.observer.storage.set(figures);
                    quota.mark_ready();
                }
                Err(error) => tracing::debug!(%error, "cannot measure the stored bytes"),
            }
            sleep(PERIOD).await;
        }
    }
}

impl Monitor {
    /// Reads the backlogs of a project now, and returns their sum. One that cannot be read counts with its last figures.
    pub(crate) async fn read_backlog_bytes(&self, project: &str) -> Result<u64, ConnectorError> {
        self.inventory.sync().await?;
        let items = || -> Vec<_> { self.inventory.resources().subscriptions_of(project).cloned().collect() };

        let _ = self.inventory.refresh(&mut items()).await;
        Ok(items().iter().map(|item| item.backlog_bytes()).sum())
    }

    /// Measures a project's stored bytes now, without what is kept for undo, which makes way before a publish is rejected. It
    /// uses the backlogs as [`read_backlog_bytes`](Self::read_backlog_bytes) has last read them.
    pub(crate) async fn read_stored_bytes(&self, project: &str) -> Result<u64, ConnectorError> {
        let mut measurer = Measurer::new(self);
        measurer.read_snapshots(self).await?;

        let limits = ByteLimits { default: 0, overrides: [(project.to_owned(), u64::MAX)].into() };
        let shares = shares(&self.inventory.resources(), measurer.snapshots.as_deref().unwrap_or_default(), &[], &limits);
        for _ in 0..shares.len().div_ceil(MAX_MEASURED) {
            measurer.measure_shares(self, &shares, |_| false).await;
        }
        Ok(shares.iter().map(|(id, share)| measurer.bytes_of(id, share)).sum())
    }
}

impl Measurer {
    fn new(monitor: &Monitor) -> Self {
        Self { events: monitor.broker.events(), snapshots: None, kept_changes: Vec::new(), measurements: HashMap::new() }
    }

    async fn measure(&mut self, monitor: &Monitor, limits: &ByteLimits) -> Result<Figures, ConnectorError> {
        let inventory = &monitor.inventory;
        inventory.sync().await?;
        self.read_snapshots(monitor).await?;

        // Between the monitor's samples, only what this node has used is read, and what may lift a limit.
        let traffic = monitor.observer.traffic.peek();
        let active: HashSet<u64> = traffic.iter().map(|(incarnation, _)| *incarnation).collect();
        let earlier = monitor.observer.storage.figures();
        let is_full = |project: &str| earlier.usage.get(project).is_some_and(|usage| *usage >= limits.of(project));
        let mut projects = projects_with(&inventory.resources(), |project, topic| {
            limits.of(project) > 0 && (active.contains(&topic) || is_full(project))
        });

        // One unreadable backlog keeps its last figures, and must not hold back the others.
        let _ = inventory.refresh_unknown().await;
        if !projects.is_empty() {
            inventory.mark_changed(&traffic);
            let _ = inventory.refresh_projects(&projects).await;
        }

        // What is kept for an undo makes way before any figure can reject a publish.
        loop {
            let shares =
                shares(&inventory.resources(), self.snapshots.as_deref().unwrap_or_default(), &self.kept_changes, limits);
            self.measure_shares(monitor, &shares, |(project, topic)| active.contains(topic) || is_full(project)).await;

            let figures = self.add_up(&shares, limits, monitor.broker.now_ms());
            let is_near_limit =
                |project: &str| figures.usage.get(project).is_some_and(|usage| is_near(*usage, limits.of(project)));
            // The deletion of an empty subscription takes no space, so it stays even if it is seen before it has ended.
            let makes_way = |change: &RecordedChange| change.bytes() > 0 && is_near_limit(change.project());
            let Some(oldest) = self.kept_changes.iter().position(makes_way) else {
                return Ok(figures);
            };

            // A backlog that was acknowledged through another node must not cost a change its messages.
            let project = self.kept_changes[oldest].project().to_owned();
            if !projects.contains(&project) {
                let _ = inventory.refresh_projects(std::slice::from_ref(&project)).await;
                projects.push(project);
                continue;
            }

            monitor
                .resources
                .undo
                .evict_changes(&[&self.kept_changes[oldest]], "its project is near the quota for stored bytes")
                .await?;
            self.kept_changes.remove(oldest);
        }
    }

    async fn read_snapshots(&mut self, monitor: &Monitor) -> Result<(), ConnectorError> {
        for event in pending_events(&mut self.events) {
            if matches!(event, Event::RecordChanged { kind: Kind::Snapshot, .. } | Event::Reset) {
                self.snapshots = None;
            }
        }
        if self.snapshots.is_some() {
            return Ok(());
        }

        let (snapshots, mut changes) = read_snapshots(monitor.broker.as_ref()).await?;
        changes.sort_by_key(RecordedChange::eviction_order);
        self.kept_changes = changes;
        self.snapshots = Some(snapshots);
        Ok(())
    }

    async fn measure_shares(
        &mut self,
        monitor: &Monitor,
        shares: &HashMap<ShareId, Share>,
        is_urgent: impl Fn(&ShareId) -> bool,
    ) {
        let needs_broker = |share: &Share| share.holders.keep_history() || share.holders.queues.len() > 1;
        self.measurements.retain(|id, _| shares.get(id).is_some_and(needs_broker));

        let is_due = |id: &ShareId, share: &Share| {
            self.measurements.get(id).is_none_or(|last| {
                let is_old = is_urgent(id) || last.at.elapsed() >= Duration::from_millis(INTERVAL_MS);
                last.holders != share.holders || (share.holders.keep_history() && is_old)
            })
        };
        let mut due: Vec<_> = shares.iter().filter(|(id, share)| needs_broker(share) && is_due(id, share)).collect();
        due.sort_by_key(|(id, _)| self.measurements.get(*id).map(|last| last.at));

        for (id, share) in due.into_iter().take(MAX_MEASURED) {
            let bytes = monitor.broker.held_bytes(&share.holders).await.unwrap_or_else(|error| {
                tracing::debug!(%error, topic = &*share.holders.topic.channel, "cannot measure a topic's stored bytes");
                self.bytes_of(id, share)
            });
            self.measurements.insert(id.clone(), Measurement { holders: share.holders.clone(), bytes, at: Instant::now() });
        }
    }

    fn bytes_of(&self, id: &ShareId, share: &Share) -> u64 {
        let largest_backlog = share.largest.as_ref().map_or(0, |(bytes, _)| *bytes);
        self.measurements.get(id).map_or(0, |last| last.bytes).max(largest_backlog)
    }

    fn add_up(&self, shares: &HashMap<ShareId, Share>, limits: &ByteLimits, now_ms: u64) -> Figures {
        let mut figures = Figures::default();
        for (id, share) in shares {
            *figures.usage.entry(id.0.clone()).or_default() += self.bytes_of(id, share);
        }
        figures.limits = figures.usage.keys().map(|project| (project.clone(), limits.of(project))).collect();

        for ((project, _), share) in shares {
            let usage = figures.usage[project];
            let limit = limits.of(project);
            if let Some((topic, &(holder_bytes, ref holder))) = share.topic.as_ref().zip(share.largest.as_ref())
                && is_near(usage, limit)
            {
                let is_covered = share.is_covered(now_ms);
                let pressure =
                    Pressure { project: project.clone(), holder: holder.to_string(), holder_bytes, usage, limit, is_covered };
                figures.pressures.entry(topic.clone()).or_default().push(pressure);
            }
        }
        figures
    }
}

/// The snapshots, and the changes whose messages are kept for an undo.
pub(super) async fn read_snapshots(broker: &dyn Engine) -> Result<(Vec<Snapshot>, Vec<RecordedChange>), ConnectorError> {
    let mut snapshots = Vec::new();
    let mut changes = Vec::new();
    let mut records = Pages::new(broker, Kind::Snapshot, "");
    while let Some(found) = records.next_record().await? {
        if found.name.starts_with(undo::PREFIX) {
            // The messages of a running undo count as backlog instead.
            changes.extend(RecordedChange::decode(&found).ok().filter(|change| change.takes_space() && !change.is_restoring()));
        } else {
            snapshots.extend(record::decode::<Snapshot>(&found).ok());
        }
    }
    Ok((snapshots, changes))
}

/// The projects that have a subscription for whose project and topic `selects` is true.
fn projects_with(resources: &Resources, selects: impl Fn(&str, u64) -> bool) -> Vec<String> {
    let pairs = resources.subscriptions.values().map(|item| (item.summary.name.project(), item.summary.topic_incarnation));
    let projects: HashSet<_> = pairs.filter(|(project, topic)| selects(project, *topic)).map(|(project, _)| project).collect();
    projects.into_iter().map(str::to_owned).collect()
}

/// The shares of the projects that have a limit.
fn shares(
    resources: &Resources,
    snapshots: &[Snapshot],
    changes: &[RecordedChange],
    limits: &ByteLimits,
) -> HashMap<ShareId, Share> {
    let mut shares = HashMap::new();
    let mut add = |holder: Arc<str>, backlog_bytes: u64, topic: &TopicName, incarnation: u64, change: &dyn Fn(&mut Share)| {
        let project = holder.split('/').nth(1).unwrap_or_default();
        if limits.of(project) == 0 {
            return;
        }

        let share = shares.entry((project.to_owned(), incarnation)).or_insert_with(|| {
            let known = resources.topics.get(topic.as_str()).filter(|known| known.incarnation == incarnation);
            let holders = Holders::none(topic_ref(topic, incarnation));
            let topic_retention_ms = known.and_then(|known| known.retention_ms);
            Share { topic: known.map(|_| topic.shared()), largest: None, holders, oldest_ms: None, topic_retention_ms }
        });
        change(share);
        if share.largest.as_ref().is_none_or(|(bytes, _)| backlog_bytes > *bytes) {
            share.largest = Some((backlog_bytes, holder));
        }
    };

    for (name, item) in resources.subscriptions.iter().filter(|(_, item)| !item.summary.is_detached) {
        let summary = &item.summary;
        let backlog_bytes = item.backlog_bytes();
        let retains_acked = summary.settings.retain_acked_messages;

        add(name.clone(), backlog_bytes, &summary.topic, summary.topic_incarnation, &|share| {
            // The oldest message of such a backlog is always about to expire, so an earlier reading would look too old.
            let expires_with_topic = !summary.has_timetable && Some(summary.retention_ms) <= share.topic_retention_ms;
            let oldest_ms = item.stats.as_ref().and_then(|stats| stats.oldest_unacked_ms).filter(|_| !expires_with_topic);
            share.oldest_ms = share.oldest_ms.into_iter().chain(oldest_ms).min();
            if backlog_bytes > 0 || retains_acked {
                let filter = summary.settings.filter.clone();
                share.holders.queues.push(QueueHolder { queue: summary.queue.clone(), filter, backlog_bytes, retains_acked });
            }
        });
    }
    for snapshot in snapshots {
        let push = |share: &mut Share| share.holders.snapshots.push(snapshot.incarnation);
        add(snapshot.name.shared(), 0, &snapshot.topic, snapshot.topic_incarnation, &push);
    }
    for change in changes {
        let Snapshot { name, topic, topic_incarnation, .. } = &change.snapshot;
        add(name.shared(), 0, topic, *topic_incarnation, &|share| {
            if change.is_pending() {
                share.holders.snapshots.push(change.id());
            } else {
                share.holders.closed_snapshots.push((change.id(), change.bytes()));
            }
        });
    }
    for (name, topic) in resources.topics.iter().filter(|(_, topic)| topic.retention_ms.is_some()) {
        add(name.clone(), 0, &topic.name, topic.incarnation, &|share| share.holders.retention_ms = topic.retention_ms);
    }
    shares
}
