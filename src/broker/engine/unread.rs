//! Tells read messages from unread ones.
//!
//! Google's libraries extend each message's ack deadline as soon as they have read it, so a message counts as read once a client
//! has extended its lease. No field stores this. A lease begins with a length of whole seconds, and a renewal keeps it so. A
//! client's extension never does: where it would, its deadline is moved by one millisecond.
//!
//! `redis/lua/unread.lua` has the same rules.

const SECOND_MS: u64 = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseState {
    Ended,
    Unread,
    Read,
}

/// What to do with the leases that no client has extended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnreadAction {
    Inspect,
    Renew(Renewal),
    /// Makes the messages available at once, without counting an attempt.
    Release,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Renewal {
    /// The lease lasts at least this long from now.
    pub deadline_ms: u64,
    /// Limits the lease's total length, unless it is 0.
    pub max_life_ms: u64,
}

impl Renewal {
    pub(crate) fn deadline_at_ms(self, leased_at_ms: u64, now_ms: u64) -> u64 {
        let length_ms = (now_ms + self.deadline_ms).saturating_sub(leased_at_ms).next_multiple_of(SECOND_MS);
        leased_at_ms + if self.max_life_ms == 0 { length_ms } else { length_ms.min(self.max_life_ms) }
    }
}

pub(crate) fn is_read(leased_at_ms: u64, deadline_at_ms: u64) -> bool {
    !deadline_at_ms.abs_diff(leased_at_ms).is_multiple_of(SECOND_MS)
}

/// The deadline to store for a client's extension. Expiry rounds deadlines up, which makes up for the millisecond.
pub(crate) fn mark_read(leased_at_ms: u64, deadline_at_ms: u64) -> u64 {
    if is_read(leased_at_ms, deadline_at_ms) { deadline_at_ms } else { deadline_at_ms - 1 }
}
