//! Picking messages for a session.

use std::collections::BTreeSet;

use super::{Budget, Effects, Lease, Picked, Place, Queue, bits::block_of, ordering::NOBODY, topic_log::TopicLog};
use crate::broker::LeaseToken;

/// A call that has parked this many messages stalls, so that it does not hold the queue for long.
const PARKED_PER_CALL: usize = 10_000;

impl Queue {
    /// Picks messages for a session and leases them. The answer is empty when there is nothing for this session, or
    /// when the call [stalled](Effects::stalled) and must be prepared and made again.
    pub fn lease(&mut self, topic: &TopicLog, budget: Budget, now_ms: u64, fx: &mut Effects) -> Vec<Picked> {
        if self.detached {
            return Vec::new();
        }
        let room = budget.max_inflight.saturating_sub(self.leases.outstanding() as u64);
        self.capped = room < budget.max_messages as u64;
        let mut pick = Pick {
            lease: self.next_lease_from(budget.min_lease),
            budget,
            now_ms,
            left: (budget.max_messages as u64).min(room) as usize,
            bytes: 0,
            picked: Vec::new(),
            parked: 0,
            served_keys: BTreeSet::new(),
            stalled: false,
            deferred: false,
        };
        if let Some(fair) = budget.fair_share {
            // Free keys and fresh messages get half each; an odd message goes to them in turn.
            self.lease_keys(NOBODY, (pick.left + (pick.lease % 2) as usize) / 2, topic, &mut pick, fx);
            self.lease_unparked(topic, &mut pick, fx);
            self.lease_keys(NOBODY, usize::MAX, topic, &mut pick, fx);
            self.lease_keys(budget.session, fair.unreserved, topic, &mut pick, fx);
        } else {
            self.lease_keys(budget.session, usize::MAX, topic, &mut pick, fx);
            self.lease_keys(NOBODY, usize::MAX, topic, &mut pick, fx);
            self.lease_unparked(topic, &mut pick, fx);
        }
        if !pick.picked.is_empty() {
            self.next_lease = pick.lease + 1;
        }
        // The blocks behind deferred messages are not prepared, so calling again at once would not help.
        fx.stalled = (pick.stalled && !pick.deferred) || (pick.wants() && self.keys.needs_rousing());
        pick.picked
    }

    /// Leases messages that are not in a key's line.
    fn lease_unparked(&mut self, topic: &TopicLog, pick: &mut Pick, fx: &mut Effects) {
        // Redelivered and fresh messages take turns, so that a message that fails again and again doesn't starve the rest.
        let fresh_waits = self.has_fresh(topic);
        let share = match (fresh_waits, self.redelivered_last) {
            (false, _) => pick.left,
            (true, false) => pick.left.div_ceil(2),
            (true, true) => pick.left / 2,
        };
        let ready_waits = !self.ready.is_empty() || self.packed.ready() > 0 || !self.schedule.woken().is_empty();
        self.redelivered_last = fresh_waits && !self.redelivered_last && ready_waits && share > 0;
        self.lease_ready(topic, pick, share);
        self.lease_fresh(topic, pick, fx);
        let rest = pick.left;
        self.lease_ready(topic, pick, rest);
    }

    /// An upper bound on the messages that the cursor has not reached; 0 only if there are none.
    pub fn fresh(&self, topic: &TopicLog) -> u64 {
        self.next_fresh(topic).map_or(0, |first| topic.visible_end - first)
    }

    pub(super) fn has_fresh(&self, topic: &TopicLog) -> bool {
        self.next_fresh(topic).is_some()
    }

    /// The first fresh message that is visible.
    pub(super) fn next_fresh(&self, topic: &TopicLog) -> Option<u64> {
        self.unacked.next(self.cursor).filter(|sequence| *sequence < topic.visible_end)
    }

    /// Moves the cursor past a fresh message.
    fn pass(&mut self, sequence: u64) {
        self.cursor = sequence + 1;
        self.passed += 1;
    }

    /// Sets aside the fresh messages before `end`. Returns the block that must be loaded to continue.
    pub(super) fn pass_to(&mut self, end: u64, topic: &TopicLog) -> Option<u64> {
        while let Some(sequence) = self.next_fresh(topic).filter(|sequence| *sequence < end) {
            if topic.is_unloaded(block_of(sequence)) {
                return Some(block_of(sequence));
            }
            self.pass(sequence);
            self.set_aside(sequence, topic);
        }
        None
    }

    pub(super) fn lease_ready(&mut self, topic: &TopicLog, pick: &mut Pick, mut share: usize) {
        let mut from = i64::MIN;
        while share > 0 && pick.wants() {
            let Some((&order, &sequence)) = self.ready.range(from..).next() else {
                let before = pick.picked.len();
                self.lease_packed(topic, pick, share);
                return self.lease_woken(topic, pick, share - (pick.picked.len() - before));
            };
            from = order + 1;
            if self.is_deferred(sequence, pick) {
                continue;
            }
            if !pick.can_read(sequence, topic) {
                return;
            }
            self.ready.remove(&order);
            self.give(sequence, 0, topic, pick);
            share -= 1;
        }
    }

