//! The interface that the connector calls and every engine implements. It is private, so it may change in any release.

pub(crate) mod bulk;
pub(crate) mod capabilities;
pub(crate) mod controls;
#[cfg(test)]
pub(crate) mod counting;
pub(crate) mod cutoff;
pub(crate) mod deduplication;
pub(crate) mod error;
#[cfg(test)]
pub(crate) mod forwarding;
pub(crate) mod holders;
pub(crate) mod inspection;
pub(crate) mod leasing;
pub(crate) mod outbox;
pub(crate) mod pages;
pub(crate) mod publishing;
pub(crate) mod records;
pub(crate) mod redis_extras;
pub(crate) mod room;
pub(crate) mod session;
pub(crate) mod streams;
pub(crate) mod unread;
pub(crate) mod verification;

use std::{collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use self::{
    bulk::Bulk,
    capabilities::{Capabilities, Guarantee, Health},
    cutoff::Cutoff,
    error::EngineError,
    holders::Holders,
    inspection::{Listing, Metric, Peek, PeekRequest, QueueStats, ScheduleStats},
    leasing::{AckOrder, DeadLetter, DeadlineChange, Deferral, Demand, Filter, LeaseToken, Leased, Outcome, SeekTarget, Urgency},
    publishing::{Append, Appended, Route},
    records::{Change, Event, Kind, QueueRef, Record, TopicRef},
    redis_extras::RedisExtras,
    room::{Fetched, Room},
    session::Session,
    unread::{LeaseState, UnreadAction},
};
use super::common::{outages::Outages, seq_set::SeqSet};
use crate::{budget::Pools, model::EncodedMessage};

/// Selects stored messages, each with its publish time.
pub(crate) type Wanted<'a> = dyn Fn(&EncodedMessage, u64) -> bool + Send + Sync + 'a;

/// A store of resources and queues. Every method may return [`EngineError::Unavailable`].
///
/// Any future may be dropped at any point. The call then takes effect or not, and a lease that nobody received is released
/// without counting an attempt.
///
/// Only the accessors of optional interfaces have a default, so the compiler reports an engine that lacks any other method.
#[async_trait]
pub(crate) trait Engine: Send + Sync + 'static {
    // ---- Records

    /// Reads one record.
    async fn get(&self, kind: Kind, name: &str) -> Result<Option<Record>, EngineError>;

    /// Reads up to `limit` records whose names start with `prefix` and sort after `after`, in byte order of their names.
    async fn list(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError>;

    /// The same as [`list`](Self::list), but returns only once the result is as durable as a confirmed change. A record can be
    /// read, or be missing, because of a change that failed or is still in flight.
    async fn list_confirmed(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError>;

    /// Whether at least `count` records have names that start with `prefix`. It sees every confirmed change of any node.
    async fn holds_at_least(&self, kind: Kind, prefix: &str, count: usize) -> Result<bool, EngineError>;

    /// Applies one change and returns the record's new version.
    ///
    /// # Errors
    /// [`EngineError::Conflict`] when the expectation does not hold, which is as durable as a change; [`EngineError::Gone`]
    /// when the effect names something that does not exist.
    async fn change(&self, change: Change) -> Result<u64, EngineError>;

    /// Subscribes to events. A receiver that falls behind must treat that as [`Event::Reset`].
    fn events(&self) -> broadcast::Receiver<Event>;

    // ---- Publishing

    /// Reads which subscriptions are attached to a topic.
    async fn route(&self, topic: &TopicRef) -> Result<Route, EngineError>;

    /// The first `limit` names in a topic's route that sort after `after`.
    async fn list_attached(&self, topic: &TopicRef, after: &str, limit: usize) -> Result<Vec<String>, EngineError>;

    /// Delays the changes of a topic's route on all nodes, until `released` is cancelled or for
    /// [`MAX_ROUTE_HOLD`](super::MAX_ROUTE_HOLD). Those in flight may still complete. Only fairness depends on this.
    async fn hold_route(&self, topic: &TopicRef, released: CancellationToken) -> Result<(), EngineError>;

    /// Stores messages durably, all or none, and makes them available to the targets.
    async fn append(&self, append: Append) -> Result<Appended, EngineError>;

    /// No stored message of the topic has a later publish time. This is ahead of the clock if that was set back.
    async fn last_published_ms(&self, topic: &TopicRef) -> Result<u64, EngineError>;

    // ---- Sessions

    /// Tells the engine that a session waits on a queue. It is woken when a lease may give it something: fairly, in turn,
    /// and only as many sessions as there is work for.
    fn attach(&self, queue: &QueueRef, session: &Arc<Session>);

    /// Ends the session. Its outstanding messages keep their leases, but count against no flow control.
    fn detach(&self, queue: &QueueRef, session: &Arc<Session>);

    /// The attached session will not lease for a while: until it does, it is not woken for messages, and a wake it was given
    /// goes to another.
    fn rest(&self, queue: &QueueRef, session: &Arc<Session>);

    /// Returns the sessions of this session's [client](super::ClientTag) that hold [read](unread) messages, whether they
    /// are attached to any node or not. That can include this session. For `duration`, the client's other sessions can find it.
    async fn join_client(&self, queue: &QueueRef, session: &Arc<Session>, duration: Duration) -> Result<Vec<u64>, EngineError>;

    /// Makes the read messages of the session `from` count against `to`, which is attached and has no lease call in
    /// progress. Their tokens, deadlines and ordering keys are unaffected. Returns whether there were any.
    async fn transfer_leases(&self, queue: &QueueRef, from: u64, to: &Arc<Session>) -> Result<bool, EngineError>;

    /// Counts as use of the queue, for the expiration of idle subscriptions.
    async fn touch(&self, queue: &QueueRef) -> Result<(), EngineError>;

    // ---- Delivery

    /// Leases available messages; an empty result means that there are none for this session, which is woken later if it
    /// is attached.
    async fn lease(&self, demand: Demand, room: Room) -> Result<Fetched<Vec<Leased>>, EngineError>;

    /// Removes messages. Returns one outcome per token, in order. On a queue that is not exactly-once a late token still removes its
    /// message, unless a seek came between. If that message has an ordering key and is outstanding again, it is removed only when
    /// the later lease ends.
    ///
    /// With [`AckOrder::ByKey`], it removes no message before the earlier ones of its ordering key, unless the queue is exactly-once.
    /// Until those are gone, the message is not outstanding, and returns if one of them fails. A late token is ignored if its message
    /// must still follow one.
    async fn acknowledge(
        &self,
        queue: &QueueRef,
        tokens: &[LeaseToken],
        order: AckOrder,
        urgency: Urgency,
    ) -> Result<Vec<Outcome>, EngineError>;

    /// Tells whether acknowledging these tokens together would overtake an unacknowledged message of the same ordering key.
    /// Changes nothing. Each outcome is [`Outcome::Done`] if not, [`Outcome::Retry`] if so, and [`Outcome::Invalid`] if the
    /// token's lease is over.
    async fn ack_order(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<Vec<Outcome>, EngineError>;

    /// Moves deadlines. Returns one outcome per change, in order. Extending or shortening a lease that is over does nothing.
    async fn modify_deadlines(
        &self,
        queue: &QueueRef,
        changes: &[DeadlineChange],
        urgency: Urgency,
    ) -> Result<Vec<Outcome>, EngineError>;

    /// Releases messages that never reached a consumer. They are available at once, and no attempt is counted.
    async fn release(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<(), EngineError>;

    /// Applies the action to those of the leases that [no client has extended](unread). Returns the state that each lease
    /// had, in order.
    async fn change_unread(
        &self,
        queue: &QueueRef,
        tokens: &[LeaseToken],
        action: UnreadAction,
    ) -> Result<Vec<LeaseState>, EngineError>;

    /// Ends leases without counting an attempt, and keeps each message and the later ones of its ordering key until a time. A
    /// message may be offered earlier.
    ///
    /// The times follow from the subscription's record of `record_version`. If the engine knows a later one, it releases the
    /// messages instead. 0 stands for any version.
    async fn defer(&self, queue: &QueueRef, deferrals: &[Deferral], record_version: u64) -> Result<(), EngineError>;

    /// Takes up to `max` dead letters; each is returned again after `hold` unless it is settled.
    async fn take_dead_letters(
        &self,
        queue: &QueueRef,
        max: usize,
        hold: Duration,
        room: Room,
    ) -> Result<Fetched<Vec<DeadLetter>>, EngineError>;

    /// The sequences of up to `max` dead letters, held or not, in any order.
    async fn list_dead_letters(&self, queue: &QueueRef, max: usize) -> Result<Vec<u64>, EngineError>;

    /// Settles dead letters: forwarded ones are removed, the others go back into the queue for another delivery.
    async fn settle_dead_letters(&self, queue: &QueueRef, tokens: &[LeaseToken], forwarded: bool) -> Result<(), EngineError>;

    // ---- Seeking and expiry

    /// Moves a queue to another point of its retained messages. Every lease ends, and late tokens no longer settle anything.
    /// A seek may reach messages from before the queue existed, or from another queue's snapshot; `filter` selects among those.
    ///
    /// # Errors
    /// [`EngineError::Gone`] for an unknown snapshot.
    async fn seek(&self, queue: &QueueRef, target: SeekTarget, filter: Option<Filter>) -> Result<(), EngineError>;

    /// The messages that `is_wanted` accepts and that a seek to the snapshot would leave out, because the queue was excluded from
    /// them when they were published. Stops once they exceed `max_bytes`.
    async fn omitted_by_seek(
        &self,
        queue: &QueueRef,
        snapshot: u64,
        is_wanted: &Wanted<'_>,
        max_bytes: usize,
    ) -> Result<Vec<EncodedMessage>, EngineError>;

    /// A seek to the time of a cutoff, which treats the earlier messages that it spares like later ones. Its reach is
    /// [`Replay`](super::Reach::Replay).
    async fn replay(&self, queue: &QueueRef, cutoff: Cutoff, filter: Option<Filter>) -> Result<(), EngineError>;

    /// The offsets of the messages from before a cutoff that it does not spare. Deferred messages may be left out.
    async fn find_expired(&self, queue: &QueueRef, cutoff: Cutoff) -> Result<SeqSet, EngineError>;

    /// Removes messages wherever they are, as the end of their retention does.
    async fn discard(&self, queue: &QueueRef, offsets: SeqSet) -> Result<(), EngineError>;

    // ---- Inspection of queues

    /// The queue's state now.
    async fn stats(&self, queue: &QueueRef) -> Result<QueueStats, EngineError>;

    /// The same with the deferred messages told apart. It takes longer.
    async fn schedule_stats(&self, queue: &QueueRef, listing: Listing) -> Result<ScheduleStats, EngineError>;

    /// The statistics of those queues, by incarnation, that the engine can report in bulk. The others need
    /// [`stats`](Self::stats). The time of last use may lag by some minutes.
    async fn quiet_stats(&self, queues: &[QueueRef]) -> Result<HashMap<u64, QueueStats>, EngineError>;

    /// An estimate of the bytes that some holders of a topic keep, in which a message counts about once. It errs upward.
    async fn held_bytes(&self, holders: &Holders) -> Result<u64, EngineError>;

    /// The subscription that had the largest backlog when a publish was last rejected with [`EngineError::Full`], if the engine
    /// tracks that. It can be in any project.
    async fn largest_backlog(&self) -> Option<String>;

    /// Reads a queue's unacknowledged messages, including outstanding ones, and changes nothing. Between two calls, messages may
    /// arrive and leave, and a seek may change their offsets.
    async fn peek(&self, request: PeekRequest, room: Room) -> Result<Fetched<Peek>, EngineError>;

    // ---- Inspection of the engine

    /// The engine's name and properties.
    fn capabilities(&self) -> Capabilities;

    /// The durability in effect, as last observed. Does not block.
    fn guarantee(&self) -> Guarantee;

    /// Whether one of those risks would keep a new installation from starting.
    fn has_objection(&self) -> bool;

    /// The conditions that the diagnosis looks for, as this node knows them. Does not block.
    fn health(&self) -> Health;

    /// The engine's own state on this node, for display and export. Does not block.
    fn metrics(&self) -> Vec<Metric>;

    // ---- Time and lifecycle

    /// The broker's clock.
    fn now_ms(&self) -> u64;

    /// Reads the store's clock again, and returns the time by which expired resources may be deleted.
    async fn cleanup_ms(&self) -> Result<u64, EngineError>;

    /// Tells an engine that keeps its state in the node's memory what else uses that memory.
    fn share_memory_with(&self, pools: &Arc<Pools>);

    /// Tells the engine whether its node does the periodic work that one node can do for all. It does until it is told otherwise.
    fn set_leader(&self, is_leader: bool);

    /// Where the node tells the engine of [outages](super::common::outages).
    fn outages(&self) -> &Outages;

    /// Returns once the store has shown that it works.
    async fn ready(&self) -> Result<(), EngineError>;

    /// Writes what is pending and stops background work. Later calls return [`EngineError::Unavailable`].
    async fn close(&self);

    // ---- Further interfaces

    /// Export and import for backups.
    fn bulk(&self) -> &dyn Bulk;

    /// The controls that the emulator needs, if the engine has them.
    fn controls(&self) -> Option<&dyn controls::Controls> {
        None
    }

    /// The messages that applications write directly into the store, if the engine offers that.
    fn outbox(&self) -> Option<Arc<dyn outbox::Outbox>> {
        None
    }

    /// The calls that exist for Redis alone, if the engine has them.
    fn redis_extras(&self) -> Option<&dyn RedisExtras> {
        None
    }
}
