//! Decides when the ordering keys on a stream share its window.
//!
//! Sharing moves a busy key's messages through a queue of their own, which costs the broker several times as much CPU time. So a
//! stream leases oldest first, up to the part of its window that is reserved for other keys, until it proves slow.

use std::{collections::HashMap, time::Duration};

use tokio::time::Instant;

use crate::broker::common::fair_share::FairShare;

/// How long deliveries are counted once the window is full.
const MIN_PERIOD: Duration = Duration::from_millis(100);
/// A slow broker must not pass for a slow client, because sharing would slow it further. Two windows take three leases and their
/// acks, so the period lasts for this many lease calls, unless a busy key may be keeping others waiting.
const CALLS_PER_PERIOD: u32 = 8;
/// The reserved part stays unused for no longer than this, even after the broker has stalled.
const MAX_PERIOD: Duration = Duration::from_secs(1);
/// A fast stream receives two windows in that time, within these bounds.
const MIN_FAST_MESSAGES: u64 = 200;
const MAX_FAST_MESSAGES: u64 = 2000;

#[derive(Default)]
pub(super) struct Sharing {
    active: bool,
    period_began: Option<Instant>,
    delivered: u64,
    /// The duration of the slowest recent lease call, if that extends the period.
    call_time: Duration,
}

impl Sharing {
    pub fn record(&mut self, messages: usize) {
        self.delivered += messages as u64;
    }

    /// Records a lease call that returned messages with these ordering keys. 0 stands for no key.
    pub fn record_call(&mut self, duration: Duration, keys: impl ExactSizeIterator<Item = u64>) {
        let recent = duration.max(self.call_time / 2);
        let extends_period = recent * CALLS_PER_PERIOD > MIN_PERIOD && !has_busy_key(keys);
        self.call_time = if extends_period { recent } else { Duration::ZERO };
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

fn has_busy_key(keys: impl ExactSizeIterator<Item = u64>) -> bool {
    let share = FairShare::new(keys.len() as u64, 0).per_key;
    let mut counts = HashMap::<_, usize>::new();
    keys.filter(|key| *key != 0).for_each(|key| *counts.entry(key).or_default() += 1);
    counts.values().any(|count| *count > share)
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
    fn time_until_shared(call: Duration, work: Duration, messages: usize, keys: u64) -> Option<Duration> {
        let (mut sharing, start) = (Sharing::default(), Instant::now());
        (0..100).map(|round| (call * 2 + work) * round).find(|elapsed| {
            sharing.record_call(call, (0..messages).map(|number| 1 + number as u64 % keys));
            sharing.record(messages);
            sharing.update(1000, true, start + *elapsed)
        })
    }

    #[test]
    fn a_slow_broker_does_not_pass_for_a_slow_client() {
        for call_ms in [1, 10, 30, 100] {
            let elapsed = time_until_shared(Duration::from_millis(call_ms), Duration::from_millis(5), 875, 100);
            assert_eq!(elapsed, None, "{call_ms} ms");
        }
    }

    #[test]
    fn a_slow_broker_does_not_excuse_a_busy_key() {
        let (call, work) = (Duration::from_millis(40), Duration::from_millis(20));
        for keys in [1, 7] {
            assert_eq!(time_until_shared(call, work, 875, keys), Some(MIN_PERIOD), "{keys} keys");
        }
    }

    #[test]
    fn a_slow_client_is_found_although_the_broker_is_slow() {
        for call in [1, 10, 100, 500].map(Duration::from_millis) {
            let elapsed = time_until_shared(call, Duration::ZERO, 1, 1).unwrap();
            assert!(elapsed <= MAX_PERIOD, "{elapsed:?} with calls of {call:?}");
        }
    }
}
