//! The servers' time, as far as this node knows it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use crate::{
    broker::common::clock::StoreClock,
    util::held_clock::{self, ManualClock},
};

pub struct Clock {
    /// Replaces the servers' time in tests.
    test_ms: Option<Arc<dyn ManualClock>>,
    store: StoreClock,
    latest_ms: AtomicU64,
}

impl Clock {
    pub(super) fn new(test_ms: Option<Arc<AtomicU64>>) -> Self {
        let test_ms = held_clock::or_held(test_ms);
        Self { test_ms, store: StoreClock::new(), latest_ms: AtomicU64::new(0) }
    }

    pub(super) fn test_ms(&self) -> Option<u64> {
        self.test_ms.as_ref().map(|clock| clock.now_ms())
    }

    /// Never goes back.
    pub fn now_ms(&self) -> u64 {
        if let Some(now_ms) = self.test_ms() {
            return now_ms;
        }

        let now_ms = self.store.now_ms();
        self.latest_ms.fetch_max(now_ms, Ordering::AcqRel).max(now_ms)
    }

    pub fn observe(&self, server_ms: u64) {
        self.store.observe(server_ms, Instant::now());
        self.latest_ms.fetch_max(server_ms, Ordering::AcqRel);
    }

    pub(super) fn cleanup_ms(&self) -> u64 {
        self.store.cleanup_ms()
    }
}
