//! The connector's settings, and the limits that follow from them.

use std::time::Duration;

use bytes::Bytes;

use super::ConnectorError;
use crate::{
    broker::Backoff,
    model::{EncodedMessage, limits::MIN_ACK_DEADLINE_SECONDS},
    rules::lease::{self, DeadlineError},
    util::retry::Throttle,
};

/// The warning about input that a server would reject.
pub(super) const TOLERATED: &str = "accepted only by the emulator";

/// The settings that the connector applies.
#[derive(Debug, Clone)]
pub struct ConnectorConfig {
    /// Ack deadline of a subscription that names none, 10 to 600.
    pub default_ack_deadline_seconds: u32,
    /// Ceiling of a stream's outstanding messages when the client asks for no limit.
    pub max_outstanding_messages: u64,
    /// Leased messages of one subscription over all streams and nodes.
    pub max_inflight_per_subscription: u64,
    /// A stream is closed with UNAVAILABLE after this long, give or take a tenth.
    pub stream_close_seconds: u64,
    /// Bytes of the data of one message.
    pub max_message_bytes: usize,
    /// Total life of one lease; 0 sets no bound.
    pub max_ack_extension_seconds: u32,
    /// Shortest extension that is not refused, 0 to 10.
    pub min_ack_extension_seconds: u32,
    /// A nack is redelivered at once even under a retry policy.
    pub nack_bypasses_backoff: bool,
    /// Which nodes may settle a lease of an exactly-once subscription.
    pub exactly_once_scope: Scope,
    /// Redelivering an ordered message also redelivers the acknowledged later messages of its key (`ORDERED_REDELIVERY=all`).
    pub redeliver_acked_successors: bool,
    /// Connects labelled topics and subscriptions to plain Redis streams.
    pub redis_streams: bool,
    /// Delivery to a Redis stream pauses at this many entries.
    pub redis_streams_max_length: u64,
    /// Runs as `landline emulator`: with relaxed validation and unauthenticated control routes.
    pub emulator: bool,
    /// How long a purge, a detach or a deletion can be undone. Zero keeps nothing.
    pub undo_window: Duration,
    /// Names this node in ack ids.
    pub node_id: String,
}

impl ConnectorConfig {
    /// What a client's nack waits for.
    pub(crate) fn nack_backoff(&self) -> Backoff {
        if self.nack_bypasses_backoff { Backoff::None } else { Backoff::Policy }
    }

    /// Checks a message. As at Google, its size is that of its data: attributes and the ordering key have their own limits.
    pub(super) fn scan(&self, wire: Bytes) -> Result<EncodedMessage, ConnectorError> {
        let message = self.scan_fields(wire)?;
        let bytes = message.data().len();
        if bytes > self.max_message_bytes {
            return Err(ConnectorError::TooLarge {
                field: "message_size",
                passed: bytes.to_string(),
                maximum: self.max_message_bytes.to_string(),
            });
        }
        Ok(message)
    }

    /// The emulator has no limits on attributes and ordering keys.
    fn scan_fields(&self, wire: Bytes) -> Result<EncodedMessage, ConnectorError> {
        static WARNINGS: Throttle = Throttle::new();
        if !self.emulator {
            return Ok(EncodedMessage::scan(wire)?);
        }
        EncodedMessage::scan(wire.clone()).or_else(|error| {
            let message = EncodedMessage::scan_system(wire)?;
            if message.is_encrypted() {
                return Err(error.into());
            }
            if WARNINGS.is_due() {
                tracing::warn!(%error, "{TOLERATED}");
            }
            Ok(message)
        })
    }

    pub(super) fn min_ack_deadline_seconds(&self) -> u32 {
        if self.emulator { 1 } else { MIN_ACK_DEADLINE_SECONDS }
    }

    pub(super) fn stream_deadline_ms(&self, seconds: i32) -> Result<u64, DeadlineError> {
        lease::bounded_deadline_ms(seconds, self.min_ack_deadline_seconds())
    }
}

/// Reach of exactly-once leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Any node settles any lease.
    Cluster,
    /// Only the node that delivered a message settles it.
    Node,
}

impl Default for ConnectorConfig {
    fn default() -> Self {
        Self {
            default_ack_deadline_seconds: 10,
            max_outstanding_messages: 1000,
            max_inflight_per_subscription: 20_000,
            stream_close_seconds: 1800,
            max_message_bytes: 10_485_760,
            max_ack_extension_seconds: 0,
            min_ack_extension_seconds: 10,
            nack_bypasses_backoff: false,
            exactly_once_scope: Scope::Cluster,
            redeliver_acked_successors: true,
            redis_streams: false,
            redis_streams_max_length: 10_000,
            emulator: false,
            undo_window: Duration::ZERO,
            node_id: String::new(),
        }
    }
}
