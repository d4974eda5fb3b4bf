//! Saves a streaming session the call to the engine that would only find its queue empty.

use std::sync::atomic::{
    AtomicU8,
    Ordering::{AcqRel, Acquire, Release},
};

const UNKNOWN: u8 = 0;
const DRAINED: u8 = 1;
/// Drained, and the engine has been told to wake the session for the next message.
const WAITING: u8 = 2;

/// Whether a session's last lease left nothing behind, and the session has not been woken since.
#[derive(Debug, Default)]
pub struct Drained(AtomicU8);

impl Drained {
    pub fn set(&self) {
        self.0.store(DRAINED, Release);
    }

    pub fn clear(&self) {
        self.0.store(UNKNOWN, Release);
    }

    /// Returns `None` if there may be messages, and otherwise whether the session was waiting already.
    pub fn wait(&self) -> Option<bool> {
        self.0.fetch_update(AcqRel, Acquire, |state| (state != UNKNOWN).then_some(WAITING)).ok().map(|state| state == WAITING)
    }

    pub fn rest(&self) {
        let _ = self.0.compare_exchange(WAITING, DRAINED, AcqRel, Acquire);
    }
}