    /// Whether the session leaves this redelivery to others for now. The first question starts its cooldown.
    pub(super) fn is_deferred(&self, sequence: u64, pick: &mut Pick) -> bool {
        let deferred = self.retry(sequence).is_some_and(|retry| pick.budget.cooldown.defers(retry.failures + 1, sequence));
        pick.deferred |= deferred;
        deferred
    }

    pub(super) fn lease_fresh(&mut self, topic: &TopicLog, pick: &mut Pick, fx: &mut Effects) {
        while pick.wants() {
            let Some(sequence) = self.next_fresh(topic) else {
                // Everything visible was looked at: go on behind it.
                self.cursor = self.cursor.max(topic.visible_end);
                return;
            };
            if self.is_memory_limited() {
                self.capped = true;
                return;
            }
            if !pick.can_read(sequence, topic) {
                return;
            }
            if pick.parked >= PARKED_PER_CALL {
                pick.stalled = true;
                return;
            }
            let key = self.key_of(sequence, topic);
            self.pass(sequence);
            if key == 0 {
                self.give(sequence, 0, topic, pick);
            } else {
                self.give_or_park(sequence, key, topic, pick, fx);
            }
        }
    }

    /// Leases one message to the session of `pick`.
    pub(super) fn give(&mut self, sequence: u64, key: u64, topic: &TopicLog, pick: &mut Pick) {
        let Some(entry) = topic.entry(sequence).copied() else { return };
        let retry = self.retries.get_mut(&sequence).map(|r| {
            r.place = Place::Leased;
            (r.failures, r.counted)
        });
        let (failures, counted) = retry.unwrap_or((0, 0));
        let lease = Lease {
            sequence,
            lease: pick.lease,
            session: pick.budget.session,
            key,
            deadline_at_ms: pick.now_ms + pick.budget.deadline_ms,
            leased_at_ms: pick.now_ms,
            length: entry.location.length,
            attempt: failures + 1,
        };
        self.leases.insert(lease);
        pick.left -= 1;
        pick.bytes += u64::from(entry.location.length);
        let delivery_attempt = if self.config.max_delivery_attempts.is_some() { counted + 1 } else { 0 };
        let token = LeaseToken { transaction: entry.published_ms, sequence, lease: pick.lease, attempt: failures + 1 };
        pick.picked.push(Picked { token, delivery_attempt, location: entry.location });
    }

    /// Leases exactly these messages, wherever they are now: recovery repeats what the log says.
    pub fn lease_again(
        &mut self,
        topic: &TopicLog,
        sequences: &[u64],
        lease: u64,
        session: u64,
        deadline_at_ms: u64,
        now_ms: u64,
    ) {
        self.next_lease = self.next_lease.max(lease + 1);
        let mut fx = Effects::default();
        for &sequence in sequences {
            if !self.is_unacked(sequence) {
                continue;
            }
            if self.cursor <= sequence {
                let missing = self.pass_to(sequence, topic);
                debug_assert_eq!(missing, None, "the replay was not prepared");
                self.pass(sequence);
            }
            self.withdraw(sequence, topic, &mut fx);
            let key = self.key_of(sequence, topic);
            self.keys.start(key, session, sequence);
            let length = topic.entry(sequence).map_or(0, |e| e.location.length);
            let attempt = match self.retries.get_mut(&sequence) {
                Some(retry) => {
                    retry.place = Place::Leased;
                    retry.failures + 1
                }
                None => 1,
            };
            self.leases.insert(Lease { sequence, lease, session, key, deadline_at_ms, leased_at_ms: now_ms, length, attempt });
            if key != 0 {
                self.key_changed(key, &mut fx);
            }
        }
    }
}

/// A lease call under way.
pub(super) struct Pick<'a> {
    pub(super) lease: u64,
    pub(super) budget: Budget<'a>,
    pub(super) now_ms: u64,
    pub(super) left: usize,
    pub(super) bytes: u64,
    pub(super) picked: Vec<Picked>,
    pub(super) parked: usize,
    /// The keys that have had their [`Budget::max_per_line`].
    pub(super) served_keys: BTreeSet<u64>,
    pub(super) stalled: bool,
    deferred: bool,
}

impl Pick<'_> {
    /// Whether a message's block is loaded. If not, the call has stalled.
    pub(super) fn can_read(&mut self, sequence: u64, topic: &TopicLog) -> bool {
        let unloaded = topic.is_unloaded(block_of(sequence));
        self.stalled |= unloaded;
        !unloaded
    }

    pub(super) fn per_key(&self) -> usize {
        self.budget.run_length.or(self.budget.fair_share.map(|fair| fair.per_key)).unwrap_or(usize::MAX)
    }

    pub(super) fn wants(&self) -> bool {
        self.left > 0 && (self.picked.is_empty() || self.bytes < self.budget.max_bytes)
    }
}
