//! What an engine reports about its queues and itself.

use bytes::Bytes;

use super::records::QueueRef;
use crate::{broker::common::seq_set::SeqSet, model::meter::HistogramView};

/// A request to look at messages without touching them.
#[derive(Debug, Clone)]
pub struct PeekRequest {
    pub queue: QueueRef,
    /// Only messages from this place on; 0 begins with the oldest.
    pub from: u64,
    /// At most this many, at least 1.
    pub max_messages: usize,
    /// Stop once this many encoded bytes are reached; the first message is given whatever its size.
    pub max_bytes: u64,
}

/// Where an unacknowledged message is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeliveryState {
    /// Anybody may get it.
    Waiting,
    /// It waits for an earlier message of its ordering key: to be delivered or, after an early ack, to be removed.
    InLine,
    /// Its backoff has not ended.
    Delayed { until_ms: u64 },
    /// A consumer has it, or had it until then and nobody was told yet.
    Leased { deadline_at_ms: u64, began: LeaseStart },
    /// It waits to be forwarded to the dead-letter topic.
    Dead,
}

/// When and to whom a message was leased.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseStart {
    /// When the lease began.
    pub at_ms: u64,
    /// A later lease has a larger number.
    pub lease: u64,
    /// The low half of the session's ID.
    pub session: u32,
}

/// A message as it lies in its queue.
#[derive(Debug, Clone)]
pub struct Peeked {
    /// Its place.
    pub sequence: u64,
    pub standing: DeliveryState,
    /// Deliveries that failed.
    pub failures: u32,
    /// The stored encoding of the message, id and publish time included.
    pub message: Bytes,
}

/// Messages that were looked at, in the order of their places.
#[derive(Debug, Clone, Default)]
pub struct Peek {
    pub messages: Vec<Peeked>,
    /// Where to go on; none when there is nothing more.
    pub next: Option<u64>,
}

/// A queue's state for metrics and operators.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueStats {
    /// Messages neither acknowledged nor dropped, leased ones included.
    pub undelivered_messages: u64,
    /// Their encoded bytes.
    pub backlog_bytes: u64,
    /// Publish time of the oldest of them.
    pub oldest_unacked_ms: Option<u64>,
    /// Messages under lease.
    pub outstanding_messages: u64,
    /// Messages waiting for their backoff to end. Of a blocked ordering key, only the first message counts.
    pub delayed_messages: u64,
    /// Ordering keys whose first message is in backoff.
    pub blocked_ordering_keys: u64,
    /// Messages waiting to be forwarded to the dead-letter topic.
    pub dead_letters: u64,
    /// Acknowledged messages kept for seeking.
    pub retained_acked_messages: u64,
    /// Leases that ran out since this engine was opened; none where the engine does not count them. Of several nodes on one
    /// store, each counts those it noticed first.
    pub expired_leases: Option<u64>,
    /// When the queue was last used: a session was attached, something was leased, settled, sought or changed, or
    /// the subscription was otherwise used. Now, while a session is attached.
    pub last_active_ms: u64,
}

impl QueueStats {
    /// Messages that are neither leased, in backoff nor dead letters.
    pub(crate) fn waiting(&self) -> u64 {
        self.undelivered_messages.saturating_sub(self.outstanding_messages + self.delayed_messages + self.dead_letters)
    }
}

/// How many of a queue's messages that are not deferred [`ScheduleStats`] lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listing {
    /// This is quick, and `unlisted` is roughly the number of deferred messages and of those behind them.
    Nothing,
    /// The first few messages of each ordering key are enough.
    Heads,
    /// As many as the engine can tell.
    All,
}

/// The state of a queue whose messages may be deferred.
#[derive(Debug, Clone, Default)]
pub(crate) struct ScheduleStats {
    /// Deferred messages count as undelivered here, but not as delayed.
    pub stats: QueueStats,
    /// As configured; `None` if the engine cannot tell.
    pub retention_ms: Option<u64>,
    pub retains_acked: bool,
    /// The first lease number after the last seek; `None` if the next seek may leave it unchanged.
    pub seek_barrier: Option<u64>,
    /// So many messages wait for their keys that the engine reads no new ones.
    pub is_throttled: bool,
    /// The offsets, for a [`PeekRequest`], of the messages that are neither deferred nor behind a deferred message of their key.
    /// Those that are, are listed if they are unread or their key has messages outstanding. Some offsets may have no message.
    pub listed: SeqSet,
    /// The hashes of the keys whose last messages are not listed, although they are not deferred.
    pub cut_keys: Vec<u64>,
    /// The first unread offset. Listed messages from here on can follow the unlisted ones of a cut key.
    pub cursor: u64,
    /// The unacknowledged messages that are not listed.
    pub unlisted: u64,
}

impl ScheduleStats {
    /// Lists every offset, including those of deferred messages.
    pub fn list_everything(&mut self) {
        self.listed.insert_range(0..1 << 62);
        self.cut_keys.clear();
        self.unlisted = 0;
    }
}

/// Something an engine tells of itself, for operators.
#[derive(Debug, Clone, PartialEq)]
pub struct Metric {
    /// The metric's name without the prefix `landline_broker_`. A counter's ends in `_total`, others in their unit.
    pub name: &'static str,
    /// One sentence without its full stop.
    pub about: &'static str,
    pub value: MetricValue,
}

/// A measure's kind and value.
#[derive(Debug, Clone, PartialEq)]
pub enum MetricValue {
    /// Only grows, from 0 at the start of the process.
    Counter(u64),
    Gauge(f64),
    Histogram(HistogramView),
}
