//! Leased messages and the memory that they take.

use std::sync::Arc;

use super::{
    decided::{Decided, Verdicts},
    profile::Profile,
    subscription_state::SubscriptionState,
};
use crate::{
    broker::{AckOrder, Backoff, DeadLetter, DeadlineChange, Deferral, Leased},
    budget::Permit,
};

/// What to do with a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Ack,
    /// A failed delivery attempt.
    Nack(Backoff),
    /// Available again at once, without counting an attempt.
    Release,
    /// The same, but not before a time.
    Defer {
        until_ms: u64,
    },
    /// It has been published to the dead-letter topic.
    Forwarded,
    /// Stays in the batch.
    Keep,
}

/// How the broker has given out a message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Lease,
    /// A nack returns a dead letter to its subscription. One that is released is offered again after a timeout.
    DeadLetter,
}

/// Leased messages that their recipient does not have yet. Dropping the batch releases them and their memory.
pub(crate) struct LeaseBatch {
    state: Arc<SubscriptionState>,
    pub(super) profile: &'static Profile,
    origin: Origin,
    /// The session that leased the messages, or 0.
    pub(super) session: u64,
    pub messages: Vec<Leased>,
    permit: Permit,
}

impl LeaseBatch {
    pub(super) fn new(
        state: &Arc<SubscriptionState>,
        profile: &'static Profile,
        messages: Vec<Leased>,
        permit: Option<Permit>,
    ) -> Self {
        let permit = permit.unwrap_or_else(|| state.memory.permit());
        Self { state: state.clone(), profile, origin: Origin::Lease, session: 0, messages, permit }
    }

    /// Dead letters that the broker holds for this node until `deadline_at_ms`.
    pub(super) fn of_dead_letters(
        state: &Arc<SubscriptionState>,
        profile: &'static Profile,
        letters: Vec<DeadLetter>,
        deadline_at_ms: u64,
        permit: Option<Permit>,
    ) -> Self {
        let leased =
            |DeadLetter { token, attempts, message }| Leased { token, deadline_at_ms, delivery_attempt: attempts, message };
        let mut batch = Self::new(state, profile, letters.into_iter().map(leased).collect(), permit);
        batch.origin = Origin::DeadLetter;
        batch
    }

    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.messages.iter().map(|leased| leased.message.len()).sum()
    }

    /// When the first lease ends.
    pub fn deadline_at_ms(&self) -> Option<u64> {
        self.messages.iter().map(|leased| leased.deadline_at_ms).min()
    }

    /// The size of the permit.
    pub(super) fn reserved(&self) -> usize {
        self.permit.size()
    }

    fn cost(&self) -> usize {
        self.profile.cost.of(self.messages.len(), self.bytes())
    }

    /// Adjusts the permit to the messages. The error is the size that the pool has no room for.
    pub(super) fn fit_permit(&mut self) -> Result<(), usize> {
        let cost = self.cost();
        if self.permit.try_resize(cost) { Ok(()) } else { Err(cost) }
    }

    /// Moves the messages from index `at` on into a batch of their own.
    pub fn split_off(&mut self, at: usize) -> Self {
        let rest = self.messages.split_off(at);
        self.part(rest)
    }

    /// Makes a batch of messages that were taken from this one, and moves their memory to it.
    pub fn part(&mut self, messages: Vec<Leased>) -> Self {
        let mut part = Self::new(&self.state, self.profile, messages, None);
        part.origin = self.origin;
        part.session = self.session;
        part.permit = self.permit.split(part.cost());
        part
    }

    pub fn append(&mut self, mut other: Self) {
        self.session = other.session;
        self.messages.append(&mut other.messages);
        self.permit.merge(other.permit.split(usize::MAX));
    }

    /// Counts the messages as sent, and moves their contents and memory to the caller. The leases stay in the batch.
    pub fn send(&mut self) -> (Vec<Leased>, Permit) {
        self.state.count_sent(self.profile, self.messages.len(), self.bytes());
        let unload = |leased: &mut Leased| Leased { message: std::mem::take(&mut leased.message), ..*leased };
        (self.messages.iter_mut().map(unload).collect(), self.permit.split(usize::MAX))
    }

    /// Makes the caller responsible for the leases.
    pub fn take(&mut self) -> Vec<Leased> {
        std::mem::take(&mut self.messages)
    }

    /// Releases all messages without waiting for the broker.
    pub fn release(&mut self) {
        drop(self.split_off(0));
    }

    /// Removes the messages that are not kept. Those without a verdict are released.
    pub fn decide(&mut self, verdicts: impl IntoIterator<Item = Verdict>) -> Decided {
        let mut verdicts = verdicts.into_iter();
        let mut decided = Verdicts { session: self.session, ..Verdicts::default() };
        let is_dead_letter = self.origin == Origin::DeadLetter;
        self.messages.retain(|&Leased { token, deadline_at_ms, .. }| {
            match verdicts.next().unwrap_or(Verdict::Release) {
                Verdict::Keep => return true,
                Verdict::Ack | Verdict::Forwarded if is_dead_letter => decided.removed_dead_letters.push(token),
                Verdict::Nack(_) if is_dead_letter => decided.returned_dead_letters.push(token),
                Verdict::Release | Verdict::Defer { .. } if is_dead_letter => {}
                Verdict::Ack => decided.acks.push(token),
                Verdict::Forwarded => decided.forwarded.push(token),
                Verdict::Nack(backoff) => {
                    decided.nacks.push(DeadlineChange { token, deadline_ms: 0, backoff, max_life_ms: 0, order: AckOrder::Any })
                }
                Verdict::Release => decided.releases.push(token),
                Verdict::Defer { until_ms } => decided.deferrals.push(Deferral { token, until_ms }),
            }
            decided.deadline_at_ms = decided.deadline_at_ms.max(deadline_at_ms);
            false
        });
        let cost = self.cost();
        self.permit.resize(cost.min(self.permit.size()));
        Decided { state: self.state.clone(), verdicts: decided }
    }
}

impl Drop for LeaseBatch {
    fn drop(&mut self) {
        if !self.is_empty() {
            drop(self.decide([]));
        }
    }
}
