//! How the ordering keys on a stream share its flow control window.
//!
//! A client processes one message of a key at a time, so a busy key would fill the window with messages that only wait. Engines
//! therefore lease in two passes. The first serves every key up to its share, looking past the backlog of the keys that have
//! more. The second gives those keys the rest of the window, except for one share that stays free for new arrivals.

/// The number of shares in a window. A single key can use all but one of them.
const SHARES: u64 = 8;

/// The limits of one lease call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FairShare {
    /// Messages in flight per key in the first pass; at least 1.
    pub per_key: usize,
    /// The second pass stops when the call has leased this many messages in all.
    pub unreserved: usize,
}

impl FairShare {
    pub fn new(window: u64, outstanding: u64) -> Self {
        let share = window / SHARES;
        Self { per_key: share.max(1) as usize, unreserved: (window - share).saturating_sub(outstanding) as usize }
    }
}
