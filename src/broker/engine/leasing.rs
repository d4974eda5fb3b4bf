//! The arguments and results of leasing, acknowledging and seeking.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{records::QueueRef, session::Session};
use crate::{
    broker::common::{cooldown::Cooldown, fair_share::FairShare},
    model::EncodedMessage,
};

/// Engines group deadlines in spans of this length, so a lease can end this much late. `redis/lua/common.lua` has the same number.
pub(crate) const SPAN_MS: u64 = 50;

/// The most leased messages of a key, with [`KeyWindows::Always`]. `redis/lua/ordering.lua` has the same number.
pub(crate) const MAX_KEY_WINDOW: usize = 1000;

/// What a consumer asks for in one lease call.
#[derive(Debug, Clone)]
pub(crate) struct Demand {
    pub queue: QueueRef,
    pub session: Arc<Session>,
    /// At most this many messages, at least 1.
    pub max_messages: usize,
    /// Stop once this many encoded bytes are reached; the first message is given whatever its size.
    pub max_bytes: u64,
    /// Length of the lease, milliseconds.
    pub deadline_ms: u64,
    /// Leased messages the queue may have at any time, over all sessions and nodes.
    pub max_inflight: u64,
    /// Version of the subscription's record that the caller acts on; 0 for any. Where nodes share the
    /// store, the engine answers [`Stale`](super::EngineError::Stale) when it knows of a later one.
    pub record_version: u64,
    pub mode: LeaseMode,
    /// Makes ordering keys share a window of this many messages. With `None`, messages are leased oldest first.
    pub shared_window: Option<u64>,
    /// Limits the messages that the call takes from those that wait for one ordering key.
    pub max_per_line: Option<usize>,
    /// The call takes at most this many messages of each ordering key. It must not be combined with a shared window.
    pub run_length: Option<usize>,
    /// Limits the messages of one ordering key that are outstanding or acknowledged early.
    pub max_per_key: Option<usize>,
    pub key_windows: KeyWindows,
    /// Tells which redeliveries this consumer should leave to others for now.
    pub cooldown: Arc<Cooldown>,
}

impl Demand {
    pub(crate) fn is_streaming(&self) -> bool {
        self.mode != LeaseMode::Polling
    }

    /// The most leased messages of any key.
    pub(crate) fn key_limit(&self) -> Option<usize> {
        self.max_per_key.into_iter().chain((self.key_windows == KeyWindows::Always).then_some(MAX_KEY_WINDOW)).min()
    }

    pub(crate) fn fair_share(&self) -> Option<FairShare> {
        let window = self.shared_window.filter(|window| *window > 0)?;
        Some(FairShare::new(window, self.session.outstanding_messages()))
    }
}

/// After which failures an ordering key gets one message, and then more as they are acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyWindows {
    Never,
    /// A worker that crashes can take the acks of earlier messages with it. Those messages must then be delivered without the one
    /// that causes the crash, or they would use up their attempts. The consumer's nacks must have [`AckOrder::Any`].
    AfterExpiry,
    /// Also limits each key to [`MAX_KEY_WINDOW`].
    Always,
}

/// What an engine may assume about a consumer's next lease call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseMode {
    /// Nothing. The consumer acts on an empty result, so that must be exact.
    Polling,
    /// The consumer leases again whenever it is woken, until it is detached. The engine may return nothing while a wake-up is
    /// still on its way.
    Streaming,
    /// Like `Streaming`, and the engine may also lease in advance. If this node freezes, such leases last until their deadline.
    Prefetching,
}

/// Identifies one delivery of one message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LeaseToken {
    /// The engine's transaction: the chunk or batch the message was leased from.
    pub transaction: u64,
    /// The message's sequence in its queue.
    pub sequence: u64,
    /// The lease; a later lease of the same message has a larger one.
    pub lease: u64,
    /// Which delivery of the message this is, from 1.
    pub attempt: u32,
}

/// A leased message.
#[derive(Debug, Clone)]
pub struct Leased {
    pub token: LeaseToken,
    /// When the lease ends.
    pub deadline_at_ms: u64,
    /// What the client is told: 1 plus the deliveries that failed under a dead-letter policy; 0 without such a policy.
    pub delivery_attempt: u32,
    /// The stored encoding of the message, id and publish time included.
    pub message: Bytes,
}

/// Whether an engine may hold back an ack or a deadline change. The connector decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    Now,
    /// No delivery depends on the call, so it may wait some milliseconds to share a sync, a statement or a round trip.
    CanWait,
}

/// Whether an ack or a nack may overtake an unacknowledged message of its ordering key. Exactly-once delivery ignores this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckOrder {
    Any,
    /// An acknowledged message returns if an earlier one fails. The nack of a message that returns anyway uses no attempt.
    ByKey,
}

impl AckOrder {
    /// Calls `acknowledge` for each token, the earliest message first if that matters. Returns the outcomes in the tokens' order.
    pub(crate) fn settle(self, tokens: &[LeaseToken], mut acknowledge: impl FnMut(LeaseToken) -> Outcome) -> Vec<Outcome> {
        if self == Self::Any || tokens.is_sorted_by_key(|token| token.sequence) {
            return tokens.iter().copied().map(acknowledge).collect();
        }

        let mut indexes: Vec<usize> = (0..tokens.len()).collect();
        indexes.sort_by_key(|index| tokens[*index].sequence);

        let mut outcomes = vec![Outcome::Done; tokens.len()];
        for index in indexes {
            outcomes[index] = acknowledge(tokens[index]);
        }
        outcomes
    }
}

/// What became of one token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Done, or had been done before.
    Done,
    /// The lease is over (expired, returned, replaced by a newer one, purged) and the queue is exactly-once, or the
    /// message can't be found. Nothing changed.
    Invalid,
    /// The broker could not tell; the client should ask again.
    Retry,
}

/// A change of one lease's deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadlineChange {
    pub token: LeaseToken,
    /// The lease ends this long from now; 0 gives the message back as a failed delivery (nack).
    pub deadline_ms: u64,
    /// How long a message that is given back waits.
    pub backoff: Backoff,
    /// The lease ends at the latest this long after it was given; 0 sets no such bound.
    pub max_life_ms: u64,
    /// The same for all changes of a call.
    pub order: AckOrder,
}

/// A leased message whose time has not come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Deferral {
    pub token: LeaseToken,
    pub until_ms: u64,
}

/// How long a failed message waits for its next delivery.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Backoff {
    /// As the queue's retry policy says; without one, not at all.
    #[default]
    Policy,
    /// Not at all.
    None,
    /// As the policy says, and at least this many milliseconds.
    AtLeast(u64),
}

/// Which messages a queue may get.
pub type Filter = Arc<dyn Fn(&EncodedMessage) -> bool + Send + Sync>;

/// Where a seek goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SeekTarget {
    /// Messages published before this time count as acknowledged, the others as not. Milliseconds, rounded up.
    Time(u64),
    /// The state copied under this snapshot incarnation.
    Snapshot(u64),
}

/// A message that reached its last delivery attempt.
#[derive(Debug, Clone)]
pub struct DeadLetter {
    pub token: LeaseToken,
    /// Deliveries that were tried.
    pub attempts: u32,
    pub message: Bytes,
}
