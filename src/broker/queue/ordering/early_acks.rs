//! Acks that arrive before those of the earlier messages of their key. `redis/lua/early_acks.lua` has the same rules.
//!
//! Such a message must return if an earlier one fails, so it cannot be removed yet. Its lease passes to the session [`EARLY_ACKS`]
//! instead. There it counts against its key's window and against no other limit, and no token can extend, nack or release it. The
//! failure of an earlier message revokes it like any other lease. Once no earlier message is left, the message is removed.
//!
//! The log and the journal record this as an ordinary lease, with the same number. A release without early acks lets that lease
//! expire, and redelivers the message.

use super::{Effects, Queue};
use crate::broker::{
    LeaseToken,
    queue::{Lease, topic_log::TopicLog},
};

/// No consumer has this ID. It has the form of a node's session, so its leases get no grace after an outage.
pub const EARLY_ACKS: u64 = 0x7fff_ffff_a5c0_0000;

/// The leases of early acks end at multiples of this, so that a queue renews all of them in at most one write per period.
const PERIOD_MS: u64 = 60_000;

/// The deadline of a lease that passes to [`EARLY_ACKS`], or is renewed there.
pub fn early_ack_deadline_ms(now_ms: u64) -> u64 {
    (now_ms / PERIOD_MS + 2) * PERIOD_MS
}

impl Lease {
    pub(in crate::broker::queue) fn is_acked_early(&self) -> bool {
        self.session == EARLY_ACKS
    }
}

impl Queue {
    /// The slot of a token's lease, unless that has ended or is acknowledged.
    pub(in crate::broker::queue) fn outstanding(&self, token: LeaseToken) -> Option<u32> {
        self.current(token).filter(|slot| !self.leases.get(*slot).is_acked_early())
    }

    /// Passes the lease of a message to [`EARLY_ACKS`].
    pub(in crate::broker::queue) fn mark_acked_early(&mut self, slot: u32, now_ms: u64, fx: &mut Effects) {
        let lease = self.leases.remove(slot);
        let deadline_at_ms = early_ack_deadline_ms(now_ms);
        self.leases.insert(Lease { session: EARLY_ACKS, leased_at_ms: now_ms, deadline_at_ms, ..lease });

        fx.credit(lease.session, u64::from(lease.length));
        fx.available |= std::mem::take(&mut self.capped);
        self.note_first_ack(lease.key);
    }

    /// Repeats the record of some early acks.
    pub fn replay_early_acks(&mut self, sequences: impl Iterator<Item = u64>, now_ms: u64, fx: &mut Effects) {
        for sequence in sequences {
            if let Some(slot) = self.slot(sequence) {
                self.mark_acked_early(slot, now_ms, fx);
            }
        }
    }

    /// The early acks of a key that no longer wait for any message.
    fn removable_acks(&self, key: u64) -> impl Iterator<Item = u64> + '_ {
        let out = self.keys.keys.get(&key).into_iter().flat_map(|state| &state.out);
        let leases = out.filter_map(|sequence| Some(self.leases.get(self.slot(*sequence)?)));

        // A message whose removal is postponed counts as acknowledged.
        let acked = leases.take_while(|lease| lease.is_acked_early() || self.late_acks.contains(lease.sequence));
        let is_free = move |lease: &&Lease| !self.waits_behind_gap(key, lease.sequence);
        acked.filter(|lease| lease.is_acked_early()).take_while(is_free).map(|lease| lease.sequence)
    }

    /// Call whenever the first outstanding message of a key may have changed.
    pub(in crate::broker::queue) fn note_first_ack(&mut self, key: u64) {
        if self.leases.acked_early() > 0 && self.removable_acks(key).next().is_some() {
            self.keys.with_removable_acks.insert(key);
        } else if !self.keys.with_removable_acks.is_empty() {
            self.keys.with_removable_acks.remove(&key);
        }
    }

    /// The early acks of all keys that no longer wait for any message.
    pub(in crate::broker::queue) fn due_early_acks(&self) -> Vec<u64> {
        self.keys.with_removable_acks.iter().flat_map(|key| self.removable_acks(*key)).collect()
    }

    /// Removes those messages, and adds them to `removed`. Their blocks need not be loaded.
    pub(in crate::broker::queue) fn remove_early_acks(&mut self, topic: &TopicLog, removed: &mut Vec<u64>, fx: &mut Effects) {
        if !self.keys.with_removable_acks.is_empty() {
            let due = self.due_early_acks();
            self.remove_all(topic, due.iter().copied(), fx);
            removed.extend(due);
        }
    }

    /// The messages that are acknowledged and wait for earlier ones.
    pub fn acked_early(&self) -> u64 {
        self.leases.acked_early() as u64
    }
}
