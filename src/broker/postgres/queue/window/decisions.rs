//! Applies leases, acks and deadline changes to the window, the part of a queue that a node keeps in memory.
//!
//! The node that serves a call changes its own window, and describes the change as a [`Delivery`], its *decision*. That is
//! written to the queue's journal, and the other nodes replay it to reach the same state.

use std::collections::HashSet;

use super::Window;
use crate::broker::{
    AckOrder, DeadlineChange, LeaseState, LeaseToken, Outcome, UnreadAction,
    postgres::{
        log::Address,
        queue::{
            calls::{Attempt, Settlement},
            journal::{Delivery, LeaseChange, Runs},
        },
    },
    queue::{Budget, EARLY_ACKS, Need, Removed, early_ack_deadline_ms},
};

/// Messages for a consumer: where each is in the log, its token, and its delivery attempt.
type Issued = Vec<(Address, Attempt)>;

/// Goes into a token's `transaction`. A failover to an asynchronous standby, or a restore, reuses sequences;
/// this keeps an old token from acknowledging a different message.
pub fn fingerprint(address: Address) -> u64 {
    address.published_ms.wrapping_mul(1_000_003).wrapping_add(address.position) & u64::from(u32::MAX)
}

/// Adds a change to a list, in which consecutive equal changes of one lease share an entry.
fn push_change(changes: &mut Vec<(u64, LeaseChange, Runs)>, token: LeaseToken, change: LeaseChange) {
    match changes.last_mut() {
        Some((lease, last, sequences)) if (*lease, *last) == (token.lease, change) => sequences.push(token.sequence),
        _ => changes.push((token.lease, change, Runs::from_iter([token.sequence]))),
    }
}

impl Window {
    fn issue(&self, token: LeaseToken, attempt: u32) -> Option<(Address, Attempt)> {
        let address = self.address(token.sequence)?;
        Some((address, (LeaseToken { transaction: fingerprint(address), ..token }, attempt)))
    }

    /// False if the token cannot be for the message that has its sequence now. See [`fingerprint`].
    pub fn is_genuine(&self, token: LeaseToken) -> bool {
        token.sequence < self.index.next_sequence()
            && self.former_position(token).is_none()
            && (!self.queue.is_unacked(token.sequence)
                || self.address(token.sequence).is_none_or(|address| fingerprint(address) == token.transaction))
    }

    /// Returns the leased messages and their bytes; `None` if there are none for the session.
    pub fn lease(&mut self, budget: Budget) -> Option<(Issued, u64, Delivery)> {
        let picked = loop {
            self.prepare(Need::Lease { session: budget.session, max_messages: budget.max_messages });
            let picked = self.queue.lease(&self.index, budget, self.now_ms, &mut self.effects);
            if !picked.is_empty() || !self.effects.stalled {
                break picked;
            }
        };
        let lease = picked.first()?.token.lease;
        let mut sequences: Vec<u64> = picked.iter().map(|picked| picked.token.sequence).collect();
        sequences.sort_unstable();
        let (sequences, deadline_at_ms) = (Runs::from_iter(sequences), self.now_ms + budget.deadline_ms);
        Some((
            picked.iter().filter_map(|picked| self.issue(picked.token, picked.delivery_attempt)).collect(),
            picked.iter().map(|picked| u64::from(picked.location.length)).sum(),
            Delivery::Lease { lease, session: budget.session, deadline_at_ms, sequences },
        ))
    }

    /// `None` if the session `from` has no read messages.
    pub fn transfer(&mut self, from: u64, to: u64) -> Option<Delivery> {
        let (messages, _) = self.queue.transfer(from, to, &mut self.effects);
        (messages > 0).then_some(Delivery::Transfer { from, to })
    }

    /// Returns the dead letters and their bytes.
    pub fn take_dead(&mut self, max: usize, max_bytes: u64, held_until_ms: u64) -> (Issued, u64) {
        self.prepare(Need::Dead { max });
        let taken = self.queue.take_dead(&self.index, max, max_bytes, held_until_ms, self.now_ms);
        let bytes = taken.iter().map(|(.., location)| u64::from(location.length)).sum();
        (taken.into_iter().filter_map(|(token, attempts, _)| self.issue(token, attempts)).collect(), bytes)
    }

