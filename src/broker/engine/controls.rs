//! What the emulator can do to an engine that no production node may.

use std::time::Duration;

use crate::broker::{LeaseToken, QueueRef};

/// Decides whether a message is redelivered although it was acknowledged.
pub type DuplicateFilter = Box<dyn Fn(&QueueRef, &LeaseToken) -> bool + Send + Sync>;

pub trait Controls: Send + Sync {
    /// How far the engine's clock is ahead of the system's.
    fn clock_offset(&self) -> Duration;

    /// Moves the clock, and processes the deadlines that have then passed.
    fn set_clock_offset(&self, offset: Duration);

    /// Installs the filter, which sees each timely ack of a queue without exactly-once delivery. Only the first call counts.
    fn duplicate_when(&self, filter: DuplicateFilter);
}
