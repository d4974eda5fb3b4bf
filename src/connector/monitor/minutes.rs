//! Reads the history with one value per minute, as Cloud Monitoring presents it.
//!
//! Programs take Google's newest point of a count for a number per minute, so they cannot be given the five-second samples. The
//! minutes are counted back from the newest sample, which keeps the newest value recent. Collectors add up the unaligned points of a
//! count, so those are the minutes of the clock, and are read only once they are final.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};

use super::{
    Monitor,
    history::{Backlog, History, INTERVAL_MS, INTERVALS, MINUTE_INTERVALS, Sample},
    inventory::SubscriptionSummary,
};
use crate::{
    connector::{ConnectorError, observer::traffic::Flow},
    model::TopicName,
};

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
    /// A subscription's topic, unless that was deleted.
    pub topic: Option<TopicName>,
    /// A subscription's delivery type.
    pub delivery: &'static str,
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
    /// Whether the minutes are those of the clock, with final counts.
    pub is_final: bool,
}

impl Timeline {
    /// The number of steps that begin within the newest `span_ms`, and within the history.
    fn steps(&self, step_ms: u64, span_ms: u64) -> usize {
        span_ms.min(self.covered_ms).div_ceil(step_ms) as usize
    }

    /// The last interval of each of those steps.
    fn intervals(&self, step_ms: u64, span_ms: u64) -> impl Iterator<Item = u64> {
        (0..self.steps(step_ms, span_ms) as u64).map(move |step| self.interval - step * step_ms / INTERVAL_MS)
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
        } else if self.options.emulator {
            self.record_pending_counts()
        } else {
            self.current_sample(end_ms).await?
        };

        let first = self.history.lock().first_interval().unwrap_or(now_ms / INTERVAL_MS).max(oldest_interval(now_ms));
        let mut covered_ms = (interval + 1).saturating_sub(first) * INTERVAL_MS;
        if self.options.emulator {
            // It has had no traffic before its history begins.
            covered_ms = covered_ms.next_multiple_of(MINUTE_MS);
        }

