//! What becomes of leased messages: acknowledged, extended, failed, given back.

use super::{
    Dead, Effects, Lease, Leases, Packed, Place, Queue, Removed, Retry, Schedule,
    bits::block_of,
    late_acks::{LateAcks, POSTPONED},
    seq_map::SeqMap,
    topic_log::TopicLog,
};
use crate::broker::{AckOrder, Backoff, DeadlineChange, LeaseToken, Outcome, engine::unread::mark_read};

impl Queue {
    /// Removes one message permanently and adds it to `removed`. `now_ms` is only remembered.
    pub fn acknowledge(
        &mut self,
        topic: &TopicLog,
        token: LeaseToken,
        now_ms: u64,
        removed: &mut Removed,
        fx: &mut Effects,
    ) -> Outcome {
        let strict = self.config.exactly_once;
        if token.lease < self.barrier || self.detached {
            return self.stale();
        }
        let sequence = token.sequence;
        if !self.is_unacked(sequence) {
            return if strict && !self.settled_by(token) { Outcome::Invalid } else { Outcome::Done };
        }
        if strict && self.current(token).is_none() {
            return Outcome::Invalid;
        }
        if self.config.ordered && self.is_superseded(token) {
            self.postpone_removal(sequence);
            removed.settled.push((sequence, POSTPONED));
            return Outcome::Done;
        }
        if strict && self.retries.contains_key(&sequence) {
            self.remember_settled(sequence, token.lease, now_ms);
            removed.settled.push((sequence, token.lease));
        }
        self.remove(sequence, topic, fx);
        removed.sequences.push(sequence);
        self.remove_early_acks(topic, &mut removed.sequences, fx);
        Outcome::Done
    }

    /// Applies a removal that was decided earlier.
    pub fn apply_removal(&mut self, topic: &TopicLog, removed: &Removed, now_ms: u64, fx: &mut Effects) {
        self.remove_all(topic, removed.sequences.iter().copied(), fx);
        for &(sequence, lease) in &removed.settled {
            self.remember_settled(sequence, lease, now_ms);
        }
    }

    /// Whether an acknowledged message was acknowledged by this very delivery. A message that was delivered once, counted or
    /// not, needs no record: its only token is the one that settled it.
    fn settled_by(&self, token: LeaseToken) -> bool {
        match self.settled.get(&token.sequence) {
            Some(lease) => *lease == token.lease,
            None => token.attempt == 1,
        }
    }

    /// Removes messages without asking for a token.
    pub fn remove_all(&mut self, topic: &TopicLog, sequences: impl IntoIterator<Item = u64>, fx: &mut Effects) {
        for sequence in sequences {
            if self.is_unacked(sequence) {
                self.remove(sequence, topic, fx);
            }
        }
    }

    /// Removes messages as if the queue had never got them, so that the next seek brings them no more than this one.
    pub fn leave_out(&mut self, topic: &TopicLog, sequences: Vec<u64>, fx: &mut Effects) {
        self.remove_all(topic, sequences.iter().copied(), fx);
        for sequence in sequences {
            self.retained.remove(sequence);
        }
    }

    pub(super) fn remember_settled(&mut self, sequence: u64, lease: u64, now_ms: u64) {
        if lease == POSTPONED {
            return self.postpone_removal(sequence);
        }
        self.settled.insert(sequence, lease);
        self.settled_order.push_back((now_ms, sequence));
    }

    /// Applies the changes at the indexes in `order`; the others are stale. `record` gets each extension with its new deadline,
    /// and each nack with `None`.
    ///
    /// A nack revokes the later leases of its key without counting them. So with [`AckOrder::ByKey`] the earliest message goes
    /// first, and otherwise the latest.
    pub fn modify(
        &mut self,
        changes: &[DeadlineChange],
        mut order: Vec<usize>,
        now_ms: u64,
        fx: &mut Effects,
        mut record: impl FnMut(&DeadlineChange, Option<u64>),
    ) -> Vec<Outcome> {
        let counts_every_nack = self.config.exactly_once || changes.iter().all(|change| change.order == AckOrder::Any);
        if self.config.ordered && changes.iter().any(|change| change.deadline_ms == 0) {
            let sequence = |index: &usize| changes[*index].token.sequence;
            order.sort_by_key(|index| if counts_every_nack { u64::MAX - sequence(index) } else { sequence(index) });
        }

        let mut outcomes = vec![self.stale(); changes.len()];
        for index in order {
            let change = &changes[index];
            if change.deadline_ms == 0 {
                let is_late = self.current(change.token).is_none();
                if self.outstanding(change.token).is_none() && !(is_late && counts_every_nack) {
                    continue;
                }
                // Recorded whatever its outcome, because even a late nack can count as a failed delivery.
                record(change, None);
                if self.nack(change.token, change.backoff, now_ms, fx) {
                    outcomes[index] = Outcome::Done;
                }
            } else if let Some(deadline_at_ms) = self.extend(change, now_ms) {
                record(change, Some(deadline_at_ms));
                outcomes[index] = Outcome::Done;
            }
        }
        outcomes
    }

