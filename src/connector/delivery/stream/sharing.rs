//! Decides when the ordering keys on a stream share its window.
//!
//! Sharing moves a busy key's messages through a queue of their own, which costs the broker several times as much CPU time. So a
//! stream leases oldest first, up to the part of its window that is reserved for other keys, until it proves slow.

use std::time::Duration;

use tokio::time::Instant;

/// How long deliveries are counted once the window is full.
const MIN_PERIOD: Duration = Duration::from_millis(100);
/// A slow broker must not pass for a slow client, because sharing would slow it further. Two windows take three leases and their
/// acks, so the period lasts for this many lease calls.
const CALLS_PER_PERIOD: u32 = 8;
/// Other keys wait for no longer than this, even after the broker has stalled.
const MAX_PERIOD: Duration = Duration::from_secs(1);
/// A fast stream receives two windows in that time, within these bounds.
const MIN_FAST_MESSAGES: u64 = 200;
const MAX_FAST_MESSAGES: u64 = 2000;

#[derive(Default)]
pub(super) struct Sharing {
    active: bool,
    period_began: Option<Instant>,
    delivered: u64,
    /// The duration of the slowest recent lease call.
    call_time: Duration,
}

impl Sharing {
    pub fn record(&mut self, messages: usize) {
        self.delivered += messages as u64;
    }

    pub fn record_call(&mut self, duration: Duration) {
        self.call_time = duration.max(self.call_time / 2);
    }

    /// Returns whether keys share the window. It is `full` if at most the reserved part is free.
    pub fn update(&mut self, window: u64, full: bool, now: Instant) -> bool {
        if self.period_ends().is_some_and(|end| end <= now) {
            self.period_began = None;
            self.active = self.delivered < window.saturating_mul(2).clamp(MIN_FAST_MESSAGES, MAX_FAST_MESSAGES);
        }
        if self.period_began.is_none() && (full || self.active) {
            (self.period_began, self.delivered) = (Some(now), 0);
        }
        self.active
    }

    /// When to call [`update`](Self::update) again if no ack arrives.
    pub fn due(&self) -> Option<Instant> {
        self.period_ends().filter(|_| !self.active)
    }

    fn period_ends(&self) -> Option<Instant> {
        Some(self.period_began? + (self.call_time * CALLS_PER_PERIOD).clamp(MIN_PERIOD, MAX_PERIOD))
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
        assert_eq!(sharing.due(), Some(start + MIN_PERIOD));
        for (period, (delivered, expected)) in (1..).zip([(200, false), (199, true), (0, true), (200, false)]) {
            sharing.record(delivered);
            assert_eq!(sharing.update(40, true, start + MIN_PERIOD * period), expected);
            assert_eq!(sharing.due().is_none(), expected);
        }
    }

    /// When keys begin to share a window of 1,000, if each round has a lease call, the client's work and an ack.
    fn time_until_shared(call: Duration, work: Duration, messages: usize) -> Option<Duration> {
        let (mut sharing, start) = (Sharing::default(), Instant::now());
        (0..100).map(|round| (call * 2 + work) * round).find(|elapsed| {
            sharing.record_call(call);
            sharing.record(messages);
            sharing.update(1000, true, start + *elapsed)
        })
    }

    #[test]
    fn a_slow_broker_does_not_pass_for_a_slow_client() {
        for call_ms in [1, 10, 30, 100] {
            assert_eq!(time_until_shared(Duration::from_millis(call_ms), Duration::from_millis(5), 875), None, "{call_ms} ms");
        }
    }

    #[test]
    fn a_slow_client_is_found_although_the_broker_is_slow() {
        for call in [1, 10, 100, 500].map(Duration::from_millis) {
            let elapsed = time_until_shared(call, Duration::ZERO, 1).unwrap();
            assert!(elapsed <= MAX_PERIOD, "{elapsed:?} with calls of {call:?}");
        }
    }
}
