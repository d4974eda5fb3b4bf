//! The PostgreSQL broker.
//!
//! Each topic is a [`log`] of immutable chunks that all its subscriptions share. A subscription's state is a replica in the
//! memory of every node that serves it, kept identical by a journal in the database. It has two parts: the backlog, a
//! set of log positions that no node has loaded, and the window, which runs the shared delivery state machine on the
//! messages that were loaded. One worker per subscription turns all waiting calls into one step and one journal entry.
//! The node's [`writer`] commits the small chunks and entries of many topics together.
//!
//! Locking, ordering and replication are PostgreSQL's. Notifications only shorten the wait for the next poll.

mod acceptance;
mod background;
mod bulk;
mod catalog;
mod database;
mod delivery;
mod encoding;
pub(crate) mod external;
mod log;
mod migrations;
mod node;
mod probe;
mod publishing;
mod queue;
mod sql;
mod writer;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use tokio::{
    runtime::{self, Runtime},
    sync::broadcast,
};
use tokio_util::sync::CancellationToken;

pub use self::database::{durability::Durability, url::is_keyword_string};
pub(crate) use self::probe::probe;
use self::{
    catalog::record_counts::RecordCounts,
    database::{Database, Purpose, closed, url::Url},
    delivery::{reader, statistics},
    node::{Node, clock::Clock, notifications::Subject},
    publishing::append,
    queue::calls::{Call, Message, Reply, Settlement},
};
use super::{
    AckOrder, Append, Appended, Capabilities, Change, Cutoff, DeadLetter, DeadlineChange, Deferral, Demand, Effect, Engine,
    EngineError, Event, Expect, Filter, Guarantee, Health, Kind, LeaseState, LeaseToken, Leased, Listing, Metric, Outcome, Peek,
    PeekRequest, Peeked, QueueRef, QueueStats, Record, Route, ScheduleStats, SeekTarget, SeqSet, Session, TopicRef, UnreadAction,
    Urgency,
    common::{declarations::Declarations, outages::Outages, url_file::BrokerUrl},
    engine::{
        bulk::Bulk,
        outbox::Outbox,
        room::{Fetched, Room},
    },
};
use crate::{budget::Pools, util::task};

const MAX_THREADS: usize = 8;
/// How long closing waits for calls in flight.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Default)]
pub struct Options {
    pub durability: Durability,
    pub declarations: Declarations,
    /// Replaces the database's clock, for tests.
    pub manual_clock: Option<Arc<AtomicU64>>,
    /// No lease expires until the caller has told the engine of outages.
    pub expects_service: bool,
}

impl Options {
    fn url(&self, url: BrokerUrl<'_>) -> Result<Url, EngineError> {
        let mut url = Url::parse(url).map_err(EngineError::Unavailable)?;
        url.declarations = self.declarations.clone();
        Ok(url)
    }
}

/// Validates a URL and reads the files that it names.
pub fn check_url(url: BrokerUrl<'_>) -> Result<(), String> {
    check_files(&Url::parse(url)?)
}

fn check_files(url: &Url) -> Result<(), String> {
    url.tls.connector()?;
    url.hosts.iter().try_for_each(|host| url.config(host).map(drop))
}

pub struct Postgres {
    node: Arc<Node>,
    /// Callers come from single-threaded runtimes that end before the broker is closed, so its tasks have their own.
    runtime: Option<Runtime>,
    is_read_only: bool,
    record_counts: RecordCounts,
}

impl Postgres {
    /// Connects, checks the durability settings and migrates the schema.
    pub async fn open_if_durable(url: BrokerUrl<'_>, options: Options) -> Result<Arc<Self>, EngineError> {
        let broker = Self::new(url, options, false)?;
        acceptance::start(&broker.node).await?;
        Ok(Arc::new(broker))
    }

    /// The same on a server that [`acceptance`] may reject.
    #[cfg(test)]
    pub async fn open(url: &str, options: Options) -> Result<Arc<Self>, EngineError> {
        let broker = Self::new(url.into(), options, false)?;
        broker.node.start().await?;
        Ok(Arc::new(broker))
    }

    /// Connects for records, statistics, peeks and exports only. It migrates nothing and starts no task.
    pub(crate) async fn open_read_only(url: BrokerUrl<'_>) -> Result<Arc<Self>, EngineError> {
        let broker = Self::new(url, Options::default(), true)?;
        broker.node.database.server.only_reads.store(true, Relaxed);
        let connection = broker.node.database.get().await?;
        migrations::check(&connection, &broker.node.database.server.url.schema).await?;
        let sent = Instant::now();
        broker.node.clock.observe(reader::now_ms(&connection).await?, sent);
        Ok(Arc::new(broker))
    }

