//! Counts the backups that a node has served.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

#[derive(Default)]
pub(super) struct BackupCounts {
    pub completed: AtomicU64,
    pub failed: AtomicU64,
}

/// Counts one backup when it is dropped, so that a client that disconnects is counted too.
pub(super) struct RunningBackup {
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
