//! Acks that keep the order of their key. `redis/lua/in_order.lua` has the same rules.
//!
//! A message is removed only after the earlier ones of its key, so it is still there to follow one that is redelivered. An ack
//! whose lease has ended must also be for a delivery that no earlier message has followed.

use std::collections::VecDeque;

use super::{Effects, Gap, Queue};
use crate::broker::{
    LeaseToken, Outcome,
    queue::{Lease, Removed, topic_log::TopicLog},
};

impl Queue {
    /// Like [`acknowledge`](Self::acknowledge), for tokens that come in the order of their sequences. The ack of a valid lease
    /// may be [early](super::early_acks). A late token is ignored if its message must be redelivered.
    pub fn acknowledge_in_order(
        &mut self,
        topic: &TopicLog,
        token: LeaseToken,
        now_ms: u64,
        removed: &mut Removed,
        fx: &mut Effects,
    ) -> Outcome {
        if self.config.ordered && !self.config.exactly_once {
            match self.current(token).map(|slot| (slot, *self.leases.get(slot))) {
                Some((_, lease)) if lease.is_acked_early() => return Outcome::Done,
                // The failure of an earlier message does not revoke a lease that is about to expire.
                Some((_, lease)) if lease.deadline_at_ms <= now_ms && self.follows_unacked(lease.key, lease.sequence) => {
                    return Outcome::Done;
                }
                Some((slot, lease)) if self.is_early(&lease) => {
                    self.mark_acked_early(slot, now_ms, fx);
                    removed.early.push((lease.sequence, lease.lease));
                    return Outcome::Done;
                }
                None if self.ignores_late_ack(topic, token) => return Outcome::Done,
                _ => {}
            }
        }
        self.acknowledge(topic, token, now_ms, removed, fx)
    }

    /// Whether one more failure after this many would make a message a dead letter.
    pub fn is_before_last_attempt(&self, failures: u32) -> bool {
        self.config.max_delivery_attempts.is_some_and(|max| failures.saturating_add(1) >= max)
    }

    fn is_early(&self, lease: &Lease) -> bool {
        let Some(state) = self.keys.keys.get(&lease.key) else { return false };
        let waits = self.has_unacked_before(&state.out, lease.sequence) || self.waits_behind_gap(lease.key, lease.sequence);

        // An ack of an earlier delivery has been accepted already.
        waits && !self.late_acks.contains(lease.sequence)
    }

    /// Whether a leased message follows one in its key's line. Without a gap, the line waits for the leases, so they must not wait
    /// for the line. A dead letter that could not be forwarded returns there.
    pub(super) fn waits_behind_gap(&self, key: u64, sequence: u64) -> bool {
        self.keys
            .keys
            .get(&key)
            .is_some_and(|state| state.gap != Gap::None && state.first().is_some_and(|first| first < sequence))
    }

    /// Whether an earlier message of the key is unacknowledged.
    pub(super) fn follows_unacked(&self, key: u64, sequence: u64) -> bool {
        let Some(state) = self.keys.keys.get(&key) else { return false };

        [&state.out, &state.line].into_iter().any(|list| self.has_unacked_before(list, sequence))
            || state.overflow.as_ref().is_some_and(|overflow| overflow.start() < sequence)
    }

    fn has_unacked_before(&self, list: &VecDeque<u64>, sequence: u64) -> bool {
        let is_unacked = |earlier: &u64| self.is_unacked(*earlier) && !self.late_acks.contains(*earlier);
        list.iter().take_while(|other| **other < sequence).any(is_unacked)
    }

    fn ignores_late_ack(&self, topic: &TopicLog, token: LeaseToken) -> bool {
        let sequence = token.sequence;
        let Some(retry) = self.retries.get(&sequence).filter(|_| token.lease >= self.barrier) else { return false };
        let is_revoked = token.lease <= retry.taken_back;

        match self.slot(sequence) {
            // The new delivery of a revoked message may yet be nacked.
            Some(slot) => is_revoked || self.follows_unacked(self.leases.get(slot).key, sequence),
            None => {
                let key = topic.key(sequence);
                let last_leased = self.keys.keys.get(&key).and_then(|state| state.last_leased);
                let is_overtaken = last_leased.map_or(is_revoked, |last| last < sequence);
                is_overtaken || self.follows_unacked(key, sequence)
            }
        }
    }
}
