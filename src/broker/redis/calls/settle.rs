//! Acks, nacks and other changes of leases. A token applies only to its own lease, so all of them can be retried.

use std::collections::BTreeMap;

use bytes::Bytes;
use redis::Cmd;

use super::{Argument, NEVER, Response, Updated, Values, call};
use crate::broker::{
    EngineError, LeaseToken, Outcome,
    redis::codec::{Group, Reader, Set},
};

call! {
    pub struct Acknowledge<'a> {
        pub groups: &'a [Group],
    }
    function: "landline_acknowledge",
    response: Updated<Vec<GroupOutcome>>,
    on_lost_response: Retry,
    replicas: Awaited,
}

call! {
    /// Keeps the messages whose ack would overtake an earlier message of their ordering key, as early acks.
    pub struct AcknowledgeInOrder<'a> {
        pub groups: &'a [Group],
    }
    function: "landline_acknowledge_in_order",
    response: Updated<Vec<GroupOutcome>>,
    on_lost_response: Retry,
    replicas: Awaited,
}

call! {
    /// Sets the ack deadline, counted from now.
    pub struct Extend<'a> {
        pub deadline_ms: u64,
        /// Limits the lease's total duration, unless it is 0.
        pub max_life_ms: u64,
        pub groups: &'a [Group],
    }
    function: "landline_extend",
    response: Updated<Vec<GroupOutcome>>,
    on_lost_response: Retry,
    replicas: Awaited,
}

call! {
    pub struct Nack<'a> {
        /// `None` skips the retry policy's backoff.
        pub min_backoff_ms: Option<u64>,
        /// See `AckOrder::ByKey`.
        pub is_by_key: bool,
        pub groups: &'a [Group],
    }
    function: "landline_nack",
    response: Updated<Vec<GroupOutcome>>,
    on_lost_response: Retry,
    replicas: Awaited,
}

call! {
    /// Ends leases without counting an attempt. If a failover lost this, the session would get the later messages of an ordering
    /// key first.
    pub struct Release<'a> {
        pub groups: &'a [Group],
    }
    function: "landline_release",
    response: Updated<()>,
    on_lost_response: Retry,
    replicas: Awaited,
}

call! {
    /// Like [`Release`], but keeps each message until its time.
    pub struct Defer<'a> {
        /// If the queue has a later version of the subscription's record, the messages are released. 0 accepts any.
        pub record_version: u64,
        pub groups: &'a [DeferredGroup],
    }
    function: "landline_defer",
    response: Updated<()>,
    on_lost_response: Retry,
    replicas: Awaited,
}

call! {
    /// Tells which acks would overtake an earlier message of their ordering key.
    pub struct AckOrder<'a> {
        pub tokens: &'a [LeaseToken],
    }
    function: "landline_ack_order",
    response: Updated<Vec<Outcome>>,
    on_lost_response: Retry,
    replicas: NotAwaited,
}

call! {
    /// Removes forwarded dead letters, or returns them to the queue.
    pub struct SettleDeadLetters<'a> {
        pub forwarded: bool,
        pub tokens: &'a [LeaseToken],
    }
    function: "landline_settle_dead",
    response: Updated<()>,
    on_lost_response: Retry,
    replicas: Awaited,
}

pub struct DeferredGroup {
    pub group: Group,
    /// By the message's index.
    pub until_ms: BTreeMap<u16, u64>,
}

impl Argument for DeferredGroup {
    fn write(&self, command: &mut Cmd) {
        debug_assert!(self.until_ms.keys().copied().eq(self.group.set.iter()));

        let mut packed = self.group.encode();
        for &until_ms in self.until_ms.values() {
            packed.extend(until_ms.min(NEVER - 1).to_le_bytes());
        }
        command.arg(packed);
    }
}

impl Argument for LeaseToken {
    fn write(&self, command: &mut Cmd) {
        let index = self.sequence.saturating_sub(self.transaction) as u16;
        command.arg([&self.transaction.to_le_bytes()[..], &self.lease.to_le_bytes(), &index.to_le_bytes()].concat());
    }
}

#[derive(PartialEq, Eq)]
pub enum GroupOutcome {
    Done,
    /// Done, and the chunk has no unacknowledged message left.
    ChunkFinished,
    /// With exactly-once delivery, the leases of these messages were over.
    Late(Set),
}

impl Response for GroupOutcome {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        match &values.take::<Bytes>()?[..] {
            b"D" => Ok(Self::Done),
            b"F" => Ok(Self::ChunkFinished),
            b"I" => Ok(Self::Late(Set::everything())),
            [b'P', set @ ..] => Set::read(&mut Reader(set)).map(Self::Late),
            _ => Err(super::values::unexpected("the outcome of a group")),
        }
    }
}

impl Response for Outcome {
    fn decode(values: &mut Values) -> Result<Self, EngineError> {
        match &values.take::<Bytes>()?[..] {
            b"D" => Ok(Self::Done),
            b"R" => Ok(Self::Retry),
            b"I" => Ok(Self::Invalid),
            _ => Err(super::values::unexpected("the outcome of a token")),
        }
    }
}
