//! Gaps and spilled messages are stored in format 2, which 0.2.0 cannot read. A node activates that format when it first needs
//! it and no node of 0.2.0 is left. Until then, an upgrade can be rolled back.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::broker::postgres::{database::Database, migrations};

/// How long no node of 0.2.0 must have polled.
const ABSENCE_MS: i64 = 60_000;
/// After an outage, such nodes get this long to reconnect.
const RECONNECT_TIME: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Activation {
    active: AtomicBool,
    connected_at: Mutex<Option<Instant>>,
    refused_at: Mutex<Option<Instant>>,
}

impl Activation {
    pub fn is_active(&self) -> bool {
        self.active.load(Relaxed)
    }

    /// This may be another server, which has lost the migration.
    pub fn connected(&self) {
        self.active.store(false, Relaxed);
        *self.connected_at.lock() = Some(Instant::now());
    }

    /// Returns whether format 2 may be written.
    pub async fn request(&self, database: &Database) -> bool {
        if self.is_active() || self.refused_at.lock().is_some_and(|at| at.elapsed() < RETRY_INTERVAL) {
            return self.is_active();
        }
        let absence_ms = self.connected_at.lock().is_some_and(|at| at.elapsed() >= RECONNECT_TIME).then_some(ABSENCE_MS);
        let result = async { migrations::activate(&*database.get().await?, &database.server.url.schema, absence_ms).await }.await;
        if result == Ok(true) {
            self.active.store(true, Relaxed);
        } else if self.refused_at.lock().replace(Instant::now()).is_none() {
            let reason = result.err().map_or_else(|| "a node of 0.2.0 may still be running".into(), |error| error.to_string());
            tracing::warn!(reason, "compaction and large blocked backlogs are waiting for a migration");
        }
        self.is_active()
    }
}
