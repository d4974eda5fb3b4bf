//! The numbers of one topic or subscription, from which the metric families take their values.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use crate::{
    broker::{Kind, QueueStats},
    connector::{
        Connector, ConnectorError,
        monitor::inventory::{Item, TopicSummary},
        observer::{
            DeduplicationMeter,
            meters::{MAX_NAMES, Names, SubscriptionMeter, TopicMeter},
        },
    },
};

/// The ID of the row with the counters of all unmetered resources. No real ID begins like this.
const OTHER: &str = "_other";

/// A topic's numbers, or those of several that share a sample.
pub struct TopicRow {
    pub project: String,
    pub id: String,
    pub meter: Arc<TopicMeter>,
    /// `None` if nothing was published with duplicate detection.
    pub(crate) deduplication: Option<Arc<DeduplicationMeter>>,
    pub is_incomplete: bool,
}

/// A subscription's numbers, or those of several that share a sample.
#[derive(Default)]
pub struct SubscriptionRow {
    pub project: String,
    pub id: String,
    pub meter: Arc<SubscriptionMeter>,
    /// False if its counters are in the shared row.
    pub is_metered: bool,
    /// Messages that the filter excluded when they were published.
    pub filtered: u64,
    pub stats: QueueStats,
    /// Messages that wait for their delivery time, which `stats` leaves out.
    pub scheduled: u64,
    pub is_paused: bool,
    pub is_topic_deleted: bool,
    pub oldest_age_seconds: f64,
    pub saturation: Saturation,
}

/// How close a subscription is to its limits.
#[derive(Clone, Copy, Default)]
pub struct Saturation {
    pub in_flight: f64,
    pub retention: f64,
    pub is_throttled: bool,
    pub largest_stream: u64,
}

/// The rows of one kind of resource.
pub struct Rows<R> {
    pub rows: Vec<R>,
    pub total: usize,
    /// The resources whose counters are in the last row.
    pub unmetered: usize,
}

/// Finds the meters of a scrape's resources. Unused places show idle resources with zeros, but stay free for those that get traffic.
struct Places<'a, M> {
    meters: &'a Names<M>,
    free: usize,
    zeros: Arc<M>,
}

impl<'a, M: Default> Places<'a, M> {
    fn new(meters: &'a Names<M>) -> Self {
        Self { meters, free: MAX_NAMES.saturating_sub(meters.channels().len()), zeros: Arc::default() }
    }

    fn meter(&mut self, channel: &str) -> Option<Arc<M>> {
        self.meters.existing(channel).or_else(|| {
            self.free = self.free.checked_sub(1)?;
            Some(self.zeros.clone())
        })
    }
}

pub async fn read(connector: &Connector) -> Result<(Rows<TopicRow>, Rows<SubscriptionRow>), ConnectorError> {
    // If the broker is unreachable, this fails once instead of once for each subscription.
    connector.engine().list(Kind::Topic, "projects/", "", 1).await?;

    // A node without an admin port can still export metrics.
    connector.monitor.enable();
    let inventory = &connector.monitor.inventory;
    inventory.sync().await?;

    connector.monitor.free_meters().await?;

    inventory.mark_changed(&connector.observer.traffic.peek());
    let items = inventory.scrape().await;
    Ok((topic_rows(connector), subscription_rows(connector, &items)))
}

fn topic_rows(connector: &Connector) -> Rows<TopicRow> {
    let meters = &connector.meters().topics;
    let deduplication = &connector.observer.deduplication_meters;
    let topics: Vec<_> = connector.monitor.inventory.resources().topics.values().cloned().collect();

    let mut places = Places::new(meters);
    let mut rows = Vec::new();
    let mut is_other_incomplete = false;
    for TopicSummary { name, is_incomplete, .. } in topics.iter().map(Arc::as_ref) {
        let channel = name.short();
        let Some(meter) = places.meter(&channel) else {
            is_other_incomplete |= is_incomplete;
            continue;
        };

        let deduplication = deduplication.existing(&channel);
        rows.push(TopicRow {
            project: name.project().into(),
            id: name.id().into(),
            meter,
            deduplication,
            is_incomplete: *is_incomplete,
        });
    }

    let unmetered = topics.len() - rows.len();
    if unmetered > 0 || meters.is_rest_used() {
        rows.push(TopicRow {
            project: String::new(),
            id: OTHER.into(),
            meter: meters.rest().clone(),
            deduplication: Some(deduplication.rest().clone()),
            is_incomplete: is_other_incomplete,
        });
    }
    Rows { rows, total: topics.len(), unmetered }
}

fn subscription_rows(connector: &Connector, items: &[Item]) -> Rows<SubscriptionRow> {
    connector.observer.flush_filter_counts();
    let meters = &connector.meters().subscriptions;
    let mut other = SubscriptionRow { id: OTHER.into(), meter: meters.rest().clone(), is_metered: true, ..Default::default() };

    let mut places = Places::new(meters);
    let mut rows = Vec::new();
    let mut unmetered = 0;
    for item in items {
        let Some(stats) = &item.stats else { continue };
        if let Some(meter) = places.meter(&item.summary.queue.channel) {
            rows.push(SubscriptionRow::new(connector, item, stats, meter, true));
            continue;
        }

        unmetered += 1;
        if let Some(expired) = stats.expired_leases {
            *other.stats.expired_leases.get_or_insert(0) += expired;
        }
        rows.push(SubscriptionRow::new(connector, item, stats, places.zeros.clone(), false));
    }

    if unmetered > 0 || meters.is_rest_used() {
        other.filtered = connector.observer.unmetered_filtered.load(Relaxed);
        rows.push(other);
    }
    Rows { rows, total: items.len(), unmetered }
}

impl SubscriptionRow {
    fn new(connector: &Connector, item: &Item, stats: &QueueStats, meter: Arc<SubscriptionMeter>, is_metered: bool) -> Self {
        let summary = &item.summary;
        let age_ms = stats.oldest_unacked_ms.map_or(0, |oldest_ms| connector.engine().now_ms().saturating_sub(oldest_ms));
        let limit = connector.config().max_inflight_per_subscription.min(summary.controls.max_outstanding.unwrap_or(u64::MAX));
        let topic = connector.monitor.inventory.resources().topics.get(summary.topic.as_str()).map(|topic| topic.incarnation);

        Self {
            project: summary.name.project().into(),
            id: summary.name.id().into(),
            meter,
            is_metered,
            filtered: connector.observer.collect_filtered(&summary.queue, is_metered),
            stats: stats.clone(),
            scheduled: item.scheduled,
            is_paused: summary.controls.is_paused,
            is_topic_deleted: !summary.is_detached && topic != Some(summary.topic_incarnation),
            oldest_age_seconds: age_ms as f64 / 1000.0,
            saturation: Saturation {
                in_flight: stats.outstanding_messages as f64 / limit as f64,
                retention: age_ms as f64 / summary.retention_ms as f64,
                is_throttled: item.is_throttled,
                largest_stream: connector.observer.largest_stream(&summary.queue).unwrap_or_default(),
            },
        }
    }
}
