//! The public [`Broker`] trait and its types. [`native`] implements it for the engines, and [`foreign`] makes an engine of a
//! program's own implementation.

mod foreign;
mod native;
#[cfg(test)]
pub(crate) mod tests;

use std::{collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use tokio::sync::broadcast;

pub use self::native::inspect;
use self::{foreign::Foreign, native::Exposed};
use crate::broker::{
    Append, Appended, Capabilities, Change, DeadLetter, DeadlineChange, Engine, EngineError, Event, Filter, Guarantee, Kind,
    LeaseToken, Leased, Measure, Outcome, Peek, PeekRequest, QueueRef, QueueStats, Record, Route, SeekTarget, Session, TopicRef,
};

/// The engine behind a broker: the crate's own if it is one, so that it keeps all its abilities, and otherwise an adapter.
pub(crate) fn into_engine(broker: Arc<dyn Broker>) -> Arc<dyn Engine> {
    match broker.clone().into_native() {
        Some(Native(engine)) => engine,
        None => Arc::new(Foreign(broker)),
    }
}

pub(crate) fn from_engine(engine: Arc<dyn Engine>) -> Arc<dyn Broker> {
    Arc::new(Exposed(engine))
}

/// Carries the private trait through the public one. Programs cannot name it.
pub struct Native(Arc<dyn Engine>);

/// Why the broker did not do what was asked. The text is for the log; the connector chooses what callers see.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BrokerError {
    /// The store can't be reached or is still recovering. The call may have taken effect, so retrying an append can store its
    /// messages twice.
    #[error("broker unavailable: {0}")]
    Unavailable(String),
    /// There is no room for more messages (disk full, Redis out of memory). Nothing changed.
    #[error("broker full: {0}")]
    Full(String),
    /// The topic, queue or snapshot of this name and incarnation does not exist.
    #[error("no such topic, queue or snapshot")]
    Gone,
    /// The record exists already, or its version is not the expected one.
    #[error("record conflict: current version {0}")]
    Conflict(u64),
    /// The caller's view of the topic, its subscriptions or the queue's subscription is out of date: read the records again
    /// and repeat.
    #[error("stale view of a record")]
    Stale,
    /// Stored data is damaged or of an unknown format.
    #[error("{prefix}{0}", prefix = if self.is_unsupported_version() { "" } else { "stored data damaged: " })]
    Damaged(String),
}

impl BrokerError {
    /// Intact data in a format that a later release wrote.
    pub fn unsupported_version(detail: impl std::fmt::Display) -> Self {
        Self::Damaged(format!("{}{detail}", EngineError::UNSUPPORTED_VERSION))
    }

    /// Whether the data needs a later release, as opposed to being corrupt.
    pub fn is_unsupported_version(&self) -> bool {
        matches!(self, Self::Damaged(text) if text.starts_with(EngineError::UNSUPPORTED_VERSION))
    }
}

impl From<EngineError> for BrokerError {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::Unavailable(text) => Self::Unavailable(text),
            EngineError::Full(text) => Self::Full(text),
            EngineError::Gone => Self::Gone,
            EngineError::Conflict(version) => Self::Conflict(version),
            EngineError::Stale => Self::Stale,
            EngineError::Damaged(text) => Self::Damaged(text),
            EngineError::UnsupportedVersion(detail) => Self::unsupported_version(detail),
        }
    }
}

impl From<BrokerError> for EngineError {
    fn from(error: BrokerError) -> Self {
        match error {
            BrokerError::Unavailable(text) => Self::Unavailable(text),
            BrokerError::Full(text) => Self::Full(text),
            BrokerError::Gone => Self::Gone,
            BrokerError::Conflict(version) => Self::Conflict(version),
            BrokerError::Stale => Self::Stale,
            BrokerError::Damaged(text) => Self::unreadable(text),
        }
    }
}

/// A request for messages.
#[derive(Debug, Clone)]
pub struct LeaseRequest {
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
    /// Version of the subscription's record that the caller acts on; 0 for any. Where [nodes share](Broker::is_shared) the
    /// store, the engine answers [`BrokerError::Stale`] when it knows of a later one.
    pub record_version: u64,
}

