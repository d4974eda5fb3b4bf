//! Reads the history with one value per minute, as Cloud Monitoring presents it.
//!
//! Programs take Google's newest point of a count for a number per minute, so they cannot be given the five-second samples. The
//! minutes are counted back from the newest sample, which keeps the newest value recent.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};

use super::{
    Monitor,
    history::{Backlog, History, INTERVAL_MS, INTERVALS, MINUTE_INTERVALS, Sample},
};
use crate::connector::{ConnectorError, traffic::Flow};

pub(crate) const MINUTE_MS: u64 = MINUTE_INTERVALS * INTERVAL_MS;
pub(crate) const RETENTION_MS: u64 = INTERVALS * INTERVAL_MS;
/// A time this close to the clock counts as the present, and a sample of this age as current.
pub(crate) const CURRENT_MS: u64 = 15_000;
const FIRST_SAMPLE_TIMEOUT: Duration = Duration::from_millis(2 * INTERVAL_MS);
const FIRST_SAMPLE_POLL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Quantity {
    BacklogMessages,
    BacklogBytes,
    OutstandingMessages,
    OldestAgeSeconds,
    Count(Flow),
}

/// A topic or a subscription.
pub(crate) struct Source {
    name: Arc<str>,
    incarnation: u64,
    /// The last known backlog and its bytes.
    latest: Option<(Backlog, u64)>,
}

impl Source {
    pub fn id(&self) -> &str {
        self.name.rsplit('/').next().unwrap_or_default()
    }
}

/// The minutes that a query reads. Minute 0 is the newest.
pub(crate) struct Timeline {
    /// The end of minute 0.
    pub end_ms: u64,
    /// The last interval of minute 0.
    interval: u64,
    /// The clock, if the query is about the present.
    now_ms: Option<u64>,
    /// The time up to `end_ms` that the history covers. It can end with a part of a minute.
    pub covered_ms: u64,
}

impl Timeline {
    fn minutes(&self) -> usize {
        self.covered_ms.div_ceil(MINUTE_MS) as usize
    }

    /// The last interval of each of at most `count` minutes.
    fn intervals(&self, count: usize) -> impl Iterator<Item = u64> {
        (0..count.min(self.minutes()) as u64).map(|minute| self.interval - minute * MINUTE_INTERVALS)
    }
}

impl Monitor {
    /// The minutes up to `end_ms`. Fails if that is the present and the node has no current sample.
    pub async fn timeline(&self, end_ms: u64) -> Result<Timeline, ConnectorError> {
        // A node without an admin port does not sample until it is asked.
        self.enable();

        let now_ms = self.broker.now_ms();
        let end_ms = end_ms.min(now_ms);
        let is_present = end_ms + CURRENT_MS >= now_ms;

        let interval = if !is_present {
            self.history.lock().newest_sample(end_ms, CURRENT_MS).unwrap_or(end_ms / INTERVAL_MS)
        } else if self.resources.options.emulator {
            self.record_pending_counts()
        } else {
            self.current_sample(end_ms).await?
        };

        let first = self.history.lock().first_interval().unwrap_or(now_ms / INTERVAL_MS);
        let first = first.max((now_ms / INTERVAL_MS).saturating_sub(INTERVALS - 2));
        let mut covered_ms = (interval + 1).saturating_sub(first) * INTERVAL_MS;
        if self.resources.options.emulator {
            // It has had no traffic before its history begins.
            covered_ms = covered_ms.next_multiple_of(MINUTE_MS);
        }

        Ok(Timeline { end_ms: end_ms.min(interval * INTERVAL_MS), interval, now_ms: is_present.then_some(now_ms), covered_ms })
    }

    /// Whether the node knows nothing of the first `count` minutes, although there may have been messages.
    pub fn has_missed(&self, timeline: &Timeline, quantity: Quantity, count: usize) -> bool {
        if timeline.covered_ms == 0 {
            return !self.resources.options.emulator;
        }

        let history = self.history.lock();
        let needs_samples = timeline.now_ms.is_none() && !matches!(quantity, Quantity::Count(_));
        needs_samples && !timeline.intervals(count).any(|interval| history.has_samples(interval))
    }

