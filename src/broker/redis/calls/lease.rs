//! Leasing and reading messages.

use std::collections::BTreeMap;

use bytes::Bytes;
use redis::Cmd;

use super::{Argument, NEVER, Response, Updated, Values, call, record, response};
use crate::broker::{
    DeliveryState, EngineError, LeaseStart,
    redis::codec::{FLAG_GIVEN, Reader, Set, Stored},
};

call! {
    /// Leases messages for one or more sessions of this node, and returns a [`Share`] for each.
    ///
    /// A retry would lease further messages, so a lost response fails the call. The sessions then become *suspects*, and
    /// [`RecoverSession`] releases what they may have been given, without counting an attempt.
    pub struct Lease<'a> {
        /// The call fails if the queue has a later version of the subscription's record. 0 accepts any.
        pub record_version: u64,
        /// Waiting sessions of this node that are not part of the call. Redis leaves them a share.
        pub other_waiting: usize,
        /// One of those has no call of its own that would register the node as waiting.
        pub has_idle_other: bool,
        /// This and the next two withdraw a standing request, as in [`Withdraw`].
        pub latest_standing: Option<u64>,
        pub claimed_chunk: u64,
        pub claimed_lease: u64,
        /// If the call empties the queue, the rest of the demand becomes a standing request with this ID.
        pub next_standing: Option<u64>,
        pub demands: &'a [SessionDemand],
    }
    function: "landline_lease",
    response: Updated<Vec<Share>>,
    on_lost_response: Fail,
    replicas: AwaitedOnDelivery,
}

record! {
    /// The part of a `Demand` that Redis needs. A handoff uses only the fields that `lua/handoff.lua` stores.
    pub struct SessionDemand {
        pub session: [u8; 8],
        pub max_messages: usize,
        pub max_bytes: u64,
        pub deadline_ms: u64,
        pub max_inflight: u64,
        /// The session waits to be woken if it gets nothing.
        pub waits: bool,
        pub is_stream: bool,
        /// This and `unreserved` are its fair share, or 0.
        pub per_key: usize,
        pub unreserved: usize,
        pub max_per_line: Option<usize>,
        pub run_length: Option<usize>,
        pub max_per_key: Option<usize>,
        pub has_key_windows: bool,
        pub in_cooldown: InCooldown,
    }
}

/// The attempt and sequence of each redelivery that a session must leave to others.
pub struct InCooldown(pub Vec<(u32, u64)>);

impl Argument for InCooldown {
    fn write(&self, command: &mut Cmd) {
        let mut packed = Vec::new();
        for (attempt, sequence) in &self.0 {
            packed.extend(attempt.to_le_bytes());
            packed.extend(NEVER.min(*sequence).to_le_bytes());
        }
        command.arg(packed);
    }
}

/// What one session got. A handoff forwards this to nodes of other builds, so its encoding must not change.
pub struct Share {
    pub lease: u64,
    pub deadline_at_ms: u64,
    pub has_dead_letter_policy: bool,
    /// The call stopped before it had looked at all new messages.
    pub is_incomplete: bool,
    /// The queue has nothing more to deliver, and the node is registered as waiting.
    pub is_drained: bool,
    pub is_exactly_once: bool,
    /// Messages were left to other sessions because of their cooldown.
    pub has_skipped: bool,
    /// An estimate of the messages' size.
    pub bytes: u64,
    pub chunks: Vec<LeasedChunk>,
    /// The payloads that were small enough to be part of the response.
    pub inline: Vec<Bytes>,
}

impl Response for Share {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        let mut values = values.take_list()?;
        let packed: Bytes = values.take()?;

        let mut from = Reader(&packed);
        let lease = from.u64()?;
        let deadline_at_ms = from.u64()?;
        let max_attempts = from.u32()?;
        let flags = from.u8()?;
        let bytes = from.u64()?;
        let chunk_count = from.u16()?;

        Ok(Self {
            lease,
            deadline_at_ms,
            has_dead_letter_policy: max_attempts > 0,
            is_incomplete: flags & 1 != 0,
            is_drained: flags & 2 != 0,
            is_exactly_once: flags & 4 != 0,
            has_skipped: flags & 8 != 0,
            bytes,
            chunks: (0..chunk_count).map(|_| values.take()).collect::<Result<_, _>>()?,
            inline: values.take_rest()?,
        })
    }
}

impl Share {
    pub fn messages(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.set.len()).sum()
    }

    pub fn last_chunk(&self) -> u64 {
        self.chunks.last().map_or(0, |chunk| chunk.stored.chunk)
    }

    pub fn is_all_inline(&self) -> bool {
        self.chunks.iter().all(|chunk| chunk.stored.flags & FLAG_GIVEN != 0)
    }
}

