//! The engine on Redis or Valkey 7 and newer: standalone, behind Sentinel, or a Cluster.
//!
//! `node` lists the parts, `keys` the stored keys, and `calls` the Lua functions. `executor` runs every call.
//!
//! The common path costs one entry a chunk: append adds one to the index, lease puts one range into `ch`, acknowledging the
//! range removes both. Only what fails, is given back or settled in parts costs more. Everything that is not in `ch` and lies
//! before the cursor is acknowledged.
//!
//! A lease is named by a number that only grows. A token settles a message while its number is in `ch` with the message's bit
//! set: exactly-once stands on that check, made in one function call. Other nodes learn what concerns them on one channel each
//! (`gcp.node:…`: ended leases, turns to lease, due times); a lost notice is made up for at the lease's deadline, after a
//! reconnection, when a node is found dead, and in a slow round over all queues (see `maintenance::rounds`).

mod address;
mod bulk;
mod calls;
mod catalog;
mod chunk;
mod codec;
mod connection;
mod durability;
mod executor;
mod format;
mod info;
mod inspect;
mod keys;
mod leasing;
mod library;
mod lineage;
mod maintenance;
mod merge;
mod node;
mod permits;
mod publishing;
mod queues;
mod replicas;
mod seeking;
mod slots;
mod state;
mod streams;
#[cfg(test)]
pub(crate) mod tests;
mod verify;

use std::{
    collections::HashMap,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use async_trait::async_trait;
use tokio::sync::{broadcast, mpsc};
use tokio_util::sync::CancellationToken;

use self::{address::Address, connection::Shards, node::Node};
use super::{
    AckOrder, Append, Appended, Capabilities, Change, Cutoff, DeadLetter, DeadlineChange, Deferral, Demand, Effect, Engine,
    EngineError, Event, Expect, Filter, Health, Kind, LeaseState, LeaseToken, Leased, Listing, Metric, Outcome, Peek,
    PeekRequest, QueueRef, QueueStats, Record, Route, ScheduleStats, SeekTarget, SeqSet, Session, TopicRef, UnreadAction,
    Urgency,
    common::{durability::Probed, outages::Outages, url_file::BrokerUrl},
    engine::{
        Wanted,
        bulk::Bulk,
        redis_extras::RedisExtras,
        room::{Fetched, Room},
        streams::{Direction, NativeStream},
    },
};
use crate::{budget::Pools, model::EncodedMessage};

pub use super::common::declarations::Declarations;
pub use durability::Durability;
pub(crate) use inspect::describe_subscription;
pub(crate) use verify::verify;

/// Takes a broker URL apart without using it, and reads the files that it names.
///
/// # Errors
/// What is wrong with it, without its password.
pub(crate) fn check_url(url: BrokerUrl<'_>) -> Result<(), String> {
    Address::parse(url)?.tls.filter(address::Tls::names_files).map_or(Ok(()), |tls| tls.config().map(drop))
}

/// Reads the guarantee that a node would give on these servers.
pub(crate) async fn probe(url: BrokerUrl<'_>, options: Options) -> Result<Probed, EngineError> {
    Shards::probe(options.address(url)?, options.durability).await
}

/// Makes a store of an earlier release share payloads, after which that release cannot use it.
pub(crate) async fn enable_sharing(url: BrokerUrl<'_>, options: Options) -> Result<(), EngineError> {
    let node = Node::connect(url, options, mpsc::unbounded_channel().0).await?;
    let result = node.catalog.enable_sharing().await;
    node.executor.shards.close();
    result
}

/// Settings of the engine.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// What a confirmed write survives.
    pub durability: Durability,
    /// What the operator states about the servers.
    pub declarations: Declarations,
    /// Milliseconds since the epoch that stand in for the servers' clock, so that tests can let days pass at once.
    pub set_clock: Option<Arc<AtomicU64>>,
    /// No lease expires until the caller has told the engine of outages.
    pub expects_service: bool,
}

