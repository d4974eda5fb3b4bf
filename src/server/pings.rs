//! Delays the replies to grpc-go's bandwidth probes on a quiet connection.
//!
//! To size its flow-control window, grpc-go sends a PING whenever it receives data and has no such PING outstanding. With small
//! responses that is a PING for each one, which nearly doubles the reads, writes and wake-ups on both sides. The client sets no
//! deadline for the reply, and a window grows only if most of it arrives before the reply, so a quiet connection loses nothing by
//! waiting. Keepalive pings have another payload and are not delayed.

use std::{pin::Pin, task::Context, time::Duration};

use tokio::time::{Sleep, sleep};

/// A PING frame with the ACK flag and the payload of the probes.
pub const REPLY: &[u8] = b"\0\0\x08\x06\x01\0\0\0\0\x02\x04\x10\x10\x09\x0e\x07\x07";
/// A reply is due when this much has been sent since the previous one: a quarter of the smallest window.
const BUSY_BYTES: usize = 16 * 1024;
const MAX_DELAY: Duration = Duration::from_secs(1);

/// Follows the output of an HTTP/2 connection, which flushes only between frames.
#[derive(Default)]
pub struct ProbeReplies {
    /// There was a write since the last flush, so the next bytes may be part of a message.
    is_within_frame: bool,
    sent_bytes: usize,
    withheld: Option<Pin<Box<Sleep>>>,
}

impl ProbeReplies {
    /// Call before each write. Returns true if the bytes begin with a [`REPLY`] that must not be sent yet.
    pub fn withhold(&mut self, bytes: &[u8]) -> bool {
        if std::mem::replace(&mut self.is_within_frame, true) || !bytes.starts_with(REPLY) || self.withheld.is_some() {
            return false;
        }
        if self.sent_bytes >= BUSY_BYTES {
            self.sent_bytes = 0;
            return false;
        }
        self.withheld = Some(Box::pin(sleep(MAX_DELAY)));
        true
    }

    pub fn count(&mut self, bytes: usize) {
        self.sent_bytes = self.sent_bytes.saturating_add(bytes);
    }

    /// Call at each flush. Returns true if a withheld [`REPLY`] must be sent now, and otherwise wakes the task when it must.
    pub fn release(&mut self, cx: &mut Context<'_>) -> bool {
        self.is_within_frame = false;
        let is_busy = self.sent_bytes >= BUSY_BYTES;
        let is_due = self.withheld.take_if(|delay| is_busy || delay.as_mut().poll(cx).is_ready()).is_some();
        if is_due {
            self.sent_bytes = 0;
        }
        is_due
    }
}
