//! What both directions share: the stream's lock, and the delay after each kind of result.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;

use crate::{
    broker::engine::streams::NativeStream,
    connector::{ConnectorError, observer::meters::RedisStreamMeter},
    model::meter::add,
    util::retry::{Backoff, Throttle},
};

/// How often a standby worker tries to take the lock.
const STANDBY_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));
/// Redis does not signal an `XACK`, so a blocked transfer polls.
const BLOCKED_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(500));

/// Why no message was moved.
pub(super) enum Halt {
    /// The next message cannot be moved yet.
    Blocked,
    /// Another node has the lock.
    Standby,
    Failed(ConnectorError),
}

impl<E: Into<ConnectorError>> From<E> for Halt {
    fn from(error: E) -> Self {
        match error.into() {
            // The resource was changed or deleted meanwhile.
            ConnectorError::NotFound(_) | ConnectorError::Contended => Self::Blocked,
            error => Self::Failed(error),
        }
    }
}

pub(super) struct LockedStream {
    pub stream: Box<dyn NativeStream>,
    pub meter: Arc<RedisStreamMeter>,
    /// After failures, and while blocked.
    backoffs: Mutex<(Backoff, Backoff)>,
    warnings: Throttle,
}

impl LockedStream {
    pub fn new(stream: Box<dyn NativeStream>, meter: Arc<RedisStreamMeter>) -> Self {
        meter.used.store(true, Relaxed);
        Self { stream, meter, backoffs: Mutex::new((RETRY_BACKOFF, BLOCKED_BACKOFF)), warnings: Throttle::default() }
    }

    /// Takes or renews the lock, and returns the stream's length.
    pub async fn lock(&self) -> Result<u64, Halt> {
        let length = self.stream.lock().await?.ok_or(Halt::Standby)?;
        self.meter.length.store(length, Relaxed);
        Ok(length)
    }

    pub fn transferred(&self, count: usize) {
        add(&self.meter.transferred, count as u64);
        *self.backoffs.lock() = (RETRY_BACKOFF, BLOCKED_BACKOFF);
    }

    /// Returns how long to wait before the next attempt.
    pub fn halted(&self, halt: &Halt) -> Duration {
        let (retry, blocked) = &mut *self.backoffs.lock();
        match halt {
            Halt::Blocked => blocked.next_delay(),
            Halt::Standby => {
                self.reset_gauges();
                STANDBY_INTERVAL
            }
            Halt::Failed(error) => {
                add(&self.meter.errors, 1);
                if self.warnings.is_due() {
                    let cause = error.internal().map_or_else(|| error.to_string(), str::to_owned);
                    tracing::warn!(cause, "the transfer failed and will be retried");
                }
                retry.next_delay()
            }
        }
    }

    pub async fn unlock(&self) {
        self.reset_gauges();
        if let Err(error) = self.stream.unlock().await {
            tracing::debug!(%error, "cannot release the lock; it will expire");
        }
    }

    fn reset_gauges(&self) {
        self.meter.length.store(0, Relaxed);
        self.meter.paused.store(0, Relaxed);
    }
}