impl Options {
    fn address(&self, url: BrokerUrl<'_>) -> Result<Address, EngineError> {
        let mut address = Address::parse(url).map_err(EngineError::Unavailable)?;
        address.declarations = self.declarations.clone();
        Ok(address)
    }
}

/// The engine.
pub struct Redis {
    node: Arc<Node>,
}

impl Redis {
    /// Connects to the servers that a URL names.
    ///
    /// # Errors
    /// [`Unavailable`](super::BrokerError::Unavailable) if the URL is invalid, nothing responds, or the servers lack the requested
    /// durability; [`UnsupportedVersion`](super::BrokerError::UnsupportedVersion) if they hold the data of a later release.
    pub async fn open(url: &str, options: Options) -> Result<Arc<dyn super::Broker>, super::BrokerError> {
        Ok(Self::start_if_durable(url.into(), options).await?)
    }

    /// Connects to the servers that a URL names, checks them and starts the background tasks.
    pub(crate) async fn start_if_durable(url: BrokerUrl<'_>, options: Options) -> Result<Arc<Self>, EngineError> {
        let (told, happened) = mpsc::unbounded_channel();
        let node = Node::connect(url, options, told).await?;
        node.executor.shards.check_persistence()?;
        Self::run(node, happened).await
    }

    /// The same on a server that keeps its data only in memory.
    #[cfg(test)]
    pub(crate) async fn start(url: &str, options: Options) -> Result<Arc<Self>, EngineError> {
        let (told, happened) = mpsc::unbounded_channel();
        Self::run(Node::connect(url.into(), options, told).await?, happened).await
    }

    async fn run(node: Arc<Node>, happened: mpsc::UnboundedReceiver<connection::Happened>) -> Result<Arc<Self>, EngineError> {
        node.catalog.require_no_older_nodes().await?;
        node.catalog.convert_to_cluster().await?;
        node.catalog.check_id().await?;

        node.maintenance.start(happened);
        Ok(Arc::new(Self { node }))
    }
}

#[async_trait]
impl super::Broker for Redis {
    async fn close(&self) {
        Engine::close(self).await;
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        self.node.executor.shards.close();
    }
}

#[async_trait]
impl Engine for Redis {
    async fn get(&self, kind: Kind, name: &str) -> Result<Option<Record>, EngineError> {
        self.node.catalog.get(kind, name).await
    }

    async fn list(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> {
        self.node.catalog.list(kind, prefix, after, limit).await
    }

    async fn list_confirmed(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> {
        self.node.catalog.list_confirmed(kind, prefix, after, limit).await
    }

    async fn holds_at_least(&self, kind: Kind, prefix: &str, count: usize) -> Result<bool, EngineError> {
        self.node.catalog.holds_at_least(kind, prefix, count).await
    }

    async fn change(&self, change: Change) -> Result<u64, EngineError> {
        // The request is stored first, so that it also holds if another node completes the change.
        if let (true, Effect::OpenQueue(config), Expect::Version(version)) =
            (change.wakes_deferred, &change.effect, change.expect)
        {
            let queue = self.node.queues.view(&config.queue).await?;
            let request = calls::RequestWake { record_version: version + 1 };
            self.node.queues.reopening(&queue.key, || self.node.executor.write(&*queue.key, request)).await?;
        }

        // In a task of its own: a caller who goes away leaves no change half done.
        let node = self.node.clone();
        crate::util::task::spawn(async move { node.catalog.change(change).await }).await?
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.node.queues.events.subscribe()
    }

    async fn route(&self, topic: &TopicRef) -> Result<Route, EngineError> {
        self.node.catalog.route(topic).await
    }

    async fn list_attached(&self, topic: &TopicRef, after: &str, limit: usize) -> Result<Vec<String>, EngineError> {
        let names = self.route(topic).await?.subscriptions.into_iter().map(|attached| attached.name);
        Ok(names.filter(|name| name.as_str() > after).take(limit).collect())
    }

    async fn hold_route(&self, topic: &TopicRef, released: CancellationToken) -> Result<(), EngineError> {
        self.node.catalog.hold_route(topic, released).await
    }

    async fn append(&self, append: Append) -> Result<Appended, EngineError> {
        self.node.publishing.append(append).await
    }

    async fn last_published_ms(&self, topic: &TopicRef) -> Result<u64, EngineError> {
        self.node.last_published_ms(topic).await
    }

    fn attach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.node.queues.attach(queue, session);
    }

    fn detach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.node.leasing.detach(queue, session);
    }

