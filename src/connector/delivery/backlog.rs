//! A subscription's backlog as operators and autoscalers should see it: without the messages that wait for their time.
//!
//! On a delayed subscription that takes a [`Census`]. A node runs one at a time for each subscription, in a task that outlives an
//! impatient caller.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::{Delivery, read_ahead::MAX_DUE, subscription_state::SubscriptionState};
use crate::{
    broker::{EngineError, Listing, QueueStats},
    connector::{
        ConnectorError, SubscriptionEntry,
        resources::delay::census::{Census, Counts},
    },
    util::task,
};

/// How long a caller waits for a census. It then gets the previous result or an estimate.
const CENSUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The result of a census that read more than this is reused.
const LARGE_BYTES: usize = 2 << 20;
/// It is reused for this many times as long as the census took, which limits the share of time that is spent on counting.
const REUSE_FACTOR: u32 = 9;
/// Longer than the usual interval between two readings of the metrics.
const RECENT: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Backlog {
    /// The number of messages and the oldest one leave out the scheduled messages; the bytes include them. The age of a delayed
    /// message counts from its time.
    pub stats: QueueStats,
    /// Messages that wait for their time, or behind such a message of their ordering key.
    pub scheduled: u64,
    /// So many ordering keys wait that new messages are not delivered. Known only with delayed delivery.
    pub is_throttled: bool,
}

impl From<QueueStats> for Backlog {
    fn from(stats: QueueStats) -> Self {
        Self { stats, ..Self::default() }
    }
}

impl Backlog {
    fn of(counts: &Counts) -> Self {
        let scheduled = counts.engine.unlisted + counts.early;
        let mut stats = counts.engine.stats.clone();
        stats.undelivered_messages = stats.undelivered_messages.saturating_sub(scheduled + counts.dropped);
        stats.oldest_unacked_ms = counts.oldest_due_ms;
        Self { stats, scheduled, is_throttled: counts.engine.is_throttled }
    }
}

/// This node's censuses of one subscription.
#[derive(Default)]
pub(super) struct Censuses {
    running: Arc<tokio::sync::Mutex<()>>,
    /// The last one, if it was large or its caller had left.
    kept: Mutex<Option<Kept>>,
}

impl Censuses {
    /// Whether the next caller is likely to need the last result.
    pub fn are_recent(&self) -> bool {
        self.kept.lock().as_ref().is_some_and(|kept| kept.until.elapsed() < RECENT)
    }
}

#[derive(Clone)]
struct Kept {
    backlog: Backlog,
    record_version: u64,
    /// All unacknowledged messages at that time.
    total: u64,
    /// Those of them that the engine had deferred.
    deferred: u64,
    /// When the first of the other scheduled messages becomes due.
    next_due_ms: Option<u64>,
    until: Instant,
}

impl Kept {
    /// Whether it still describes the subscription roughly. It does not after a purge, or when a backlog has been drained.
    fn resembles(&self, entry: &SubscriptionEntry, stats: &QueueStats) -> bool {
        let change = self.total.abs_diff(stats.undelivered_messages);
        self.record_version == entry.version && change <= self.backlog.stats.undelivered_messages / 2
    }
}

impl Delivery {
    /// `known` is what [`quiet_stats`](crate::broker::Engine::quiet_stats) returned for the subscription, if anything.
    pub(crate) async fn backlog(
        self: &Arc<Self>,
        entry: &SubscriptionEntry,
        known: Option<QueueStats>,
    ) -> Result<Backlog, EngineError> {
        let stats = match known {
            Some(known) => known,
            None => self.node.broker.stats(&entry.queue).await?,
        };
        if entry.timetable.is_none() || stats.undelivered_messages == 0 {
            return Ok(stats.into());
        }
        Box::pin(self.delayed_backlog(entry, stats)).await
    }

