//! Counts the backups that a node has served.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct BackupCounts {
    pub completed: AtomicU64,
    pub failed: AtomicU64,
    /// When the latest backup ended, if it failed.
    pub failed_at: Mutex<Option<Instant>>,
}

/// Counts one backup when it is dropped, so that a client that disconnects is counted too.
pub(crate) struct RunningBackup {
    counts: Arc<BackupCounts>,
    is_complete: bool,
}

impl RunningBackup {
    pub fn start(counts: Arc<BackupCounts>) -> Self {
        Self { counts, is_complete: false }
    }

    pub fn complete(mut self) {
        self.is_complete = true;
    }
}

impl Drop for RunningBackup {
    fn drop(&mut self) {
        *self.counts.failed_at.lock() = (!self.is_complete).then(Instant::now);
        if self.is_complete {
            self.counts.completed.fetch_add(1, Relaxed);
        } else {
            self.counts.failed.fetch_add(1, Relaxed);
            tracing::warn!(
                "a backup ended before its archive was complete; unless an error precedes this, its connection closed"
            );
        }
    }
}
