//! The database's clock as seen from this node, so that all nodes agree on deadlines.

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, Instant},
};

use crate::{
    broker::{
        EngineError,
        common::clock::StoreClock,
        postgres::{database::connection::Connection, sql},
    },
    util::held_clock::{self, ManualClock},
};

pub struct Clock {
    database: StoreClock,
    manual: Option<Arc<dyn ManualClock>>,
}

impl Clock {
    pub fn new(manual: Option<Arc<AtomicU64>>) -> Self {
        Self { database: StoreClock::new(), manual: held_clock::or_held(manual) }
    }

    pub fn now_ms(&self) -> u64 {
        self.manual_ms().map_or_else(|| self.database.now_ms(), i64::cast_unsigned)
    }

    /// The time that overrides the database's, in tests.
    pub fn manual_ms(&self) -> Option<i64> {
        self.manual.as_ref().map(|now| now.now_ms().cast_signed())
    }

    /// The time for the database to compare with its own; `None` with a manual clock.
    pub fn estimate_ms(&self) -> Option<i64> {
        self.manual.is_none().then(|| self.database.now_ms().cast_signed())
    }

    /// Reads the database's clock, and returns the time by which cleanup may delete.
    pub async fn cleanup_ms(&self, connection: &Connection) -> Result<u64, EngineError> {
        if let Some(now_ms) = self.manual_ms() {
            return Ok(now_ms.cast_unsigned());
        }
        let sent = Instant::now();
        let reading = connection.call(sql::Now {}).one().await?;
        self.observe(reading, sent);
        Ok(reading.min(self.database.cleanup_ms()))
    }

    /// How long to sleep before checking whether it is `at_ms`.
    pub fn until(&self, at_ms: u64) -> Duration {
        let left = Duration::from_millis(at_ms.saturating_sub(self.now_ms()));
        if self.manual.is_some() { left.min(held_clock::RESOLUTION) } else { left }
    }

    /// The database read `database_ms` between `sent` and now.
    pub fn observe(&self, database_ms: u64, sent: Instant) {
        self.database.observe(database_ms, sent);
    }
}