    fn new(url: BrokerUrl<'_>, options: Options, is_read_only: bool) -> Result<Self, EngineError> {
        let url = options.url(url)?;
        let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get() / 2).clamp(1, MAX_THREADS);
        let runtime = runtime::Builder::new_multi_thread().worker_threads(threads).thread_name("postgres").enable_all().build();
        let runtime = runtime.map_err(|error| EngineError::Unavailable(format!("cannot start threads: {error}")))?;
        let database = Database::new(url, options.durability, runtime.handle().clone())?;
        let node = Node::new(database, Clock::new(options.manual_clock), runtime.handle());
        if options.expects_service {
            node.outages.expect_service();
        }
        Ok(Self { node, runtime: Some(runtime), is_read_only, record_counts: RecordCounts::default() })
    }

    /// A worker would journal the expiry and the messages that it loads for such a call.
    async fn inspect<T>(&self, queue: &QueueRef, call: impl FnOnce(Reply<T>) -> Call) -> Result<T, EngineError> {
        if self.is_read_only { Box::pin(reader::call(&self.node, queue, call)).await } else { self.node.call(queue, call).await }
    }

    async fn write_change(&self, change: Change) -> Result<u64, EngineError> {
        let (kind, name) = (change.kind, change.name.clone());
        let is_renewal = kind == Kind::System && matches!(change.expect, Expect::Version(_)) && change.body.is_some();
        if let Effect::CloseTopic(topic) = &change.effect {
            self.node.cache.forget(topic.incarnation);
        }

        let version = match catalog::journaled_queue(&change.effect).cloned() {
            Some(queue) if matches!(change.effect, Effect::TakeSnapshot { .. }) => {
                Box::pin(self.take_snapshot(&queue, change)).await?
            }
            Some(queue) => self.node.call(&queue, |reply| Call::Change(change, None, reply)).await?,
            // A busy caller must not keep the catalog locked.
            None => {
                self.node.runtime.spawn(task::boxed(catalog::change(self.node.clone(), change))).await.map_err(|_| closed())??
            }
        };
        self.node.record_changed(kind, name, version);

        // A notification makes every node poll. For heartbeats and reports, the polls would grow with the square of the nodes.
        if !is_renewal {
            self.node.notifications.post(Subject::Records, version, None);
        }
        Ok(version)
    }

    /// Reads the filter's verdicts before the catalog is locked, and again if a seek or a failover has outdated them.
    async fn take_snapshot(&self, queue: &QueueRef, change: Change) -> Result<u64, EngineError> {
        loop {
            let rejected = reader::rejected_backlog(&self.node, queue.incarnation).await?.map(Box::new);
            match self.node.call(queue, |reply| Call::Change(change.clone(), rejected, reply)).await {
                Err(EngineError::Stale) => {}
                result => return result,
            }
        }
    }

    async fn settle(&self, queue: &QueueRef, settlement: Settlement, urgency: Urgency) -> Result<Vec<Outcome>, EngineError> {
        self.node.call(queue, |reply| Call::Settle(settlement, urgency, reply)).await
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[async_trait]
impl Engine for Postgres {
    async fn get(&self, kind: Kind, name: &str) -> Result<Option<Record>, EngineError> {
        catalog::get(&*self.node.database.get_for(Purpose::Lookup).await?, kind, name).await
    }

    async fn list(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> {
        catalog::list(&*self.node.database.get_for(Purpose::Lookup).await?, kind, prefix, after, limit).await
    }

    async fn list_confirmed(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> {
        catalog::list_confirmed(&self.node, kind, prefix, after, limit).await
    }

    async fn holds_at_least(&self, kind: Kind, prefix: &str, count: usize) -> Result<bool, EngineError> {
        let connection = self.node.database.get_for(Purpose::Lookup).await?;
        self.record_counts.is_at_least(&connection, kind, prefix, count as u64).await
    }

    async fn change(&self, change: Change) -> Result<u64, EngineError> {
        self.write_change(change).await
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.node.events.subscribe()
    }

    async fn route(&self, topic: &TopicRef) -> Result<Route, EngineError> {
        catalog::route(&*self.node.database.get_for(Purpose::Lookup).await?, topic).await
    }

    async fn list_attached(&self, topic: &TopicRef, after: &str, limit: usize) -> Result<Vec<String>, EngineError> {
        catalog::list_attached(&*self.node.database.get_for(Purpose::Lookup).await?, topic, after, limit).await
    }

    async fn hold_route(&self, topic: &TopicRef, released: CancellationToken) -> Result<(), EngineError> {
        catalog::hold_route(&self.node, topic, released).await
    }

    async fn append(&self, append: Append) -> Result<Appended, EngineError> {
        let note = |error: &EngineError| self.node.usage.note_failed_publish(error);
        // Dead letters were confirmed earlier.
        if !append.may_use_reserve {
            self.node.publish_rejection.lock().clone().map_or(Ok(()), |cause| Err(EngineError::NotDurable(cause)))?;
            self.node.usage.check_limit().inspect_err(note)?;
        }
        append::submit(&self.node, append).await.inspect_err(note)
    }

    async fn last_published_ms(&self, topic: &TopicRef) -> Result<u64, EngineError> {
        let connection = self.node.database.get_for(Purpose::Lookup).await?;
        connection.call(sql::LastPublished { topic: topic.incarnation.cast_signed() }).one().await
    }

    fn attach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.node.send(queue, Message::Attach(session.clone()));
        session.wake();
    }

    fn detach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.node.send(queue, Message::Detach { session: session.id, at_ms: self.now_ms() });
    }

    fn rest(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.node.send(queue, Message::Rest(session.id));
    }

    async fn join_client(&self, queue: &QueueRef, session: &Arc<Session>, _: Duration) -> Result<Vec<u64>, EngineError> {
        self.node.call(queue, |reply| Call::SessionsOfClient(session.id, reply)).await
    }

    async fn transfer_leases(&self, queue: &QueueRef, from: u64, to: &Arc<Session>) -> Result<bool, EngineError> {
        self.node.call(queue, |reply| Call::Transfer { from, to: to.id, reply }).await
    }

    async fn touch(&self, queue: &QueueRef) -> Result<(), EngineError> {
        self.node.call(queue, Call::Touch).await
    }

    async fn lease(&self, demand: Demand, mut room: Room) -> Result<Fetched<Vec<Leased>>, EngineError> {
        if demand.is_streaming() && demand.session.is_drained() {
            self.node.send(&demand.queue, Message::Wait(demand.session));
            return Ok(room.finish(Vec::new()));
        }
        let grant = loop {
            let grant = self.node.call(&demand.queue, |reply| Call::Lease(demand.clone(), reply)).await?;
            if !grant.incomplete || !grant.selection.messages.is_empty() {
                break grant;
            }
        };
        let messages = self.node.read_leased(&grant.selection, &mut room).await?;
        let deadline_at_ms = grant.deadline_at_ms;
        grant.accept();
        let leased = |((token, delivery_attempt), message)| Leased { token, deadline_at_ms, delivery_attempt, message };
        Ok(room.finish(messages.into_iter().map(leased).collect()))
    }

    async fn acknowledge(
        &self,
        queue: &QueueRef,
        tokens: &[LeaseToken],
        order: AckOrder,
        urgency: Urgency,
    ) -> Result<Vec<Outcome>, EngineError> {
        self.settle(queue, Settlement::Acknowledge(tokens.to_vec(), order), urgency).await
    }

    async fn ack_order(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<Vec<Outcome>, EngineError> {
        self.node.call(queue, |reply| Call::AckOrder(tokens.to_vec(), reply)).await
    }

    async fn modify_deadlines(
        &self,
        queue: &QueueRef,
        changes: &[DeadlineChange],
        urgency: Urgency,
    ) -> Result<Vec<Outcome>, EngineError> {
        self.settle(queue, Settlement::Modify(changes.to_vec()), urgency).await
    }

    async fn release(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<(), EngineError> {
        self.settle(queue, Settlement::Release(tokens.to_vec()), Urgency::Now).await.map(drop)
    }

    async fn change_unread(
        &self,
        queue: &QueueRef,
        tokens: &[LeaseToken],
        action: UnreadAction,
    ) -> Result<Vec<LeaseState>, EngineError> {
        self.node.call(queue, |reply| Call::Unread(tokens.to_vec(), action, reply)).await
    }

    async fn defer(&self, queue: &QueueRef, deferrals: &[Deferral], record_version: u64) -> Result<(), EngineError> {
        self.settle(queue, Settlement::Defer { deferrals: deferrals.to_vec(), record_version }, Urgency::Now).await.map(drop)
    }

    async fn take_dead_letters(
        &self,
        queue: &QueueRef,
        max: usize,
        hold: Duration,
        mut room: Room,
    ) -> Result<Fetched<Vec<DeadLetter>>, EngineError> {
        let taken = self.node.call(queue, |reply| Call::TakeDead(max, hold, reply)).await?;
        let letter = |((token, attempts), message)| DeadLetter { token, attempts, message };
        let messages = self.node.read_leased(&taken, &mut room).await?;
        Ok(room.finish(messages.into_iter().map(letter).collect()))
    }

    async fn list_dead_letters(&self, queue: &QueueRef, max: usize) -> Result<Vec<u64>, EngineError> {
        self.inspect(queue, |reply| Call::ListDead(max, reply)).await
    }

    async fn settle_dead_letters(&self, queue: &QueueRef, tokens: &[LeaseToken], forwarded: bool) -> Result<(), EngineError> {
        self.settle(queue, Settlement::Dead { tokens: tokens.to_vec(), forwarded }, Urgency::Now).await.map(drop)
    }

    async fn seek(&self, queue: &QueueRef, target: SeekTarget, filter: Option<Filter>) -> Result<(), EngineError> {
        self.node.call(queue, |reply| Call::Seek(target, SeqSet::default(), filter, reply)).await
    }

    async fn omitted_by_seek(
        &self,
        queue: &QueueRef,
        snapshot: u64,
        is_wanted: &super::engine::Wanted<'_>,
        max_bytes: usize,
    ) -> Result<Vec<crate::model::EncodedMessage>, EngineError> {
        reader::rejected_but_wanted(&self.node, queue.incarnation, snapshot, is_wanted, max_bytes).await
    }

    async fn replay(&self, queue: &QueueRef, cutoff: Cutoff, filter: Option<Filter>) -> Result<(), EngineError> {
        let skipped = self.node.cut_off(queue, cutoff).await?;
        self.node.call(queue, |reply| Call::Seek(SeekTarget::Time(0), skipped, filter, reply)).await
    }

    async fn find_expired(&self, queue: &QueueRef, cutoff: Cutoff) -> Result<SeqSet, EngineError> {
        self.node.cut_off(queue, cutoff).await
    }

    async fn discard(&self, queue: &QueueRef, offsets: SeqSet) -> Result<(), EngineError> {
        self.node.call(queue, |reply| Call::Discard(offsets, reply)).await
    }

    async fn stats(&self, queue: &QueueRef) -> Result<QueueStats, EngineError> {
        self.inspect(queue, Call::Stats).await
    }

    async fn schedule_stats(&self, queue: &QueueRef, listing: Listing) -> Result<ScheduleStats, EngineError> {
        self.inspect(queue, |reply| Call::ScheduleStats(listing, reply)).await
    }

    async fn quiet_stats(&self, queues: &[QueueRef]) -> Result<HashMap<u64, QueueStats>, EngineError> {
        statistics::of_quiet_queues(&self.node, queues).await
    }

    async fn held_bytes(&self, holders: &crate::broker::Holders) -> Result<u64, EngineError> {
        statistics::held_bytes(&self.node, holders).await
    }

    async fn largest_backlog(&self) -> Option<String> {
        None
    }

    async fn peek(&self, request: PeekRequest, mut room: Room) -> Result<Fetched<Peek>, EngineError> {
        let queue = request.queue.clone();
        let (seen, next) = self.inspect(&queue, |reply| Call::Peek(request, reply)).await?;
        let peeked = |((sequence, standing, failures), message)| Peeked { sequence, standing, failures, message };
        let messages = self.node.read(&seen, &mut room).await?;
        Ok(room.finish(Peek { messages: messages.into_iter().map(peeked).collect(), next }))
    }

    fn capabilities(&self) -> Capabilities {
        let pipelines_stats = !self.is_read_only && self.node.database.can_pipeline();
        Capabilities { name: "PostgreSQL", multiple_nodes: true, pipelines_calls: false, pipelines_stats }
    }

    fn guarantee(&self) -> Guarantee {
        self.node.guarantee.lock().clone()
    }

    fn has_objection(&self) -> bool {
        self.node.objection.borrow().is_some()
    }

    fn health(&self) -> Health {
        Health {
            is_short_of_space: self.node.usage.is_short_of_space(),
            rejects_publishes: self.node.publish_rejection.lock().is_some(),
            ..Health::default()
        }
    }

    fn metrics(&self) -> Vec<Metric> {
        self.node.metrics()
    }

    fn now_ms(&self) -> u64 {
        self.node.clock.now_ms()
    }

    async fn cleanup_ms(&self) -> Result<u64, EngineError> {
        self.node.clock.cleanup_ms(&*self.node.database.get().await?).await
    }

    fn share_memory_with(&self, _: &Arc<Pools>) {}

    fn set_leader(&self, is_leader: bool) {
        self.node.is_leader.store(is_leader, Relaxed);
    }

    fn outages(&self) -> &Outages {
        &self.node.outages
    }

    async fn ready(&self) -> Result<(), EngineError> {
        self.node.ready().await
    }

    async fn close(&self) {
        self.node.stop.cancel();
        self.node.tasks.close();
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.node.tasks.wait()).await;
        self.node.database.close();
    }

    fn bulk(&self) -> &dyn Bulk {
        self
    }

    fn outbox(&self) -> Option<Arc<dyn Outbox>> {
        Some(self.node.clone())
    }
}

#[cfg(test)]
pub(crate) mod tests;
