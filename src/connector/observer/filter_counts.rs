//! Counts what the filters of a topic exclude. A publish records only its matches, and the subscriptions' own counters are brought
//! up to date when they are read.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;

use super::activity::{Activity, Attributes};

#[derive(Debug)]
pub(in crate::connector) struct FilterCounts {
    /// For each filter of a route, the subscriptions that have it.
    activities: Vec<Vec<Arc<Activity>>>,
    pending: Mutex<Pending>,
}

/// The publishes since the last flush.
#[derive(Debug, Default)]
struct Pending {
    messages: usize,
    last_ms: u64,
    /// From the last publish that any filter excluded entirely.
    sample: Option<Attributes>,
    by_filter: HashMap<usize, Matched>,
    forgotten_keys: u64,
    forgot_keys_ms: u64,
}

#[derive(Debug, Default)]
struct Matched {
    messages: usize,
    /// The messages of all publishes up to the last with a match.
    out_of: usize,
    last_ms: u64,
}

impl FilterCounts {
    pub(super) fn new(activities: Vec<Vec<Arc<Activity>>>) -> Self {
        Self { activities, pending: Mutex::default() }
    }

    /// Records a publish of `total` messages. `matches` has each filter that any of them passed, and how many did.
    pub fn record(
        &self,
        matches: impl ExactSizeIterator<Item = (usize, usize)>,
        total: usize,
        now_ms: u64,
        sample: impl FnOnce() -> Attributes,
    ) {
        let sample = (matches.len() < self.activities.len()).then(sample);

        let pending = &mut *self.pending.lock();
        pending.messages += total;
        pending.last_ms = now_ms;
        if sample.is_some() {
            pending.sample = sample;
        }
        for (filter, count) in matches {
            let matched = pending.by_filter.entry(filter).or_default();
            *matched = Matched { messages: matched.messages + count, out_of: pending.messages, last_ms: now_ms };
        }
    }

    /// [`Activity::forgot_keys`] for all the subscriptions.
    pub fn forgot_keys(&self, count: u64, now_ms: u64) {
        let mut pending = self.pending.lock();
        pending.forgotten_keys += count;
        pending.forgot_keys_ms = now_ms;
    }

    pub(super) fn flush(&self) {
        // The lock is kept, so that a concurrent reader does not see the counters half updated.
        let mut guard = self.pending.lock();
        let mut pending = std::mem::take(&mut *guard);
        if pending.forgotten_keys > 0 {
            self.activities
                .iter()
                .flatten()
                .for_each(|activity| activity.forgot_keys(pending.forgotten_keys, pending.forgot_keys_ms));
        }
        if pending.messages == 0 {
            return;
        }

        let sample = || pending.sample.clone().unwrap_or_default();
        for (filter, activities) in self.activities.iter().enumerate() {
            let matched = pending.by_filter.remove(&filter).unwrap_or_default();
            let since_match = pending.messages - matched.out_of;
            for activity in activities {
                if matched.messages > 0 {
                    activity.filtered(matched.out_of - matched.messages, matched.out_of, matched.last_ms, sample);
                }
                if since_match > 0 {
                    activity.filtered(since_match, since_match, pending.last_ms, sample);
                }
            }
        }
    }
}

impl Drop for FilterCounts {
    fn drop(&mut self) {
        self.flush();
    }
}
