//! Decides when the ordering keys on a stream share its window.
//!
//! Sharing moves a busy key's messages through a queue of their own, which costs the broker several times as much CPU time. So a
//! stream leases oldest first, up to the part of its window that is reserved for other keys, until it proves slow.

use std::time::Duration;

use tokio::time::Instant;

/// How long deliveries are counted once the window is full.
const PERIOD: Duration = Duration::from_millis(100);
/// A fast stream receives two windows in that time, within these bounds.
const MIN_FAST_MESSAGES: u64 = 200;
const MAX_FAST_MESSAGES: u64 = 2000;

#[derive(Default)]
pub(super) struct Sharing {
    active: bool,
    period_ends: Option<Instant>,
    delivered: u64,
}

impl Sharing {
    pub fn record(&mut self, messages: usize) {
        self.delivered += messages as u64;
    }

    /// Returns whether keys share the window. It is `full` if at most the reserved part is free.
    pub fn update(&mut self, window: u64, full: bool, now: Instant) -> bool {
        if self.period_ends.take_if(|end| *end <= now).is_some() {
            self.active = self.delivered < window.saturating_mul(2).clamp(MIN_FAST_MESSAGES, MAX_FAST_MESSAGES);
        }
        if self.period_ends.is_none() && (full || self.active) {
            (self.period_ends, self.delivered) = (Some(now + PERIOD), 0);
        }
        self.active
    }

    /// When to call [`update`](Self::update) again if no ack arrives.
    pub fn due(&self) -> Option<Instant> {
        self.period_ends.filter(|_| !self.active)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_share_a_window_from_a_slow_period_until_a_fast_one() {
        let (mut sharing, start) = (Sharing::default(), Instant::now());
        assert!(!sharing.update(40, false, start) && sharing.due().is_none());
        assert!(!sharing.update(40, true, start));
        assert_eq!(sharing.due(), Some(start + PERIOD));
        for (period, (delivered, expected)) in (1..).zip([(200, false), (199, true), (0, true), (200, false)]) {
            sharing.record(delivered);
            assert_eq!(sharing.update(40, true, start + PERIOD * period), expected);
            assert_eq!(sharing.due().is_none(), expected);
        }
    }
}
