//! What a queue does when time passes: expired leases, ended backoffs, retention.

use super::{Effects, Lease, MAX_SETTLED, Place, Queue, SETTLED_MS, topic_log::TopicLog};
use crate::broker::Backoff;

impl Queue {
    /// Carries out what is due: expired leases, ended backoffs, retention. Returns the block that must be loaded to continue.
    pub fn advance(&mut self, topic: &TopicLog, now_ms: u64, fx: &mut Effects) -> Option<u64> {
        while let Some(due) = self.leases.due(now_ms) {
            for lease in due {
                self.expire(lease, fx);
            }
        }
        self.end_backoffs(now_ms, fx);
        fx.available |= self.schedule.advance(now_ms);
        fx.available |= self.keys.sleeping.advance(now_ms);
        let missing = self.expire_messages(topic, now_ms, fx);
        if missing.is_some() {
            return missing;
        }
        while let Some((at, sequence)) = self.settled_order.front().copied() {
            if at + SETTLED_MS > now_ms && self.settled_order.len() <= MAX_SETTLED {
                break;
            }
            self.settled_order.pop_front();
            self.settled.remove(&sequence);
        }
        if self.dead_due_ms.is_some_and(|at| at <= now_ms) {
            self.dead_due_ms = None;
            fx.dead |= !self.dead.is_empty();
        }
        None
    }

    /// Ends the backoffs that last until `now_ms` at most.
    pub(super) fn end_backoffs(&mut self, now_ms: u64, fx: &mut Effects) {
        while let Some((at, sequence)) = self.delayed.first().copied().filter(|(at, _)| *at <= now_ms) {
            self.delayed.remove(&(at, sequence));
            self.make_ready(sequence, false);
            fx.available = true;
        }
        fx.available |= self.packed.end_backoffs(now_ms);
        self.advance_keys(now_ms, fx);
    }

    /// The clock was set back: what was to happen in so many milliseconds still does.
    pub fn set_back(&mut self, by_ms: u64) {
        let earlier = |at_ms: &mut u64| *at_ms = at_ms.saturating_sub(by_ms);
        self.leases.set_back(by_ms);
        self.keys.set_back(by_ms);
        self.packed.set_back(by_ms);
        for retry in self.retries.values_mut() {
            if let Place::Delayed(at_ms) = &mut retry.place {
                earlier(at_ms);
            }
        }
        let delayed = std::mem::take(&mut self.delayed);
        self.delayed = delayed.into_iter().map(|(at, sequence)| (at.saturating_sub(by_ms), sequence)).collect();
        self.dead.values_mut().for_each(|dead| earlier(&mut dead.held_until_ms));
        self.dead_due_ms.iter_mut().for_each(earlier);
        self.settled_order.iter_mut().for_each(|(at, _)| earlier(at));
        [&mut self.active_ms, &mut self.use_logged_ms, &mut self.counts_from_ms].into_iter().for_each(earlier);
    }

    /// When [`advance`](Self::advance) has something to do next, or a [removal is due](Self::due_removals).
    pub fn next_due_ms(&self) -> Option<u64> {
        if self.late_acks.has_due() || !self.keys.with_removable_acks.is_empty() {
            return Some(0);
        }

        let retention = self.next_expiry_ms();
        let delayed = self.delayed.first().map(|(at, _)| *at).into_iter().chain(self.packed.next_due_ms()).min();
        let waits = [delayed, self.keys.next_due_ms(), self.schedule.next_wake_ms()];
        [self.leases.next_due_ms(), retention, self.dead_due_ms].into_iter().chain(waits).flatten().min()
    }

    pub(super) fn expire(&mut self, lease: Lease, fx: &mut Effects) {
        // An earlier expiry of the same span may have taken this lease back already.
        if self.slot(lease.sequence).is_some_and(|slot| *self.leases.get(slot) == lease) {
            self.expired_leases += u64::from(lease.deadline_at_ms >= self.counts_from_ms);
            self.take_lease(lease.sequence, fx);
            self.fail(lease, lease.deadline_at_ms, Backoff::Policy, fx);
            self.shrink_window(&lease, true);
            self.pack(lease.sequence, false);
        }
    }
}