    /// Whether these changes only extend the deadlines of acknowledged messages. Google's clients send the first extension and
    /// the ack of a message at about the same time.
    pub fn ignores(&self, changes: &[DeadlineChange]) -> bool {
        let is_acknowledged = |token: LeaseToken| self.is_genuine(token) && !self.queue.is_unacked(token.sequence);
        !self.queue.config.exactly_once && changes.iter().all(|change| change.deadline_ms > 0 && is_acknowledged(change.token))
    }

    /// Applies acks, deadline changes or releases, and returns their outcomes. Passes at least one decision to `record`.
    pub fn settle(&mut self, settlement: &Settlement, mut record: impl FnMut(Delivery)) -> Vec<Outcome> {
        self.prepare(Need::Nothing);
        let (outcomes, decision) = match settlement {
            Settlement::Acknowledge(tokens, order) => {
                let (outcomes, mut removed) = self.acknowledge(tokens, *order);
                let deadline_at_ms = early_ack_deadline_ms(self.now_ms);
                for (lease, sequences) in removed.take_early() {
                    record(Delivery::Lease { lease, session: EARLY_ACKS, deadline_at_ms, sequences: Runs::from_iter(sequences) });
                }
                (outcomes, Delivery::Remove { sequences: Runs::from_iter(removed.sequences), settled: removed.settled })
            }
            Settlement::Modify(changes) => self.modify(changes),
            Settlement::Release(tokens) => (Vec::new(), self.release(tokens.iter().copied())),
            // The caller defers the messages, unless their times are outdated. Here, only their leases end.
            Settlement::Defer { deferrals, .. } => (Vec::new(), self.release(deferrals.iter().map(|deferral| deferral.token))),
            Settlement::Dead { tokens, forwarded } => (Vec::new(), self.settle_dead(tokens, *forwarded)),
        };
        record(decision);
        outcomes
    }

    /// Whether a late ack removes a message that was spilled, which means moved out of the window. The window cannot tell which
    /// messages are ahead of a spilled one. So an ack that must keep the order removes the message only if it could otherwise
    /// become a dead letter.
    pub fn removes_spilled(&self, token: LeaseToken, order: AckOrder) -> bool {
        order == AckOrder::Any || self.queue.is_before_last_attempt(token.attempt)
    }

    fn acknowledge(&mut self, tokens: &[LeaseToken], order: AckOrder) -> (Vec<Outcome>, Removed) {
        // With exactly-once delivery, the lease of a message that was spilled is over.
        let redirect = |token: &LeaseToken| if self.queue.config.exactly_once { *token } else { self.redirect(*token) };
        let is_recalled = |token: &&LeaseToken| self.former_position(**token).is_some() && self.removes_spilled(**token, order);
        let recalled: HashSet<LeaseToken> = tokens.iter().filter(is_recalled).map(redirect).collect();
        let tokens: Vec<LeaseToken> = tokens.iter().map(redirect).collect();
        self.prepare(Need::Settle(&tokens.iter().map(|token| token.sequence).collect::<Vec<_>>()));
        let mut removed = Removed::default();
        let acknowledge = |token: LeaseToken| {
            if !self.is_genuine(token) {
                return self.queue.stale();
            }
            if order == AckOrder::Any || recalled.contains(&token) {
                return self.queue.acknowledge(&self.index, token, self.now_ms, &mut removed, &mut self.effects);
            }
            self.queue.acknowledge_in_order(&self.index, token, self.now_ms, &mut removed, &mut self.effects)
        };
        (order.settle(&tokens, acknowledge), removed)
    }

    /// Removes the acknowledged messages that no longer have to stay. The journal records this, because a replay does not derive
    /// it.
    pub fn remove_due(&mut self) -> Option<Delivery> {
        let sequences = self.queue.due_removals();
        if sequences.is_empty() {
            return None;
        }

        let decision = Delivery::Remove { sequences: Runs::from_iter(sequences), settled: Vec::new() };
        self.replay(&decision);
        Some(decision)
    }

    fn modify(&mut self, changes: &[DeadlineChange]) -> (Vec<Outcome>, Delivery) {
        let genuine = (0..changes.len()).filter(|index| self.is_genuine(changes[*index].token)).collect();
        let mut made = Vec::new();
        let outcomes = self.queue.modify(changes, genuine, self.now_ms, &mut self.effects, |change, extended| {
            let kind =
                extended.map_or(LeaseChange::Nack(change.backoff), |deadline_at_ms| LeaseChange::Extend { deadline_at_ms });
            push_change(&mut made, change.token, kind);
        });
        (outcomes, Delivery::Modify(made))
    }

