//! The database's clock as seen from this node, so that all nodes agree on deadlines.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// How soon a waiter notices that a manual clock was moved.
const MANUAL_RESOLUTION: Duration = Duration::from_millis(20);

pub struct Clock {
    offset_ms: AtomicI64,
    manual: Option<Arc<AtomicU64>>,
}

pub fn local_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64)
}

impl Clock {
    pub fn new(manual: Option<Arc<AtomicU64>>) -> Self {
        Self { offset_ms: AtomicI64::new(0), manual }
    }

    pub fn now_ms(&self) -> u64 {
        self.manual_ms().unwrap_or_else(|| local_ms() + self.offset_ms.load(Ordering::Relaxed)).cast_unsigned()
    }

    /// The time that overrides the database's, in tests.
    pub fn manual_ms(&self) -> Option<i64> {
        self.manual.as_ref().map(|now| now.load(Ordering::Acquire).cast_signed())
    }

    /// How long to sleep before checking whether it is `at_ms`.
    pub fn until(&self, at_ms: u64) -> Duration {
        let left = Duration::from_millis(at_ms.saturating_sub(self.now_ms()));
        if self.manual.is_some() { left.min(MANUAL_RESOLUTION) } else { left }
    }

    /// The database read `database_ms` between the local time `sent_ms` and now. The offset moves only as far as that
    /// requires, so a slow response does not disturb it.
    pub fn observe(&self, database_ms: i64, sent_ms: i64) {
        let offset_ms = self.offset_ms.load(Ordering::Relaxed).min(database_ms - sent_ms).max(database_ms - local_ms());
        self.offset_ms.store(offset_ms, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_offset_follows_the_database_and_ignores_slow_responses() {
        let (clock, now) = (Clock::new(None), local_ms());
        clock.observe(now - 4000, now - 5000);
        assert_eq!(clock.offset_ms.load(Ordering::Relaxed), 0);
        clock.observe(now - 60_000, now);
        assert_eq!(clock.offset_ms.load(Ordering::Relaxed), -60_000);
        clock.observe(now + 60_000, now);
        assert!(clock.now_ms() >= now as u64 + 60_000);
    }
}
