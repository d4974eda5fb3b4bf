//! Delayed delivery. The attribute is the only record of a message's time: a consumer reads it when it has leased the message, and
//! defers the message if the time has not come. An engine may therefore offer a deferred message early, or forget it.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use super::{
    batch::{LeaseBatch, Verdict},
    subscription_state::SubscriptionState,
};
use crate::{
    connector::{ConnectorError, SubscriptionEntry, resources::Resources},
    model::meter::add,
    rules::delay::{Deviation, KeyWait},
};

/// Times are rounded up to this, so that messages share their wake-ups.
const RESOLUTION_MS: u64 = 200;

/// The messages of one ordering key in a batch.
#[derive(Default)]
struct Run {
    due: usize,
    /// From the first that is not due.
    waiting: usize,
}

/// How many messages a lease takes from those that wait for one ordering key. When the first of them falls due, most of the others
/// would usually be read only to be released. The limit therefore follows the number that turn out to be due; 0 is no limit.
#[derive(Default)]
pub(super) struct LineLimit(AtomicUsize);

impl LineLimit {
    pub fn get(&self) -> Option<usize> {
        Some(self.0.load(Relaxed)).filter(|limit| *limit > 0)
    }

    fn adapt(&self, runs: &HashMap<u64, Run>) {
        let due: usize = runs.values().map(|run| run.due).sum();
        let wasted: usize = runs.values().map(|run| run.waiting.saturating_sub(1)).sum();
        if wasted > due / 2 {
            // One more than is due tells when the key continues.
            self.0.store((due / runs.len()).max(1) + 1, Relaxed);
        } else if let Some(limit) = self.get().filter(|limit| runs.values().any(|run| run.due >= *limit)) {
            self.0.store(limit * 2, Relaxed);
        }
    }
}

impl SubscriptionState {
    /// Defers the messages that were not due when they were leased for `lease_ms`, releases the later ones of their ordering keys,
    /// and drops those that have expired or are not for the subscription. Returns how many left the batch.
    /// `delivers` tells that the others go to a recipient.
    pub(super) async fn defer_early(
        &self,
        resources: &Resources,
        entry: &SubscriptionEntry,
        batch: &mut LeaseBatch,
        lease_ms: u64,
        delivers: bool,
    ) -> Result<usize, ConnectorError> {
        let Some(timetable) = &entry.timetable else { return Ok(0) };
        // This is a reading of the broker's own clock.
        let now_ms = batch.deadline_at_ms().unwrap_or_default().saturating_sub(lease_ms);
        let mut runs: HashMap<u64, Run> = HashMap::new();
        let mut waits = Vec::new();
        let mut verdicts = Vec::with_capacity(batch.messages.len());
        for leased in &batch.messages {
            let timing = timetable.timing_of_stored(&leased.message, now_ms);
            let mut alone = Run::default();
            let run = timing.key.map_or(&mut alone, |key| runs.entry(key).or_default());

            if !entry.accepts_stored(&leased.message) || timetable.has_expired(&timing, now_ms) {
                verdicts.push(Verdict::Ack);
            } else if run.waiting == 0 && timing.wait_until_ms <= now_ms {
                waits.extend(KeyWait::of(&timing, now_ms).filter(|wait| !timetable.history.key_waits.covers(wait)));
                if let Some(deviation) = timing.deviation.filter(|_| delivers && leased.token.attempt <= 1) {
                    self.report(&deviation, now_ms);
                }
                run.due += 1;
                verdicts.push(Verdict::Keep);
            } else {
                if timing.deviation == Some(Deviation::TooLate) {
                    self.activity.time_beyond_retention(false, now_ms);
                }
                verdicts.push(match run.waiting {
                    // Releasing the earlier message of its key would undo a deferral, and reading ahead would never end.
                    _ if run.due > 0 && !delivers => Verdict::Keep,
                    0 => Verdict::Defer { until_ms: timing.wait_until_ms.next_multiple_of(RESOLUTION_MS) },
                    _ => Verdict::Release,
                });
                run.waiting += 1;
            }
        }
        self.line_limit.adapt(&runs);

        // Once a message is acknowledged, nothing else shows how long it has held back the later ones of its key.
        if delivers && !waits.is_empty() {
            Box::pin(resources.delays.record_waits(&entry.subscription.name, &waits, now_ms)).await?;
        }

        let count = verdicts.iter().filter(|verdict| **verdict != Verdict::Keep).count();
        if count > 0 {
            let mut decided = batch.decide(verdicts);
            decided.verdicts.record_version = entry.lease_version();
            decided.write().await;
        }
        if count > 0 || !batch.is_empty() {
            Box::pin(resources.retention.align_once(entry)).await;
        }
        Ok(count)
    }

    fn report(&self, deviation: &Deviation, now_ms: u64) {
        match deviation {
            Deviation::Unreadable(value) => {
                add(&self.meter.unreadable_times, 1);
                self.activity.unreadable_time(value, now_ms);
            }
            Deviation::TooLate => {
                add(&self.meter.times_beyond_retention, 1);
                self.activity.time_beyond_retention(true, now_ms);
            }
        }
    }
}