    fn release(&mut self, tokens: impl Iterator<Item = LeaseToken>) -> Delivery {
        let mut made = Vec::new();
        for token in tokens {
            if self.queue.release(token, &mut self.effects) {
                push_change(&mut made, token, LeaseChange::Release);
            }
        }
        Delivery::Modify(made)
    }

    /// Applies the action to the unread leases, and returns the state that each had. There is no decision if none has changed.
    pub fn change_unread(&mut self, tokens: &[LeaseToken], action: UnreadAction) -> (Vec<LeaseState>, Option<Delivery>) {
        self.prepare(Need::Nothing);

        let mut made = Vec::new();
        let change = |token: &LeaseToken| {
            if !self.is_genuine(*token) {
                return LeaseState::Ended;
            }
            self.queue.change_unread(*token, action, self.now_ms, &mut self.effects, |renewed| {
                let kind = renewed.map_or(LeaseChange::Release, |deadline_at_ms| LeaseChange::Extend { deadline_at_ms });
                push_change(&mut made, *token, kind);
            })
        };
        let states = tokens.iter().map(change).collect();
        (states, (!made.is_empty()).then_some(Delivery::Modify(made)))
    }

    /// Releases the messages of some (session, lease number) pairs.
    pub fn release_leases(&mut self, leases: &[(u64, u64)]) -> Delivery {
        let held = self.queue.leases().filter(|held| leases.contains(&(held.session, held.lease)));
        let mut tokens: Vec<_> = held.map(|held| token(held.sequence, held.lease)).collect();
        tokens.sort_unstable();
        self.release(tokens.into_iter().rev())
    }

    fn settle_dead(&mut self, tokens: &[LeaseToken], forwarded: bool) -> Delivery {
        let tokens: Vec<_> = tokens.iter().copied().filter(|token| self.is_genuine(*token)).collect();
        let Removed { sequences, settled, .. } = self.queue.held_dead(&tokens);
        let sequences = Runs::from_iter(sequences);
        let decision = if forwarded { Delivery::Remove { sequences, settled } } else { Delivery::Revive(sequences) };
        self.replay(&decision);
        decision
    }

    /// Applies a decision from the journal.
    pub fn replay(&mut self, decision: &Delivery) {
        match decision {
            Delivery::Transfer { from, to } => _ = self.transfer(*from, *to),
            Delivery::Lease { session: EARLY_ACKS, sequences, .. } => {
                self.queue.replay_early_acks(sequences.iter(), self.now_ms, &mut self.effects);
            }
            Delivery::Lease { lease, session, deadline_at_ms, sequences } => {
                let sequences: Vec<u64> = sequences.iter().collect();
                self.prepare(Need::Replay(&sequences));
                self.queue.lease_again(&self.index, &sequences, *lease, *session, *deadline_at_ms, self.now_ms);
            }
            Delivery::Remove { sequences, settled } => {
                let removed = Removed { sequences: sequences.iter().collect(), settled: settled.clone(), early: Vec::new() };
                self.prepare(Need::Settle(&removed.sequences));
                self.queue.apply_removal(&self.index, &removed, self.now_ms, &mut self.effects);
            }
            Delivery::Modify(changes) => {
                for (lease, change, sequences) in changes {
                    sequences.iter().for_each(|sequence| self.replay_change(token(sequence, *lease), *change));
                }
            }
            Delivery::TakeDead { count, held_until_ms } => _ = self.take_dead(*count as usize, u64::MAX, *held_until_ms),
            Delivery::Revive(sequences) => self.queue.revive_dead(sequences.iter(), &mut self.effects),
        }
    }

    fn replay_change(&mut self, token: LeaseToken, change: LeaseChange) {
        let applied = match change {
            LeaseChange::Extend { deadline_at_ms } => self.queue.set_deadline(token, deadline_at_ms),
            LeaseChange::Nack(backoff) => self.queue.nack(token, backoff, self.now_ms, &mut self.effects),
            LeaseChange::Release => self.queue.replay_release(token, &mut self.effects),
        };
        debug_assert!(applied || matches!(change, LeaseChange::Nack(_)), "the replicas have diverged: {change:?} of {token:?}");
    }
}

fn token(sequence: u64, lease: u64) -> LeaseToken {
    LeaseToken { transaction: 0, sequence, lease, attempt: 0 }
}
