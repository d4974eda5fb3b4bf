//! Stored resource records, and what changing one does to topics and queues.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::{RetryPolicy, names::full_name};

/// Kinds of stored resource records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Kind {
    Topic,
    Subscription,
    Snapshot,
    Schema,
    /// An access policy, named by the full name of its resource.
    Policy,
    /// Anything the server keeps for itself, such as signing keys.
    System,
}

/// A stored resource record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Full resource name.
    pub name: String,
    /// Grows by at least one with every write of this name, also across delete and re-creation.
    pub version: u64,
    pub body: Bytes,
}

/// What the record of every resource has, whatever its kind.
#[derive(Deserialize)]
pub(crate) struct Identity {
    pub incarnation: u64,
}

impl Record {
    /// The incarnation of the resource, or `None` if the body is not that of a resource.
    pub(crate) fn incarnation(&self) -> Option<u64> {
        #[derive(Deserialize)]
        struct Body {
            resource: Identity,
        }
        serde_json::from_slice::<Body>(&self.body).ok().map(|body| body.resource.incarnation)
    }
}

/// The version a record must have for a change to be carried out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expect {
    /// There is no such record.
    Absent,
    /// There is one, of this version.
    Version(u64),
}

/// One atomic change of one record together with its effect on the queues.
#[derive(Debug, Clone)]
pub struct Change {
    pub kind: Kind,
    /// Full resource name.
    pub name: String,
    pub expect: Expect,
    /// The new body; `None` deletes the record.
    pub body: Option<Bytes>,
    pub effect: Effect,
    pub placement: Placement,
    /// Offers all deferred messages of the queue that the change configures. Backoffs are unaffected.
    pub wakes_deferred: bool,
}

impl Change {
    pub(crate) fn new(kind: Kind, name: String, expect: Expect, body: Option<Bytes>, effect: Effect) -> Self {
        Self { kind, name, expect, body, effect, placement: Placement::default(), wakes_deferred: false }
    }

    pub(crate) fn placed(self, placement: Placement) -> Self {
        Self { placement, ..self }
    }

    pub(crate) fn waking_deferred(self) -> Self {
        Self { wakes_deferred: true, ..self }
    }
}

/// Where a store puts a new queue or topic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Placement {
    /// On its topic's shard, where a publish costs least.
    #[default]
    Colocated,
    /// On any shard, so that the topic is not limited to one.
    Spread,
    /// A topic takes over the log of the deleted topic with its incarnation. The queues that remain, unless they were detached,
    /// are attached again and keep their messages.
    Former,
}

/// What a record's change means for the queues.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Effect {
    None,
    /// Creates the topic's message log or changes its retention.
    OpenTopic(TopicConfig),
    /// Forgets the topic's log; queues keep what they have.
    CloseTopic(TopicRef),
    /// Creates the queue, attached to its topic from now on, or changes its configuration.
    OpenQueue(QueueConfig),
    /// Drops the queue's backlog and stops further appends; the queue stays known.
    DetachQueue(QueueRef),
    /// Forgets the queue.
    CloseQueue(QueueRef),
    /// Copies the queue's acknowledgement state under the snapshot's incarnation.
    TakeSnapshot {
        snapshot: u64,
        queue: QueueRef,
    },
    /// Forgets the copy.
    DropSnapshot {
        snapshot: u64,
        topic: TopicRef,
    },
}

/// A topic as the broker knows it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TopicRef {
    /// `project/id`, the part of the channel name between the braces.
    pub channel: Arc<str>,
    pub incarnation: u64,
}

/// A queue as the broker knows it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct QueueRef {
    /// `project/id`, the part of the channel name between the braces.
    pub channel: Arc<str>,
    pub incarnation: u64,
}

impl QueueRef {
    pub(crate) fn subscription_name(&self) -> String {
        full_name(&self.channel, "subscriptions")
    }
}

/// Settings of a topic's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicConfig {
    pub topic: TopicRef,
    /// How long messages stay for seeking whatever the queues do; `None` keeps none.
    pub retention_ms: Option<u64>,
}

/// Settings of a queue that the engine itself acts on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueConfig {
    pub queue: QueueRef,
    pub topic: TopicRef,
    pub ordered: bool,
    pub exactly_once: bool,
    pub retry: Option<RetryPolicy>,
    /// Delivery attempts before a message becomes a dead letter; `None` without a dead-letter policy.
    pub max_delivery_attempts: Option<u32>,
    pub retention_ms: u64,
    pub retain_acked: bool,
}

/// Something happened that other parts want to know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A record was written or deleted, perhaps by another node.
    RecordChanged { kind: Kind, name: String },
    /// Messages of this queue wait to be forwarded to the dead-letter topic.
    DeadLetters(QueueRef),
    /// Anything may have changed: drop what is remembered and read again.
    Reset,
}