    /// Applies a client's extension. Returns the new deadline, or `None` if the lease has ended.
    fn extend(&mut self, change: &DeadlineChange, now_ms: u64) -> Option<u64> {
        let slot = self.outstanding(change.token)?;
        let leased_at_ms = self.leases.get(slot).leased_at_ms;
        let bound = if change.max_life_ms == 0 { u64::MAX } else { leased_at_ms + change.max_life_ms };
        let deadline_at_ms = mark_read(leased_at_ms, bound.min(now_ms + change.deadline_ms));

        self.leases.set_deadline(slot, deadline_at_ms);
        Some(deadline_at_ms)
    }

    /// Replays an extension or a renewal. Returns false if the lease has ended.
    pub fn set_deadline(&mut self, token: LeaseToken, deadline_at_ms: u64) -> bool {
        let Some(slot) = self.current(token) else { return false };
        self.leases.set_deadline(slot, deadline_at_ms);
        true
    }

    /// Gives a message back as a failed delivery; false when its lease ended otherwise.
    pub fn nack(&mut self, token: LeaseToken, backoff: Backoff, now_ms: u64, fx: &mut Effects) -> bool {
        let Some(slot) = self.current(token) else { return self.nack_late(token) };
        let lease = *self.leases.get(slot);
        self.take_lease(token.sequence, fx);
        self.fail(lease, now_ms, backoff, fx);
        self.shrink_window(&lease, false);
        self.retries.entry(token.sequence).and_modify(|retry| retry.nacked = token.lease);
        self.pack(token.sequence, true);
        true
    }

    /// Counts a nack of a message that was taken back with its key before the client had looked at it. The last attempt is
    /// left to a delivery of its own. A nack that is repeated before the next delivery changes nothing.
    fn nack_late(&mut self, token: LeaseToken) -> bool {
        let policy = self.config.max_delivery_attempts;
        let Some(retry) = self.retries.get_mut(&token.sequence).filter(|_| token.lease != 0) else {
            return token.lease >= self.barrier && self.packed.was_nacked(token);
        };
        if retry.taken_back == token.lease {
            retry.taken_back = 0;
            retry.nacked = token.lease;
            retry.failures += 1;
            if let Some(max) = policy {
                retry.counted = (retry.counted + 1).min(max.saturating_sub(1)).max(retry.counted);
            }
        }
        retry.nacked == token.lease && retry.place != Place::Leased
    }

    /// Gives a message back as if it had not been delivered; false when the lease is over or acknowledged.
    pub fn release(&mut self, token: LeaseToken, fx: &mut Effects) -> bool {
        self.outstanding(token).is_some() && self.replay_release(token, fx)
    }

    /// Also releases an early ack, which a node that does not know of those can have recorded.
    pub fn replay_release(&mut self, token: LeaseToken, fx: &mut Effects) -> bool {
        let Some(slot) = self.current(token) else { return false };
        let lease = *self.leases.get(slot);
        self.take_lease(token.sequence, fx);
        if lease.key == 0 {
            self.put_back(lease.sequence, 0, true, fx);
        } else {
            // Before the time of any deadline: nothing of the key counts as failed.
            self.bring_back(lease, 0, 0, fx);
            fx.available = true;
        }
        true
    }

    /// Makes a message wait for its next delivery without delay.
    pub(super) fn put_back(&mut self, sequence: u64, key: u64, first: bool, fx: &mut Effects) {
        if key != 0 {
            self.set_place(sequence, Place::Line);
            self.keys.give_back(key, sequence);
            self.key_changed(key, fx);
        } else {
            self.make_ready(sequence, first);
        }
        fx.available = true;
    }

    /// The ordering key hash that governs a message's delivery; 0 when none does.
    pub(super) fn key_of(&self, sequence: u64, topic: &TopicLog) -> u64 {
        if self.config.ordered { topic.key(sequence) } else { 0 }
    }

    pub(super) fn current(&self, token: LeaseToken) -> Option<u32> {
        let slot = self.slot(token.sequence)?;
        (self.leases.get(slot).lease == token.lease).then_some(slot)
    }

    /// The outcome of settling a lease that is over.
    pub fn stale(&self) -> Outcome {
        if self.config.exactly_once { Outcome::Invalid } else { Outcome::Done }
    }

    /// Takes a message out of its lease, leaving it nowhere.
    pub(super) fn take_lease(&mut self, sequence: u64, fx: &mut Effects) -> Option<Lease> {
        let slot = self.slot(sequence)?;
        let lease = self.leases.remove(slot);
        self.late_acks.lease_ended(sequence);
        fx.credit(lease.session, u64::from(lease.length));
        fx.available |= std::mem::take(&mut self.capped);
        Some(lease)
    }