    /// Whether the backlog of a subscription could not be read at the end of a timeline.
    pub fn lacks(&self, timeline: &Timeline, source: &Source, quantity: Quantity) -> bool {
        match (quantity, timeline.now_ms) {
            (Quantity::Count(_), _) => false,
            (_, Some(_)) => source.latest.is_none(),
            (_, None) => self.history.lock().was_unreadable(source.incarnation, timeline.interval),
        }
    }

    /// The interval of the newest sample up to `end_ms`. A node that has just begun to sample waits for its first sample instead.
    async fn current_sample(&self, end_ms: u64) -> Result<u64, ConnectorError> {
        let deadline = Instant::now() + FIRST_SAMPLE_TIMEOUT;
        while self.history.lock().samples() == 0 && Instant::now() < deadline {
            sleep(FIRST_SAMPLE_POLL).await;
        }

        let now_ms = self.broker.now_ms();
        let history = self.history.lock();
        let newest = history.newest_sample(end_ms, CURRENT_MS).or_else(|| history.newest_sample(now_ms, CURRENT_MS));
        newest.ok_or_else(|| ConnectorError::Unavailable("the node has no current sample of the backlogs".into()))
    }

    /// Records the emulator's counts without waiting for the next sample. Returns the interval in progress.
    pub(in crate::connector) fn record_pending_counts(&self) -> u64 {
        let interval = self.broker.now_ms() / INTERVAL_MS + 1;
        self.take_counts(interval, interval);
        interval
    }

    pub(in crate::connector) fn clear_history(&self) {
        *self.history.lock() = History::default();
    }

    /// A project's topics, by name.
    pub async fn topics(&self, project: &str) -> Result<Vec<Source>, ConnectorError> {
        self.inventory.sync().await?;

        let resources = self.inventory.resources();
        let topics = resources.topics.values().filter(|topic| topic.name.project() == project);
        Ok(topics.map(|topic| Source { name: topic.name.shared(), incarnation: topic.incarnation, latest: None }).collect())
    }

    /// A project's subscriptions, by name. Except in the emulator, this reads only what the next sample would have to read:
    /// changed records, and the backlogs of new subscriptions.
    pub async fn subscriptions(&self, project: &str) -> Result<Vec<Source>, ConnectorError> {
        self.inventory.sync().await?;

        let mut due = Vec::new();
        for item in self.inventory.resources().subscriptions_of(project) {
            if self.resources.options.emulator || item.stats.is_none() && !item.is_unreadable {
                due.push(item.clone());
            }
        }
        if !due.is_empty() {
            self.inventory.refresh(&mut due).await?;
        }

        let resources = self.inventory.resources();
        let sources = resources.subscriptions_of(project).map(|item| Source {
            name: item.summary.name.shared(),
            incarnation: item.summary.queue.incarnation,
            latest: (!item.is_unreadable).then(|| (item.backlog(), item.backlog_bytes())),
        });
        Ok(sources.collect())
    }

    /// The values of at most `count` minutes, newest first. `None` stands for a minute without a sample.
    pub fn minutes(&self, timeline: &Timeline, source: &Source, quantity: Quantity, count: usize) -> Vec<Option<u64>> {
        let count = count.min(timeline.minutes());
        let history = self.history.lock();

        let value: fn(Sample) -> u64 = match quantity {
            Quantity::BacklogMessages => |sample| sample.backlog.messages,
            Quantity::BacklogBytes => |sample| sample.bytes,
            Quantity::OutstandingMessages => |sample| sample.backlog.in_flight,
            Quantity::OldestAgeSeconds => {
                |sample| sample.at_ms.saturating_sub(sample.backlog.oldest_ms.unwrap_or(u64::MAX)) / 1000
            }
            Quantity::Count(flow) => {
                let counts = history.counts_by_minute(source.incarnation, flow, timeline.interval, count);
                return counts.into_iter().map(Some).collect();
            }
        };

        // The history has no sample yet of a new subscription, or of the emulator's interval in progress.
        let current = timeline.now_ms.zip(source.latest).map(|(at_ms, (backlog, bytes))| Sample { backlog, bytes, at_ms });
        let samples = timeline
            .intervals(count)
            .map(|interval| history.sample(source.incarnation, interval).or(current.filter(|_| interval == timeline.interval)));
        samples.map(|sample| sample.map(value)).collect()
    }
}