        let end_ms = end_ms.min(interval * INTERVAL_MS);
        Ok(Timeline { end_ms, interval, now_ms: is_present.then_some(now_ms), covered_ms, is_final: false })
    }

    /// The minutes of the clock that end by `end_ms` and whose counts are final. The emulator's counts are exact at once instead.
    pub async fn final_timeline(&self, end_ms: u64) -> Result<Timeline, ConnectorError> {
        let moving = self.timeline(end_ms).await?;
        if self.options.emulator || moving.covered_ms == 0 {
            return Ok(moving);
        }

        let now_ms = self.broker.now_ms();
        let wanted = end_ms.min(now_ms) / INTERVAL_MS;
        let mut history = self.history.lock();
        let complete = history.last_complete().filter(|_| self.broker.capabilities().multiple_nodes).unwrap_or(u64::MAX);
        let interval = history.seal(wanted.min(complete));

        // A collector would take an overdue minute for one without messages, and not ask for it again.
        let is_late = (interval + MINUTE_INTERVALS) * INTERVAL_MS + CURRENT_MS <= now_ms;
        let is_behind = (wanted > complete && is_late) || history.newest_sample(now_ms, CURRENT_MS).is_none();
        if interval + MINUTE_INTERVALS <= wanted && is_behind {
            return Err(no_current_sample());
        }

        // A minute is left out as soon as a part of it expires.
        let oldest = oldest_interval(now_ms).next_multiple_of(MINUTE_INTERVALS) + 1;
        let first = history.first_interval().unwrap_or(u64::MAX).max(oldest);
        let covered_ms = (interval + 1).saturating_sub(first) * INTERVAL_MS;
        Ok(Timeline { end_ms: interval * INTERVAL_MS, interval, now_ms: None, covered_ms, is_final: true })
    }

    /// Whether the node knows nothing of the newest `span_ms`, although there may have been messages.
    pub fn has_missed(&self, timeline: &Timeline, quantity: Quantity, step_ms: u64, span_ms: u64) -> bool {
        if timeline.covered_ms == 0 {
            // A final timeline is empty until the first minute of the history has ended.
            return !self.options.emulator && !timeline.is_final;
        }

        let history = self.history.lock();
        let needs_samples = timeline.now_ms.is_none() && !matches!(quantity, Quantity::Count(_));
        needs_samples && !timeline.intervals(step_ms, span_ms).any(|interval| history.has_samples(interval))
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
        newest.ok_or_else(no_current_sample)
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
        let sources = topics.map(|topic| Source {
            name: topic.name.shared(),
            incarnation: topic.incarnation,
            latest: None,
            topic: None,
            delivery: "",
        });
        Ok(sources.collect())
    }

    /// A project's subscriptions, by name. Except in the emulator, this reads only what the next sample would have to read:
    /// changed records, and the backlogs of new subscriptions.
    pub async fn subscriptions(&self, project: &str) -> Result<Vec<Source>, ConnectorError> {
        self.inventory.sync().await?;

        let mut due = Vec::new();
        for item in self.inventory.resources().subscriptions_of(project) {
            if self.options.emulator || item.stats.is_none() && !item.is_unreadable {
                due.push(item.clone());
            }
        }
        if !due.is_empty() {
            self.inventory.refresh(&mut due).await?;
        }

        let resources = self.inventory.resources();
        let has_topic = |summary: &SubscriptionSummary| {
            let topic = resources.topics.get(summary.topic.as_str());
            topic.is_some_and(|topic| topic.incarnation == summary.topic_incarnation)
        };
        let sources = resources.subscriptions_of(project).map(|item| Source {
            name: item.summary.name.shared(),
            incarnation: item.summary.queue.incarnation,
            latest: (!item.is_unreadable).then(|| (item.backlog(), item.backlog_bytes())),
            topic: has_topic(&item.summary).then(|| item.summary.topic.clone()),
            delivery: if item.summary.is_detached { "pull" } else { item.summary.delivery },
        });
        Ok(sources.collect())
    }

    /// A value for each step of the newest `span_ms`, newest first. `None` stands for a step without a sample.
    pub fn values(
        &self,
        timeline: &Timeline,
        source: &Source,
        quantity: Quantity,
        step_ms: u64,
        span_ms: u64,
    ) -> Vec<Option<u64>> {
        let history = self.history.lock();

        let value: fn(Sample) -> u64 = match quantity {
            Quantity::BacklogMessages => |sample| sample.backlog.messages,
            Quantity::BacklogBytes => |sample| sample.bytes,
            Quantity::OutstandingMessages => |sample| sample.backlog.in_flight,
            Quantity::OldestAgeSeconds => {
                |sample| sample.at_ms.saturating_sub(sample.backlog.oldest_ms.unwrap_or(u64::MAX)) / 1000
            }
            Quantity::Count(flow) => {
                let steps = timeline.steps(step_ms, span_ms);
                let counts = history.counts_by_period(source.incarnation, flow, timeline.interval, step_ms, steps);
                return counts.into_iter().map(Some).collect();
            }
        };

        // The history has no sample yet of a new subscription, or of the emulator's interval in progress.
        let current = timeline.now_ms.zip(source.latest).map(|(at_ms, (backlog, bytes))| Sample { backlog, bytes, at_ms });
        let samples = timeline
            .intervals(step_ms, span_ms)
            .map(|interval| history.sample(source.incarnation, interval).or(current.filter(|_| interval == timeline.interval)));
        samples.map(|sample| sample.map(value)).collect()
    }
}

/// The first interval that the history is sure to have kept.
fn oldest_interval(now_ms: u64) -> u64 {
    (now_ms / INTERVAL_MS).saturating_sub(INTERVALS - 2)
}

fn no_current_sample() -> ConnectorError {
    ConnectorError::Unavailable("the node has no current sample of the backlogs".into())
}