    /// One delivery failed at `at_ms`: redeliver after the backoff, or give up.
    pub(super) fn fail(&mut self, lease: Lease, at_ms: u64, backoff: Backoff, fx: &mut Effects) {
        let sequence = lease.sequence;
        let policy = self.config.max_delivery_attempts;
        let retry = self.retries.entry(sequence).or_insert(Retry::at(Place::Leased));
        retry.failures += 1;
        retry.counted += u32::from(policy.is_some());
        let failures = retry.failures;
        if policy.is_some_and(|max| retry.counted >= max) {
            retry.place = Place::Dead;
            self.dead.insert(sequence, Dead { key: lease.key, ..Dead::default() });
            self.key_settled(lease.key, sequence, fx);
            fx.dead = true;
            return;
        }
        let policy = || self.config.retry.map_or(0, |policy| policy.backoff_ms(failures));
        let wait = match backoff {
            Backoff::Policy => policy(),
            Backoff::None => 0,
            Backoff::AtLeast(ms) => policy().max(ms),
        };
        if lease.key != 0 {
            self.bring_back(lease, at_ms, at_ms + wait, fx);
        } else if wait == 0 {
            self.make_ready(sequence, false);
            fx.available = true;
        } else {
            self.set_place(sequence, Place::Delayed(at_ms + wait));
            self.delayed.insert((at_ms + wait, sequence));
        }
    }

    pub(super) fn set_place(&mut self, sequence: u64, place: Place) {
        self.retries.entry(sequence).or_insert(Retry::at(place)).place = place;
    }

    pub(super) fn make_ready(&mut self, sequence: u64, first: bool) {
        let order = if first {
            self.ready_front -= 1;
            self.ready_front
        } else {
            self.ready_back += 1;
            self.ready_back
        };
        self.ready.insert(order, sequence);
        self.set_place(sequence, Place::Ready(order));
    }

    /// Takes a message out of the place it waits in or is leased from, so that it can go elsewhere. Returns its lease.
    pub(super) fn withdraw(&mut self, sequence: u64, topic: &TopicLog, fx: &mut Effects) -> Option<Lease> {
        if let Some(lease) = self.take_lease(sequence, fx) {
            self.key_settled(lease.key, sequence, fx);
            return Some(lease);
        }
        self.unpack(sequence);
        self.schedule.remove(sequence);
        match self.retries.get(&sequence).map(|r| r.place) {
            Some(Place::Ready(order)) => {
                self.ready.remove(&order);
            }
            Some(Place::Delayed(at)) => {
                self.delayed.remove(&(at, sequence));
            }
            Some(Place::Dead) => {
                self.dead.remove(&sequence);
            }
            Some(Place::Leased) => {}
            Some(Place::Line) | None if self.config.ordered => {
                let key = topic.key(sequence);
                if key != 0 && (self.keys.withdraw(key, sequence) || self.leave_overflow(key, sequence, topic)) {
                    self.key_changed(key, fx);
                }
            }
            Some(Place::Line) | None => {}
        }
        None
    }

    /// Takes a message out for good, wherever it is.
    pub(super) fn remove(&mut self, sequence: u64, topic: &TopicLog, fx: &mut Effects) {
        let lease = self.withdraw(sequence, topic, fx);
        let retry = if self.retries.is_empty() { None } else { self.retries.remove(&sequence) };
        match (lease, retry) {
            (Some(lease), _) if lease.key != 0 => self.advance_window(lease.key),
            (None, Some(Retry { place: Place::Line, failures: 1.., nacked: 0, .. })) if !self.late_acks.contains(sequence) => {
                self.restore_window(topic.key(sequence));
            }
            _ => {}
        }
        self.late_acks.remove(sequence);
        if self.unacked.remove(sequence) {
            let length = lease.map(|lease| lease.length).or_else(|| Some(topic.entry(sequence)?.location.length));
            self.count_bytes(block_of(sequence), length.map(|length| -i64::from(length)), topic);
            self.passed = self.passed.saturating_sub(u64::from(sequence < self.cursor));
            fx.available |= std::mem::take(&mut self.capped);
        }
    }

    /// Ends every delivery and forgets what was remembered of single messages.
    pub(super) fn drop_deliveries(&mut self, fx: &mut Effects) {
        for lease in self.leases.iter() {
            fx.credits.push((lease.session, 1, u64::from(lease.length)));
        }
        self.leases = Leases::default();
        self.passed = 0;
        self.retries = SeqMap::default();
        self.late_acks = LateAcks::default();
        self.dead.clear();
        self.ready.clear();
        self.delayed.clear();
        self.packed = Packed::default();
        self.schedule = Schedule::default();
        self.settled.clear();
        self.settled_order.clear();
        self.keys.clear();
    }
}
