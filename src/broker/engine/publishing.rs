//! The arguments and results of a publish.

use std::{sync::Arc, time::Duration};

use super::{
    deduplication::Keys,
    records::{QueueRef, TopicRef},
};
use crate::{broker::common::matches::Matches, budget::Reservation, model::EncodedMessage};

/// The longest time that a change waits for a publish that holds its topic's route.
pub(crate) const MAX_ROUTE_HOLD: Duration = Duration::from_secs(1);

/// Messages for one topic and the queues that take them.
#[derive(Clone)]
pub struct Append {
    pub topic: TopicRef,
    pub messages: Vec<EncodedMessage>,
    /// The queues attached to the topic as the caller knows them.
    pub targets: Vec<Target>,
    /// Version of the [`Route`] the caller used; the engine answers [`Stale`](super::EngineError::Stale) when it is out of date.
    pub route_version: u64,
    /// With keys, a message whose key the topic already has is not stored. A duplicate is confirmed only once its first copy is
    /// durable for all targets, and an append that is rejected records no key.
    pub keys: Option<Keys>,
    /// What the queues with a filter take.
    pub matches: Matches,
    /// The messages are forwarded dead letters, for which an engine may keep space in reserve.
    pub may_use_reserve: bool,
    /// The memory of the client's request. An engine that keeps the messages after its caller has left must keep this too.
    pub reservation: Option<Arc<Reservation>>,
}

impl Append {
    /// An append without duplicate detection, filtered queues or reserved memory.
    pub(crate) fn new(topic: TopicRef, messages: Vec<EncodedMessage>, targets: Vec<Target>, route_version: u64) -> Self {
        let matches = Matches::default();
        Self { topic, messages, targets, route_version, keys: None, matches, may_use_reserve: false, reservation: None }
    }
}

/// One queue of an append.
#[derive(Debug, Clone)]
pub struct Target {
    pub queue: QueueRef,
    /// Indexes of the messages that the queue's filter keeps out, ascending. They never become backlog.
    pub filtered: Vec<u32>,
}

/// The queues attached to a topic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Route {
    /// Increases when a queue is attached or removed. It also increases after the topic's record is updated and before that change
    /// returns, which is optional unless nodes share the store.
    pub version: u64,
    /// The subscriptions, sorted by name.
    pub subscriptions: Vec<Attached>,
}

/// A subscription whose queue is attached to a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attached {
    /// Full name.
    pub name: String,
    /// Incarnation of its queue.
    pub incarnation: u64,
}

/// What an append assigned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Appended {
    /// One id a message, in order; the wire form is the decimal number. That of a duplicate is the first copy's.
    pub message_ids: Vec<u64>,
    /// The publish time all of them share.
    pub publish_time_ms: u64,
    /// Ascending indexes of the messages that were not stored, because they are duplicates.
    pub duplicates: Vec<u32>,
    /// How many unexpired keys this append has pushed past the limit.
    pub forgotten: u64,
}

impl Appended {
    /// The result for messages that were all stored.
    pub(crate) fn new(message_ids: Vec<u64>, publish_time_ms: u64) -> Self {
        Self { message_ids, publish_time_ms, duplicates: Vec::new(), forgotten: 0 }
    }
}
