//! How compaction and checkpoints wait for the log.
//!
//! They append control records, because they must continue on a full disk. Unlike acks and leases they are large, and on a slow disk
//! they could fill the active segment before the next one is ready. Every other call would then be rejected.

use std::time::Duration;

use parking_lot::MutexGuard;

use super::{Shared, state::State};

/// The time between two attempts to append.
const WAIT: Duration = Duration::from_millis(10);

/// Locks the state as soon as a record of `bytes` leaves space for other calls. Does not wait on a full disk or during a shutdown.
pub(super) async fn lock_for_append(shared: &Shared, bytes: usize) -> MutexGuard<'_, State> {
    loop {
        if let Some(state) = Some(shared.state.lock()).filter(|_| !shared.log.awaits_spare(bytes)) {
            return state;
        }
        if !pause(shared) {
            return shared.state.lock();
        }
        shared.log.preempt().await;
    }
}

/// Gives the log's threads time to work. Returns false if the broker is shutting down.
pub(super) fn pause(shared: &Shared) -> bool {
    if shared.log.volume().stepped { !shared.timer.stopped() } else { shared.timer.pause(WAIT) }
}
