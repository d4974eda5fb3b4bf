//! Chooses the backlogs to read, so that the calls to the broker follow the traffic and not the number of subscriptions.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use super::{BulkRead, Inventory, Item, MAX_CONCURRENT_READS};
use crate::connector::{
    ConnectorError,
    observer::traffic::{Counts, Flow},
};

/// Changed backlogs read from a shared broker per interval. The rest wait for the next one.
const MAX_CHANGED_READS: usize = 1000;
/// The same between two samples, for the projects that are near their quota.
const MAX_QUOTA_READS: usize = 200;
/// A share of the idle backlogs is read this often, in case a report of a change was lost.
const SWEEP_PERIOD: Duration = Duration::from_secs(60);
const SWEEPS_PER_CYCLE: usize = 30;
const MIN_SWEEP_READS: usize = 20;
/// Unchanged backlogs that a scrape reads one by one. Up to this number, it shows other nodes' traffic before they report it.
const MAX_SCRAPE_READS: usize = 1000;
/// Nodes report messages, not bytes.
const ASSUMED_MESSAGE_BYTES: u64 = 1000;

impl Item {
    /// False if the backlog was empty or unknown when it was last read, and has had traffic since.
    pub fn has_known_size(&self) -> bool {
        self.stats.is_some() && (self.backlog_bytes() > 0 || self.changed_at < self.read_at)
    }

    /// Leases, delays, backoffs and retention periods end without any traffic.
    fn may_have_changed(&self, now_ms: u64) -> bool {
        let retention_ms = self.summary.retention_ms;
        self.changed_at >= self.read_at
            || self.is_unreadable
            || self.scheduled > 0
            || self.stats.as_ref().is_some_and(|stats| {
                stats.outstanding_messages + stats.delayed_messages + stats.dead_letters > 0
                    || stats.oldest_unacked_ms.is_some_and(|oldest_ms| oldest_ms + retention_ms <= now_ms)
            })
    }
}

impl Inventory {
    /// Notes traffic on topics and subscriptions, by incarnation.
    pub fn mark_changed(&self, counts: &[(u64, Counts)]) {
        let now = Instant::now();
        let counts: HashMap<_, _> = counts.iter().copied().collect();
        for item in self.resources().subscriptions.values_mut() {
            let incarnations = [item.summary.queue.incarnation, item.summary.topic_incarnation];
            for counts in incarnations.iter().filter_map(|incarnation| counts.get(incarnation)) {
                item.changed_at = Some(now);
                item.new_messages += counts[Flow::Published as usize];
            }
        }
    }

    /// Reads the backlogs that have never been read.
    pub async fn refresh_unknown(&self) -> Result<(), ConnectorError> {
        let unknown = self.resources().subscriptions.values().filter(|item| item.read_at.is_none()).cloned().collect();
        self.refresh_in_batches(unknown).await
    }

    /// Reads the backlogs that are unknown or may have changed.
    pub async fn refresh_changed(&self) -> Result<(), ConnectorError> {
        let limit = if self.broker.capabilities().multiple_nodes { MAX_CHANGED_READS } else { usize::MAX };
        let now_ms = self.broker.now_ms();
        let due = {
            let resources = self.resources();
            let (changed, idle): (Vec<_>, Vec<_>) =
                resources.subscriptions.values().partition(|item| item.may_have_changed(now_ms));
            let unknown = changed.iter().filter(|item| item.read_at.is_none()).count();
            let mut due = most_urgent(changed, limit.max(2 * unknown));

            let trusted_since = *self.trusted_since.lock();
            let (doubtful, idle): (Vec<_>, Vec<_>) = idle.into_iter().partition(|item| item.read_at < trusted_since);
            due.extend(stalest(doubtful, limit.saturating_sub(due.len()).max(MIN_SWEEP_READS)));
            due.extend(self.sweep(idle));
            due
        };
        self.refresh_in_batches(due).await
    }

    /// Makes the next samples read every idle backlog, with the reads that the changed backlogs leave.
    pub fn recheck_idle(&self) {
        *self.trusted_since.lock() = Some(Instant::now());
    }

    /// Makes every sample read this many idle backlogs.
    pub fn raise_sweep_rate(&self, reads_per_sample: usize) {
        self.sweep_reads.fetch_max(reads_per_sample, Relaxed);
    }