pub struct LeasedChunk {
    pub stored: Stored,
    pub set: Set,
    /// Of the redelivered messages, by index.
    pub failures: BTreeMap<u16, Failures>,
}

/// The failed deliveries of a message.
#[derive(Clone, Copy, Default)]
pub struct Failures {
    pub total: u32,
    /// Those under a dead-letter policy.
    pub counted: u32,
}

impl Failures {
    fn read(from: &mut Reader) -> Result<Self, EngineError> {
        Ok(Self { total: from.u16()?.into(), counted: from.u16()?.into() })
    }
}

impl Response for LeasedChunk {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        let packed: Bytes = values.take()?;
        let mut from = Reader(&packed);
        let stored = Stored::read(&mut from)?;
        let list_bytes = from.u16()?;
        let set = Set::read(&mut from)?;

        let mut list = Reader(from.bytes(list_bytes.into())?);
        let mut failures = BTreeMap::new();
        while !list.is_empty() {
            failures.insert(list.u16()?, Failures::read(&mut list)?);
        }
        Ok(Self { stored, set, failures })
    }
}

call! {
    /// Releases the leases of a session that are later than the last one that the node knows.
    pub struct RecoverSession {
        pub session: [u8; 8],
        pub last_lease: u64,
    }
    function: "landline_recover",
    response: Updated<()>,
    on_lost_response: Retry,
    replicas: Awaited,
}

call! {
    /// Ends the node's standing request, unless it is newer than this, and releases what was handed off after a chunk.
    pub struct Withdraw {
        pub standing: u64,
        pub claimed_chunk: u64,
        /// Of the latest claim under any request. A failover can bring back an earlier request, whose claims must stand.
        pub claimed_lease: u64,
    }
    function: "landline_withdraw",
    response: Updated<()>,
    on_lost_response: Retry,
    replicas: NotAwaited,
}

call! {
    /// Leases dead letters for forwarding. Those of a lost response are offered again after `hold_ms`.
    pub struct TakeDeadLetters {
        pub max_messages: usize,
        pub hold_ms: u64,
        pub max_bytes: u64,
    }
    function: "landline_take_dead",
    response: Updated<TakenLetters>,
    on_lost_response: Retry,
    replicas: Awaited,
}

pub struct TakenLetters(pub Vec<TakenLetter>);

impl Response for TakenLetters {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        values.take().map(Self)
    }

    fn needs_replicas(&self) -> bool {
        !self.0.is_empty()
    }
}

pub struct TakenLetter {
    pub stored: Stored,
    /// Has one message.
    pub set: Set,
    pub lease: u64,
    pub failures: Failures,
}

impl Response for TakenLetter {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        let packed: Bytes = values.take()?;
        let mut from = Reader(&packed);
        Ok(Self {
            stored: Stored::read(&mut from)?,
            set: Set::from_sorted(&[from.u16()?]),
            lease: from.u64()?,
            failures: Failures::read(&mut from)?,
        })
    }
}

call! {
    /// Finds unacknowledged messages from a sequence on, and changes nothing.
    pub struct PeekMessages {
        pub from: u64,
        pub max_messages: usize,
        pub max_bytes: u64,
    }
    function: "landline_peek",
    response: PeekedPage,
    on_lost_response: Fail,
    replicas: NotAwaited,
}

response! {
    pub struct PeekedPage {
        pub next: Option<u64>,
        pub chunks: Vec<PeekedChunk>,
    }
}

pub struct PeekedChunk {
    pub stored: Stored,
    pub set: Set,
    /// The delivery state and the failed deliveries of each message in the set.
    pub states: Vec<(DeliveryState, u32)>,
}

impl Response for PeekedChunk {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        let packed: Bytes = values.take()?;
        let mut from = Reader(&packed);
        let stored = Stored::read(&mut from)?;
        let count = from.u16()?;
        let set = Set::read(&mut from)?;

        let mut states = Vec::with_capacity(count.into());
        for _ in 0..count {
            let standing = match (from.u8()?, from.u64()?) {
                (b'L', deadline_at_ms) => {
                    let began = LeaseStart { at_ms: from.u64()?, lease: from.u64()?, session: from.u32()? };
                    DeliveryState::Leased { deadline_at_ms, began }
                }
                (b'D', until_ms) => DeliveryState::Delayed { until_ms },
                (b'N', _) => DeliveryState::InLine,
                (b'X', _) => DeliveryState::Dead,
                _ => DeliveryState::Waiting,
            };
            states.push((standing, from.u16()?.into()));
        }
        Ok(Self { stored, set, states })
    }
}
