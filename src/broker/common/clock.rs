//! The clock of an external store as a node sees it: the last reading plus the monotonic time since.
//!
//! The node's own time of day is used only until the first reading, so setting it has no effect.

use std::{
    sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;

/// A larger correction means that the store's clock was set, or that this machine was suspended.
const JUMP_MS: i64 = 60_000;
/// The time that an operator has to correct a forward jump before cleanup follows it.
const JUMP_CORRECTION_TIME: Duration = Duration::from_secs(3600);

pub(crate) struct StoreClock {
    origin: Instant,
    /// The store's time at `origin`.
    origin_ms: AtomicI64,
    has_reading: AtomicBool,
    /// The net forward jump that cleanup ignores, and when the clock last jumped.
    jump: Mutex<(i64, Instant)>,
}

impl StoreClock {
    pub(crate) fn new() -> Self {
        let local_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64);
        let origin = Instant::now();
        Self { origin, origin_ms: local_ms.into(), has_reading: false.into(), jump: Mutex::new((0, origin)) }
    }

    fn since_origin_ms(&self, at: Instant) -> i64 {
        at.saturating_duration_since(self.origin).as_millis() as i64
    }

    pub(crate) fn now_ms(&self) -> u64 {
        (self.origin_ms.load(Relaxed) + self.since_origin_ms(Instant::now())).max(0).cast_unsigned()
    }

    /// The time by which cleanup may delete: the present, less a recent forward jump.
    pub(crate) fn cleanup_ms(&self) -> u64 {
        let jump = self.jump.lock();
        self.now_ms().saturating_sub(if jump.1.elapsed() < JUMP_CORRECTION_TIME { jump.0.cast_unsigned() } else { 0 })
    }

    /// The store read `store_ms` between `sent` and now. The estimate moves only as far as that requires, so a slow response
    /// does not disturb it.
    pub(crate) fn observe(&self, store_ms: u64, sent: Instant) {
        let [earliest, latest] = [Instant::now(), sent].map(|at| store_ms.cast_signed() - self.since_origin_ms(at));
        // Held while the estimate moves, so that cleanup never sees a jump before it is recorded.
        let mut jump = self.jump.lock();
        let before = self.origin_ms.load(Relaxed);
        let after = before.min(latest).max(earliest);
        self.origin_ms.store(after, Relaxed);
        if self.has_reading.swap(true, Relaxed) && (after - before).abs() > JUMP_MS {
            let recent = jump.1 > self.origin && jump.1.elapsed() < JUMP_CORRECTION_TIME;
            if !recent && after > before {
                let seconds = (after - before) / 1000;
                tracing::warn!(seconds, "the broker's clock jumped ahead; cleanup ignores the jump for an hour");
            }
            *jump = ((if recent { jump.0 } else { 0 } + after - before).max(0), Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn the_estimate_follows_the_store_and_ignores_slow_responses() {
        let clock = StoreClock::new();
        let sent = Instant::now();
        clock.observe(1000 * HOUR_MS, sent);
        assert_eq!((clock.now_ms() + HOUR_MS / 2) / HOUR_MS, 1000);
        let before = clock.origin_ms.load(Relaxed);
        std::thread::sleep(Duration::from_millis(20));
        clock.observe(1000 * HOUR_MS, sent);
        assert_eq!(clock.origin_ms.load(Relaxed), before);
    }

    #[test]
    fn cleanup_ignores_a_forward_jump_but_not_the_first_reading() {
        let clock = StoreClock::new();
        let start = clock.now_ms() / HOUR_MS + 100;
        for (reading, cleanup) in [(0, 0), (50, 0), (70, 0), (0, 0), (-5, -5)] {
            let [reading, cleanup] = [reading, cleanup].map(|hours| start.saturating_add_signed(hours));
            clock.observe(reading * HOUR_MS + HOUR_MS / 2, Instant::now());
            assert_eq!((clock.now_ms() / HOUR_MS, clock.cleanup_ms() / HOUR_MS), (reading, cleanup));
        }
    }
}
