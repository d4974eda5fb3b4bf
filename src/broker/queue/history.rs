//! Tokens from a history that the store has lost.
//!
//! A store that is restored from a copy, or fails over to an asynchronous standby, continues from earlier counters, and nothing
//! in it shows that. Only the clock has moved on. Lease numbers therefore keep up with the clock, and a token carries its
//! message's publish time.

use super::{Queue, topic_log::TopicLog};
use crate::broker::LeaseToken;

/// Any time in the past will do. A recent one keeps the numbers short.
const EPOCH_MS: u64 = 1_700_000_000_000;
/// More lease calls than a queue serves, so that its counter stays behind the clock.
const LEASES_PER_MS: u64 = 1000;

/// A number above those of all leases that were granted before a time.
pub fn lease_number_at(now_ms: u64) -> u64 {
    now_ms.saturating_sub(EPOCH_MS) * LEASES_PER_MS
}

impl Queue {
    /// The next lease number that is at least `min`. Odd and even numbers still alternate, because fair sharing takes turns by them.
    pub fn next_lease_from(&self, min: u64) -> u64 {
        self.next_lease + min.saturating_sub(self.next_lease).next_multiple_of(2)
    }

    /// Skips the lease numbers that a lost history can have used until a time.
    pub fn skip_leases_until(&mut self, now_ms: u64) {
        self.next_lease = self.next_lease_from(lease_number_at(now_ms));
    }

    /// Whether a token was issued for another message than the one that now has its sequence. Prepare it with
    /// [`Need::Acknowledge`](super::Need::Acknowledge).
    ///
    /// Tokens of releases up to 0.4.0 have no publish time. Their messages were published by `upgraded_ms`.
    pub fn names_another_message(&self, topic: &TopicLog, token: LeaseToken, upgraded_ms: u64) -> bool {
        self.is_late(token)
            && topic.entry(token.sequence).is_some_and(|entry| match token.transaction {
                0 => entry.published_ms > upgraded_ms,
                published_ms => entry.published_ms != published_ms,
            })
    }

    /// Whether the token's lease is over while its sequence is unacknowledged.
    pub(super) fn is_late(&self, token: LeaseToken) -> bool {
        self.current(token).is_none() && self.is_unacked(token.sequence)
    }
}
