//! Leased messages that go back to wait for their time. One without an ordering key joins the [`Schedule`]; one with a key blocks
//! that key, as a backoff does.

use serde::{Deserialize, Serialize};

use super::{Effects, Pick, Place, Queue, Schedule, bits::BLOCK, topic_log::TopicLog};
use crate::broker::{Cutoff, Deferral, LeaseToken, Listing, QueueStats, Reach, ScheduleStats, engine::cutoff::Extent};

/// A [`Deferral`] in a log or journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deferred {
    pub sequence: u64,
    pub lease: u64,
    pub until_ms: u64,
}

/// What deferral adds to a [`StoredQueue`](super::StoredQueue). The encoding is positional.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StoredDeferred {
    schedule: Schedule,
    keys: Vec<u64>,
}

impl From<&Deferral> for Deferred {
    fn from(deferral: &Deferral) -> Self {
        Self { sequence: deferral.token.sequence, lease: deferral.token.lease, until_ms: deferral.until_ms }
    }
}

impl Queue {
    /// The ordering key of a message that is still under this lease; 0 if it has none.
    pub fn leased_key(&self, Deferred { sequence, lease, .. }: Deferred) -> Option<u64> {
        let slot = self.current(LeaseToken { transaction: 0, sequence, lease, attempt: 0 })?;
        Some(self.leases.get(slot).key)
    }

    /// Does nothing if the lease is over. The message has never reached a consumer, so any failed deliveries were leases that
    /// expired before they could be deferred, and are forgotten.
    pub fn defer(&mut self, deferred: Deferred, fx: &mut Effects) {
        let Some(lease) = self.leased_key(deferred).and_then(|_| self.take_lease(deferred.sequence, fx)) else { return };
        if lease.key == 0 {
            self.schedule.insert(lease.sequence, deferred.until_ms);
        } else {
            self.bring_back(lease, 0, 0, fx);
            self.keys.defer(lease.key, lease.sequence, deferred.until_ms);
        }
        self.retries.remove(&lease.sequence);
        self.put_to_sleep(lease.key);
    }

    /// Makes every deferred message available.
    pub fn wake_deferred(&mut self, fx: &mut Effects) {
        fx.available |= self.schedule.advance(u64::MAX);
        fx.available |= self.keys.sleeping.advance(u64::MAX);
        for key in self.keys.deferred.clone() {
            self.keys.unblock(key);
            self.key_changed(key, fx);
        }
    }

    /// Leases up to `share` messages that the schedule has woken.
    pub(super) fn lease_woken(&mut self, topic: &TopicLog, pick: &mut Pick, share: usize) {
        for _ in 0..share {
            let Some(sequence) = self.schedule.woken().next(0).filter(|next| pick.wants() && pick.can_read(*next, topic)) else {
                return;
            };
            self.schedule.remove(sequence);
            self.give(sequence, 0, topic, pick);
        }
    }

    pub fn is_key_deferred(&self, key: u64) -> bool {
        self.keys.deferred.contains(&key) || self.keys.sleeping.until_ms(key).is_some_and(|until_ms| until_ms > 0)
    }

    /// Whether a key waits for the time of this message or of an earlier one.
    pub fn waits_at(&self, key: u64, sequence: u64) -> bool {
        self.keys.deferred_at(key).is_some_and(|first| first <= sequence)
    }

    /// The keys and sequences of such messages, as far as they are in their keys' lines.
    pub fn deferred_lines(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.keys.deferred_lines()
    }

    /// Whether a key is in the compact form of deferred keys.
    pub fn is_key_sleeping(&self, key: u64) -> bool {
        self.keys.sleeping.until_ms(key).is_some()
    }

    /// The messages of such keys.
    pub fn sleeping_messages(&self) -> u64 {
        self.keys.sleeping.message_count()
    }

    /// Their estimated heap bytes, which [`memory_bytes`](Self::memory_bytes) leaves out.
    pub fn sleeping_bytes(&self) -> u64 {
        self.keys.sleeping.memory_bytes()
    }

    /// Stops the cursor while they exceed a limit.
    pub fn limit_sleeping(&mut self, bytes: u64) {
        self.sleeping_limit = bytes;
    }

    /// Completes the queue's statistics.
    pub(crate) fn schedule_stats(&self, stats: QueueStats, listing: Listing) -> ScheduleStats {
        let retention_ms = Some(self.config.retention_ms);
        let found = ScheduleStats {
            stats,
            retention_ms,
            retains_acked: self.config.retain_acked,
            seek_barrier: Some(self.barrier).filter(|barrier| *barrier < self.next_lease),
            is_throttled: self.is_memory_limited(),
            ..ScheduleStats::default()
        };
        if listing == Listing::Nothing {
            return ScheduleStats { unlisted: self.schedule.waiting() + self.keys.deferred_messages(), ..found };
        }

        let mut listed = self.unacked.clone();
        listed.remove_range(0..self.cursor);
        listed.insert_all(self.schedule.woken());
        self.packed.add_to(&mut listed);

        let leased = self.leases.iter().map(|lease| lease.sequence);
        let retries = self.retries.iter().filter(|(_, retry)| retry.place != Place::Line).map(|(sequence, _)| *sequence);
        let in_line = self.keys.undeferred_messages().filter(|sequence| self.is_unacked(*sequence));
        leased.chain(retries).chain(in_line).for_each(|sequence| listed.insert(sequence));

        let unlisted = self.unacked.len().saturating_sub(listed.len());
        ScheduleStats { listed, cut_keys: self.keys.undeferred_overflows(), cursor: self.cursor, unlisted, ..found }
    }

    /// The candidates include the messages from after the cutoff. No block needs to be loaded.
    pub(in crate::broker) fn extent(&self, cutoff: &Cutoff, topic: &TopicLog) -> Extent {
        let mut extent = Extent::new(cutoff.reach, self.needed().clone(), self.unacked().clone(), &self.schedule.waiting_set());
        extent.candidates.remove_range(0..topic.first_at(cutoff.reach.start_ms()));

        if let Reach::Replay { logged_before_ms } = cutoff.reach {
            // `first_at` can be up to a block early.
            extent.add_logged(topic.retained(), topic.first_at(logged_before_ms) + BLOCK..topic.first_at(cutoff.time_ms));
        }
        extent
    }

    /// Estimated heap bytes of the schedule.
    pub fn schedule_memory_bytes(&self) -> u64 {
        self.schedule.memory_bytes()
    }

    /// `None` if nothing is deferred.
    pub fn store_deferred(&self) -> Option<StoredDeferred> {
        let stored = || StoredDeferred { schedule: self.schedule.clone(), keys: self.keys.store_deferred() };
        (!self.schedule.is_empty() || self.keys.deferred.len() + self.keys.sleeping.key_count() > 0).then(stored)
    }

    pub(super) fn load_deferred(&mut self, stored: StoredDeferred) {
        self.schedule = stored.schedule;
        self.keys.load_deferred(stored.keys);
    }
}
