//! Pins a queue's index during a seek or a snapshot, so that acknowledgements remove no entry from it.

use std::time::Duration;

use tokio::time::Instant;

use super::Seeking;
use crate::broker::{
    EngineError, Urgency,
    redis::{
        calls,
        calls::HeldIndex,
        queues::{
            cleanups::{Action, Cleanup, CleanupGuard},
            view::QueueView,
        },
    },
};

/// A seek waits this long for another one of the same subscription, and then replaces it.
const MAX_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Seeking {
    /// Must precede a pin or a purge. The pin is renewed while the guard exists, and ends with it.
    pub(super) async fn record_holder(&self, queue: &QueueView, holder: &str) -> Result<CleanupGuard, EngineError> {
        self.queues.record_cleanup(Cleanup { action: Action::Tidy, id: holder.to_owned(), key: queue.key.to_string() }).await
    }

    /// `boundary` is the last message ID before a snapshot that is being taken.
    pub async fn pin_index(
        &self,
        queue: &QueueView,
        holder: &str,
        snapshot: Option<&str>,
        boundary: Option<u64>,
    ) -> Result<HeldIndex, EngineError> {
        let deadline = Instant::now() + MAX_WAIT;
        loop {
            // The other seek's age counts, because a client may retry more often.
            // The wait counts too, in case the clock stands still.
            let max_age_ms = if Instant::now() < deadline { MAX_WAIT.as_millis() as u64 } else { 0 };
            match self.queues.run(queue, Urgency::Now, calls::PinIndex { holder, snapshot, boundary, max_age_ms }).await? {
                Some(held) => return Ok(held),
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Returns whether the pin has lasted until now, without a seek in between.
    pub(super) async fn release_index(&self, queue: &QueueView, holder: &str, held: &HeldIndex) -> Result<bool, EngineError> {
        self.queues.run(queue, Urgency::Now, calls::ReleaseIndex { holder, barrier: held.barrier }).await
    }
}