    async fn delayed_backlog(self: &Arc<Self>, entry: &SubscriptionEntry, stats: QueueStats) -> Result<Backlog, EngineError> {
        let state = self.state(&entry.queue);
        let kept = || state.censuses.kept.lock().clone().filter(|kept| kept.resembles(entry, &stats));
        let counting = async {
            let running = state.censuses.running.clone().lock_owned().await;
            if let Some(backlog) = self.reuse(entry, kept().filter(|kept| Instant::now() < kept.until)).await.ok()? {
                return Some(backlog);
            }

            let delivery = self.clone();
            let name = entry.subscription.name.clone();
            let task = self.tasks.spawn(task::boxed(async move {
                let _running = running;
                let counting = async { delivery.count_backlog(&*delivery.resources.subscription(&name).await?).await };
                let counted = delivery.draining.run_until_cancelled(counting).await?;
                counted.inspect_err(|error| tracing::debug!(subscription = %name, %error, "cannot count the backlog")).ok()
            }));
            task.await.ok()?
        };

        if let Ok(Some(backlog)) = timeout(CENSUS_TIMEOUT, counting).await {
            return Ok(backlog);
        }
        match self.reuse(entry, kept()).await? {
            Some(backlog) => Ok(backlog),
            None => self.estimate_backlog(&state).await,
        }
    }

    /// An earlier result, unless it is empty and a message has become due since. That leaves the total unchanged, and callers
    /// stop waiting or scale down when they see no backlog.
    async fn reuse(&self, entry: &SubscriptionEntry, kept: Option<Kept>) -> Result<Option<Backlog>, EngineError> {
        let Some(kept) = kept else { return Ok(None) };
        let is_outdated = kept.backlog.stats.undelivered_messages == 0
            && (self.node.broker.schedule_stats(&entry.queue, Listing::Nothing).await?.unlisted < kept.deferred
                || kept.next_due_ms.is_some_and(|due_ms| due_ms <= self.node.broker.now_ms()));
        Ok((!is_outdated).then_some(kept.backlog))
    }

    /// Takes every message that is not deferred for due. The age is that of the last census, or else an upper bound.
    async fn estimate_backlog(&self, state: &SubscriptionState) -> Result<Backlog, EngineError> {
        let engine = self.node.broker.schedule_stats(&state.queue, Listing::Nothing).await?;
        let counted_ms = state.censuses.kept.lock().as_ref().and_then(|kept| kept.backlog.stats.oldest_unacked_ms);
        let oldest_ms = counted_ms.max(engine.stats.oldest_unacked_ms);

        let mut backlog = Backlog::of(&Counts::of(engine));
        backlog.stats.oldest_unacked_ms = oldest_ms.filter(|_| backlog.stats.undelivered_messages > 0);
        Ok(backlog)
    }

    /// Takes a census. It first defers the scheduled messages that it can reach, so that later ones need not read them.
    pub(in crate::connector) async fn count_backlog(&self, entry: &SubscriptionEntry) -> Result<Backlog, ConnectorError> {
        let Some(timetable) = &entry.timetable else { return Ok(self.node.broker.stats(&entry.queue).await?.into()) };
        let state = self.state(&entry.queue);
        // The latest time could make a stuck message look recent.
        let census =
            Census { broker: self.node.broker.as_ref(), entry, timetable, memory: &state.memory, pick_ms: |due| due.earliest_ms };
        let can_defer = |counts: &Counts| counts.deferrable > 0 && counts.due < MAX_DUE as u64;

        let mut started = Instant::now();
        let mut counts = census.take(can_defer).await?;
        if can_defer(&counts) {
            self.read_to_backlog(&state, entry).await?;
            started = Instant::now();
            counts = census.take(|_| false).await?;
        }

        let backlog = Backlog::of(&counts);
        let elapsed = started.elapsed();
        let reuse = if counts.read_bytes > LARGE_BYTES { elapsed * REUSE_FACTOR } else { Duration::ZERO };
        *state.censuses.kept.lock() = (!reuse.is_zero() || elapsed > CENSUS_TIMEOUT).then(|| Kept {
            backlog: backlog.clone(),
            record_version: entry.version,
            total: counts.engine.stats.undelivered_messages,
            deferred: counts.engine.unlisted,
            next_due_ms: counts.next_due_ms,
            until: Instant::now() + reuse,
        });
        Ok(backlog)
    }
}