/// A store of resources and queues. Every method may answer [`BrokerError::Unavailable`].
///
/// All futures may be dropped at any point: what was asked for then happens or not, and a lease that nobody received is
/// given back uncounted.
///
/// A program passes a broker to [`Connector::open`](crate::connector::Connector::open), and calls [`close`](Self::close) after the
/// connector's drain. The other methods are for the connector, and most of their types are hidden from this documentation.
#[async_trait]
pub trait Broker: Send + Sync + 'static {
    /// Reads one record.
    async fn get(&self, kind: Kind, name: &str) -> Result<Option<Record>, BrokerError>;

    /// Reads up to `limit` records whose names start with `prefix` and sort after `after`, in byte order of their names.
    async fn list(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, BrokerError>;

    /// Carries out one change and answers the record's new version.
    ///
    /// # Errors
    /// [`BrokerError::Conflict`] when the expectation does not hold, which is as durable as a change; [`BrokerError::Gone`]
    /// when the effect names something that does not exist.
    async fn change(&self, change: Change) -> Result<u64, BrokerError>;

    /// Follows what happens. A receiver that falls behind must treat that as [`Event::Reset`].
    fn events(&self) -> broadcast::Receiver<Event>;

    /// The broker's clock.
    fn now_ms(&self) -> u64;

    /// Reads the store's clock again, and returns the time by which expired resources may be deleted. Internal to this crate.
    #[doc(hidden)]
    async fn cleanup_ms(&self) -> Result<u64, BrokerError> {
        Ok(self.now_ms())
    }

    /// Answers once the store has proved that it works.
    async fn ready(&self) -> Result<(), BrokerError>;

    /// Reads which subscriptions are attached to a topic.
    async fn route(&self, topic: &TopicRef) -> Result<Route, BrokerError>;

    /// Stores messages durably, all or none, and makes them available to the targets.
    async fn append(&self, append: Append) -> Result<Appended, BrokerError>;

    /// The same for forwarded dead letters, for which an engine may keep space in reserve.
    async fn append_dead_letters(&self, append: Append) -> Result<Appended, BrokerError> {
        self.append(append).await
    }

    /// Tells the engine that a session waits on a queue. It is woken when a lease may give it something: fairly, in turn,
    /// and only as many sessions as there is work for.
    fn attach(&self, queue: &QueueRef, session: &Arc<Session>);

    /// The session is over: its outstanding messages keep their leases but count for nobody.
    fn detach(&self, queue: &QueueRef, session: &Arc<Session>);

    /// Counts as use of the queue, for the expiration of idle subscriptions.
    async fn touch(&self, queue: &QueueRef) -> Result<(), BrokerError>;

    /// The attached session will not lease for a while: until it does, it is not woken for messages, and a wake it was given
    /// goes to another. Engines that wake every session need not do anything.
    fn rest(&self, _queue: &QueueRef, _session: &Arc<Session>) {}

    /// Leases available messages; an empty answer means that there are none for this session, which is woken later if it
    /// is attached.
    async fn lease(&self, request: LeaseRequest) -> Result<Vec<Leased>, BrokerError>;

    /// Removes messages. One outcome a token, in order. On a queue that is not exactly-once a late token still removes its
    /// message, unless a seek came between.
    async fn acknowledge(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<Vec<Outcome>, BrokerError>;

    /// Tells whether acknowledging these tokens together would overtake an unacknowledged message of the same ordering key.
    /// Changes nothing. Each outcome is [`Outcome::Done`] if not, [`Outcome::Retry`] if so, and [`Outcome::Invalid`] if the
    /// token's lease is over.
    async fn ack_order(&self, _queue: &QueueRef, tokens: &[LeaseToken]) -> Result<Vec<Outcome>, BrokerError> {
        Ok(vec![Outcome::Done; tokens.len()])
    }

    /// Moves deadlines. One outcome a change, in order. Extending or shortening a lease that is over does nothing.
    async fn modify_deadlines(&self, queue: &QueueRef, changes: &[DeadlineChange]) -> Result<Vec<Outcome>, BrokerError>;

    /// Gives back messages that never reached a consumer: available at once, and the delivery does not count.
    async fn release(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<(), BrokerError>;

    /// Moves a queue to another point of its retained messages. Every lease ends, and late tokens no longer settle anything.
    ///
    /// # Errors
    /// [`BrokerError::Gone`] for an unknown snapshot.
    async fn seek(&self, queue: &QueueRef, target: SeekTarget) -> Result<(), BrokerError> {
        self.seek_filtered(queue, target, None).await
    }

    /// The same for a queue that takes only some of its topic's messages. A seek may reach what was published before the queue
    /// was there, or what another one's snapshot held; of that it gets what the filter lets pass.
    async fn seek_filtered(&self, queue: &QueueRef, target: SeekTarget, filter: Option<Filter>) -> Result<(), BrokerError>;

    /// Takes up to `max` dead letters; each comes again after `hold` unless it is settled.
    async fn take_dead_letters(&self, queue: &QueueRef, max: usize, hold: Duration) -> Result<Vec<DeadLetter>, BrokerError>;

    /// Settles dead letters: forwarded ones are removed, the others go back into the queue for another delivery.
    async fn settle_dead_letters(&self, queue: &QueueRef, tokens: &[LeaseToken], forwarded: bool) -> Result<(), BrokerError>;

    /// The queue's state now.
    async fn stats(&self, queue: &QueueRef) -> Result<QueueStats, BrokerError>;

    /// The statistics of those queues, by incarnation, that the engine can report in bulk. The others need
    /// [`stats`](Self::stats). The time of last use may lag by some minutes.
    async fn quiet_stats(&self, _queues: &[QueueRef]) -> Result<HashMap<u64, QueueStats>, BrokerError> {
        Ok(HashMap::new())
    }

    /// Looks at the unacknowledged messages of a queue, leased ones included, as they lie there now. No lease, count or time of
    /// the queue changes by it. Between two calls messages come, go and, by a seek, take other places.
    async fn peek(&self, request: PeekRequest) -> Result<Peek, BrokerError>;

    /// Whether other nodes may work on the same store.
    fn is_shared(&self) -> bool {
        false
    }

    /// The engine's name and fixed properties.
    fn capabilities(&self) -> Capabilities {
        if self.is_shared() { Capabilities::shared("external") } else { Capabilities::local("embedded") }
    }

    /// The durability in effect, as last observed; `None` if the engine does not report it. Does not block.
    fn guarantee(&self) -> Option<Guarantee> {
        None
    }

    /// The engine's own state on this node. Takes no time.
    fn measures(&self) -> Vec<Measure> {
        Vec::new()
    }

    /// The subscription that had the largest backlog when a publish was last rejected with [`BrokerError::Full`], if the engine
    /// looks for it. It can be in any project. Internal to this crate.
    #[doc(hidden)]
    async fn largest_backlog(&self) -> Option<String> {
        None
    }

    /// The engine behind this broker, if it is one of this crate's. Internal to this crate.
    #[doc(hidden)]
    fn into_native(self: Arc<Self>) -> Option<Native> {
        None
    }

    /// Writes what is pending and stops background work. Calls after it answer [`BrokerError::Unavailable`].
    async fn close(&self);
}
