//! The leases of an ordered queue that must not simply expire. `redis/lua/preempt.lua` has the same rules.
//!
//! Expiry has no record: replay derives it, in every release. So the engine changes these leases first, and records that.

use super::{Effects, Queue, early_acks::early_ack_deadline_ms};
use crate::broker::queue::Lease;

/// What became of the leases that were due, as (sequence, lease) pairs.
#[derive(Debug, Default)]
pub struct Preempted {
    /// Early acks, which now have the [deadline](early_ack_deadline_ms) for the time of the call.
    pub renewed: Vec<(u64, u64)>,
    /// Released in this order, after the renewals.
    pub released: Vec<(u64, u64)>,
    /// How many of those count as expired leases.
    pub expired: u64,
}

impl Queue {
    /// Whether the lease's expiry must use no attempt. A worker that crashes or hangs on an earlier message of the key has
    /// usually not begun this one. The attempts of a message therefore count once it is the first of its key.
    fn is_excused(&self, lease: &Lease) -> bool {
        self.config.max_delivery_attempts.is_some() && self.follows_unacked(lease.key, lease.sequence)
    }

    /// Whether [`preempt_expiry`](Self::preempt_expiry) would change anything.
    pub fn must_preempt_expiry(&self, now_ms: u64) -> bool {
        self.config.ordered && self.leases.due_by(now_ms).any(|lease| lease.is_acked_early() || self.is_excused(lease))
    }

    /// Call before [`advance`](Self::advance) with the same time, but not in a replay.
    pub fn preempt_expiry(&mut self, now_ms: u64, fx: &mut Effects) -> Preempted {
        let mut due: Vec<Lease> = self.leases.due_by(now_ms).copied().collect();
        due.sort_unstable_by_key(|lease| lease.sequence);
        due.retain(|lease| lease.is_acked_early() || self.is_excused(lease));
        let (acked, excused): (Vec<Lease>, Vec<Lease>) = due.into_iter().partition(Lease::is_acked_early);

        let mut preempted = Preempted::default();
        for lease in &acked {
            self.set_deadline(lease.token(), early_ack_deadline_ms(now_ms));
            preempted.renewed.push((lease.sequence, lease.lease));
        }
        // The latest goes first, so that none revokes another: a late ack of each is still valid.
        for lease in excused.iter().rev() {
            self.release(lease.token(), fx);
            preempted.released.push((lease.sequence, lease.lease));
            preempted.expired += u64::from(lease.deadline_at_ms >= self.counts_from_ms);
        }

        self.expired_leases += preempted.expired;
        preempted
    }
}