    /// The idle backlogs to read in this sample. Those that take a census are read only once in a period.
    fn sweep(&self, mut idle: Vec<&Item>) -> Vec<Item> {
        let mut count = self.sweep_reads.load(Relaxed);
        let mut swept_at = self.swept_at.lock();
        if swept_at.get_or_insert_with(Instant::now).elapsed() >= SWEEP_PERIOD {
            *swept_at = Some(Instant::now());
            count = count.max(MIN_SWEEP_READS).max(idle.len().div_ceil(SWEEPS_PER_CYCLE));
        } else if count == 0 {
            return Vec::new();
        } else {
            idle.retain(|item| !item.summary.has_timetable);
        }
        stalest(idle, count).collect()
    }

    /// Reads the changed backlogs of some projects, and a few of their others: an unreported purge must not keep one blocked.
    /// Delayed subscriptions are left to the samples, because they take a census.
    pub async fn refresh_projects(&self, projects: &[String]) -> Result<(), ConnectorError> {
        let projects: HashSet<_> = projects.iter().map(String::as_str).collect();
        let now_ms = self.broker.now_ms();
        let due = {
            let resources = self.resources();
            let items = resources
                .subscriptions
                .values()
                .filter(|item| !item.summary.has_timetable && projects.contains(item.summary.name.project()));
            let (changed, mut idle): (Vec<_>, Vec<_>) = items.partition(|item| item.may_have_changed(now_ms));
            idle.retain(|item| item.backlog_bytes() > 0);
            [most_urgent(changed, MAX_QUOTA_READS), most_urgent(idle, MIN_SWEEP_READS)].concat()
        };
        self.refresh_in_batches(due).await
    }

    /// Every subscription, by name. Whether it has a backlog is current. With many backlogs, an idle one keeps its last figures.
    pub async fn scrape(&self) -> Vec<Item> {
        let items: Vec<_> = self.resources().subscriptions.values().cloned().collect();
        let bulk = self.read_in_bulk(&items).await.unwrap_or_else(|_| BulkRead { at: Instant::now(), stats: HashMap::new() });

        let now_ms = self.broker.now_ms();
        let is_due = |item: &Item| {
            bulk.stats.contains_key(&item.summary.queue.incarnation)
                || item.backlog().messages == 0
                || item.may_have_changed(now_ms)
        };
        let (mut items, mut idle): (Vec<_>, Vec<_>) = items.into_iter().partition(is_due);
        let due = items.len() + idle.len().min(MAX_SCRAPE_READS);
        idle.sort_by_key(|item| item.read_at);
        items.append(&mut idle);

        // A backlog that cannot be read has no statistics afterwards.
        let _ = self.finish_refresh(&mut items[..due], bulk, MAX_CONCURRENT_READS).await;
        items.sort_by(|a, b| a.summary.name.as_str().cmp(b.summary.name.as_str()));
        items
    }

    /// Slow reads come last: those that take a census, and then those that failed before, which stop at the next failure.
    async fn refresh_in_batches(&self, items: Vec<Item>) -> Result<(), ConnectorError> {
        let (mut failed, others): (Vec<_>, Vec<_>) = items.into_iter().partition(|item| item.is_unreadable);
        let (mut delayed, mut plain): (Vec<_>, Vec<_>) = others.into_iter().partition(|item| item.summary.has_timetable);
        failed.sort_by_key(|item| item.read_at);

        let mut outcome = Ok(());
        for items in plain.chunks_mut(MAX_CHANGED_READS).chain(delayed.chunks_mut(MAX_CHANGED_READS)) {
            outcome = outcome.and(self.refresh(items).await);
            tokio::task::yield_now().await;
        }
        for items in failed.chunks_mut(MIN_SWEEP_READS) {
            self.refresh(items).await?;
        }
        outcome
    }
}

/// Gives half of the reads to the backlogs that are probably the largest, because they decide a quota. The others take turns.
fn most_urgent(mut items: Vec<&Item>, limit: usize) -> Vec<Item> {
    items.sort_by_key(|item| Reverse(item.backlog_bytes() + item.new_messages * ASSUMED_MESSAGE_BYTES));
    let others = items.split_off(items.len().min(limit / 2));
    items.into_iter().cloned().chain(stalest(others, limit / 2)).collect()
}

fn stalest(mut items: Vec<&Item>, limit: usize) -> impl Iterator<Item = Item> {
    items.sort_by_key(|item| item.read_at);
    items.into_iter().take(limit).cloned()
}