    fn rest(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.node.leasing.rest(queue, session);
    }

    async fn join_client(&self, queue: &QueueRef, session: &Arc<Session>, duration: Duration) -> Result<Vec<u64>, EngineError> {
        self.node.leasing.join_client(queue, session, duration).await
    }

    async fn transfer_leases(&self, queue: &QueueRef, from: u64, to: &Arc<Session>) -> Result<bool, EngineError> {
        self.node.leasing.transfer_leases(queue, from, to).await
    }

    async fn touch(&self, queue: &QueueRef) -> Result<(), EngineError> {
        self.node.queues.touch(queue).await
    }

    async fn lease(&self, demand: Demand, room: Room) -> Result<Fetched<Vec<Leased>>, EngineError> {
        self.node.leasing.lease(demand, room).await
    }

    async fn acknowledge(
        &self,
        queue: &QueueRef,
        tokens: &[LeaseToken],
        order: AckOrder,
        urgency: Urgency,
    ) -> Result<Vec<Outcome>, EngineError> {
        self.node.leasing.acknowledge(queue, tokens, order, urgency).await
    }

    async fn ack_order(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<Vec<Outcome>, EngineError> {
        self.node.leasing.ack_order(queue, tokens).await
    }

    async fn modify_deadlines(
        &self,
        queue: &QueueRef,
        changes: &[DeadlineChange],
        urgency: Urgency,
    ) -> Result<Vec<Outcome>, EngineError> {
        self.node.leasing.modify_deadlines(queue, changes, urgency).await
    }

    async fn release(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<(), EngineError> {
        self.node.leasing.release(queue, tokens).await
    }

    async fn change_unread(
        &self,
        queue: &QueueRef,
        tokens: &[LeaseToken],
        action: UnreadAction,
    ) -> Result<Vec<LeaseState>, EngineError> {
        self.node.leasing.change_unread(queue, tokens, action).await
    }

    async fn defer(&self, queue: &QueueRef, deferrals: &[Deferral], record_version: u64) -> Result<(), EngineError> {
        self.node.leasing.defer(queue, deferrals, record_version).await
    }

    async fn take_dead_letters(
        &self,
        queue: &QueueRef,
        max: usize,
        hold: Duration,
        mut room: Room,
    ) -> Result<Fetched<Vec<DeadLetter>>, EngineError> {
        let letters = self.node.leasing.take_dead_letters(queue, max, hold.as_millis() as u64, &mut room).await?;
        Ok(room.finish(letters))
    }

    async fn list_dead_letters(&self, queue: &QueueRef, max: usize) -> Result<Vec<u64>, EngineError> {
        self.node.leasing.list_dead_letters(queue, max).await
    }

    async fn settle_dead_letters(&self, queue: &QueueRef, tokens: &[LeaseToken], forwarded: bool) -> Result<(), EngineError> {
        self.node.leasing.settle_dead_letters(queue, tokens, forwarded).await
    }

    async fn seek(&self, queue: &QueueRef, target: SeekTarget, filter: Option<Filter>) -> Result<(), EngineError> {
        self.node.publishing.catch_up_for_seek(queue).await?;
        self.node.seeking.seek(queue, target, filter, None).await
    }

    /// A seek itself reaches all of them.
    async fn omitted_by_seek(&self, _: &QueueRef, _: u64, _: &Wanted<'_>, _: usize) -> Result<Vec<EncodedMessage>, EngineError> {
        Ok(Vec::new())
    }

    async fn replay(&self, queue: &QueueRef, cutoff: Cutoff, filter: Option<Filter>) -> Result<(), EngineError> {
        self.node.publishing.catch_up_for_seek(queue).await?;
        self.node.seeking.seek(queue, SeekTarget::Time(cutoff.time_ms), filter, Some(cutoff)).await
    }

    async fn find_expired(&self, queue: &QueueRef, cutoff: Cutoff) -> Result<SeqSet, EngineError> {
        self.node.queues.find_expired(queue, cutoff).await
    }

    async fn discard(&self, queue: &QueueRef, offsets: SeqSet) -> Result<(), EngineError> {
        self.node.queues.discard(queue, offsets).await
    }

    async fn stats(&self, queue: &QueueRef) -> Result<QueueStats, EngineError> {
        self.node.queues.stats(queue).await
    }

    async fn schedule_stats(&self, queue: &QueueRef, listing: Listing) -> Result<ScheduleStats, EngineError> {
        self.node.queues.schedule_stats(queue, listing).await
    }

    async fn quiet_stats(&self, queues: &[QueueRef]) -> Result<HashMap<u64, QueueStats>, EngineError> {
        Ok(self.node.queues.quiet_stats(queues).await)
    }

    async fn held_bytes(&self, holders: &crate::broker::Holders) -> Result<u64, EngineError> {
        self.node.held_bytes(holders).await
    }

    async fn largest_backlog(&self) -> Option<String> {
        self.node.publishing.fullness.largest_backlog().await
    }

    async fn peek(&self, request: PeekRequest, mut room: Room) -> Result<Fetched<Peek>, EngineError> {
        let peek = self.node.leasing.peek(request, &mut room).await?;
        Ok(room.finish(peek))
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { name: "Redis", multiple_nodes: true, pipelines_calls: true, pipelines_stats: true }
    }

    fn guarantee(&self) -> super::Guarantee {
        self.node.executor.shards.guarantee()
    }

    fn has_objection(&self) -> bool {
        self.node.executor.shards.check_persistence().is_err()
    }

    fn health(&self) -> Health {
        Health {
            is_short_of_space: self.node.publishing.fullness.is_reported(),
            stale_sentinels: self.node.executor.shards.stale_sentinels(),
            ..Health::default()
        }
    }

    fn metrics(&self) -> Vec<Metric> {
        self.node.executor.shards.metrics().into_iter().chain([self.node.publishing.fullness.measure()]).collect()
    }

    fn now_ms(&self) -> u64 {
        self.node.executor.clock.now_ms()
    }

    async fn cleanup_ms(&self) -> Result<u64, EngineError> {
        self.node.executor.cleanup_ms().await
    }

    fn share_memory_with(&self, _: &Arc<Pools>) {}

    fn set_leader(&self, _: bool) {}

    fn outages(&self) -> &Outages {
        &self.node.executor.outages
    }

    async fn ready(&self) -> Result<(), EngineError> {
        futures::future::try_join(self.node.executor.learn_time(), self.node.catalog.check_format()).await?;
        self.node.executor.shards.check_writable().await
    }

    async fn close(&self) {
        self.node.leasing.finish_withdrawals().await;
        self.node.executor.shards.close();
    }

    fn bulk(&self) -> &dyn Bulk {
        self
    }

    fn redis_extras(&self) -> Option<&dyn RedisExtras> {
        Some(self)
    }
}

#[async_trait]
impl RedisExtras for Redis {
    async fn unreachable_queues(&self, queues: &[QueueRef]) -> Vec<QueueRef> {
        self.node.queues.unreachable(queues).await
    }

    async fn reaches_all_shards(&self) -> bool {
        let shards = &self.node.executor.shards;
        !shards.is_cluster() || shards.ping_primaries().await
    }

    async fn queue_outage(&self, queue: &QueueRef) -> Option<Duration> {
        let lost = self.node.catalog.lost_queue(queue).await?;
        Some(self.node.executor.shards.downtime(&lost.key))
    }

    async fn lost_messages(&self, queue: &QueueRef) -> Result<u64, EngineError> {
        self.node.queues.lost_messages(queue).await
    }

    fn native_stream(&self, direction: Direction, channel: &str) -> Option<Box<dyn NativeStream>> {
        Some(Box::new(streams::RedisStream::new(self.node.executor.clone(), direction, channel)))
    }
}
