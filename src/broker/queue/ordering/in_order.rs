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
    /// Like [`acknowledge`](Self::acknowledge), for tokens that come in the order of their sequences. Returns [`Outcome::Retry`]
    /// for a valid lease that must wait, and ignores a late token whose message must be redelivered.
    pub fn acknowledge_in_order(
        &mut self,
        topic: &TopicLog,
        token: LeaseToken,
        now_ms: u64,
        removed: &mut Removed,
        fx: &mut Effects,
    ) -> Outcome {
        if self.config.ordered && !self.config.exactly_once {
            match self.current(token).map(|slot| self.leases.get(slot)) {
                Some(lease) if lease.deadline_at_ms > now_ms && self.must_wait(lease) => return Outcome::Retry,
                Some(lease) if lease.deadline_at_ms <= now_ms && self.ignores_overdue_ack(lease) => return Outcome::Done,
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

    /// Without a gap, the key's line waits for this lease, so its ack must not wait for the line. A dead letter that could not be
    /// forwarded returns there.
    fn must_wait(&self, lease: &Lease) -> bool {
        self.keys.keys.get(&lease.key).is_some_and(|state| match state.gap {
            Gap::None => self.has_unacked_before(&state.out, lease.sequence),
            Gap::One | Gap::Shared => self.follows_unacked(lease.key, lease.sequence),
        })
    }

    /// The failure of an earlier message does not revoke a lease that is about to expire, so a waiting ack must not renew it.
    fn ignores_overdue_ack(&self, lease: &Lease) -> bool {
        let failures = self.retries.get(&lease.sequence).map_or(0, |retry| retry.counted) + 1;
        !self.is_before_last_attempt(failures) && self.follows_unacked(lease.key, lease.sequence)
    }

    /// Whether an earlier message of the key is unacknowledged.
    fn follows_unacked(&self, key: u64, sequence: u64) -> bool {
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

        // The subscriber has processed the message, so the failures of an earlier one must not make it a dead letter.
        if !is_revoked && self.is_before_last_attempt(retry.counted) {
            return false;
        }

        match self.slot(sequence) {
            // The new delivery of a revoked message may yet be nacked.
            Some(slot) => is_revoked || self.follows_unacked(self.leases.get(slot).key, sequence),
            None => {
                let key = topic.key(sequence);
                let is_overtaken =
                    self.keys.keys.get(&key).and_then(|state| state.last_leased).is_some_and(|last| last < sequence);
                is_overtaken || self.follows_unacked(key, sequence)
            }
        }
    }
}
