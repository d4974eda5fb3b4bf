//! For tests: an engine that counts the reads of another one, and can reject writes, delay listings or lease nothing.

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use super::{
    Wanted,
    bulk::Bulk,
    controls::Controls,
    outbox::Outbox,
    redis_extras::RedisExtras,
    room::{Fetched, Room},
};
use crate::{
    broker::{common::outages::Outages, *},
    budget::Pools,
    model::EncodedMessage,
};

pub(crate) struct Counting {
    inner: Arc<dyn Engine>,
    /// Topic and subscription records that were read.
    pub records: AtomicUsize,
    pub stats: AtomicUsize,
    pub snapshot_lists: AtomicUsize,
    /// The name of a record that cannot be changed.
    pub unavailable: OnceLock<String>,
    /// An append of more messages finds the broker full.
    pub max_append: OnceLock<usize>,
    /// The reply to a listing of a queue's messages is this late.
    pub listing_delay: OnceLock<Duration>,
    /// Leases find no message, as when too many ordering keys wait.
    pub is_throttled: AtomicBool,
}

impl Counting {
    pub fn new(inner: Arc<dyn Engine>) -> Arc<Self> {
        let [records, stats, snapshot_lists] = [0; 3].map(AtomicUsize::new);
        let (unavailable, max_append, listing_delay, is_throttled) = Default::default();
        Arc::new(Self { inner, records, stats, snapshot_lists, unavailable, max_append, listing_delay, is_throttled })
    }

    fn count(&self, kind: Kind, listed: Vec<Record>) -> Vec<Record> {
        self.snapshot_lists.fetch_add(usize::from(kind == Kind::Snapshot), Relaxed);
        self.records.fetch_add(if kind <= Kind::Subscription { listed.len() } else { 0 }, Relaxed);
        listed
    }
}

#[async_trait]
impl Engine for Counting {
    async fn get(&self, kind: Kind, name: &str) -> Result<Option<Record>, EngineError> {
        self.records.fetch_add(usize::from(kind <= Kind::Subscription), Relaxed);
        self.inner.get(kind, name).await
    }

    async fn list(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> {
        Ok(self.count(kind, self.inner.list(kind, prefix, after, limit).await?))
    }

    async fn list_confirmed(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> {
        Ok(self.count(kind, self.inner.list_confirmed(kind, prefix, after, limit).await?))
    }

    async fn holds_at_least(&self, kind: Kind, prefix: &str, count: usize) -> Result<bool, EngineError> {
        self.inner.holds_at_least(kind, prefix, count).await
    }

    async fn change(&self, change: Change) -> Result<u64, EngineError> {
        if self.unavailable.get() == Some(&change.name) {
            return Err(EngineError::Unavailable("its shard is down".into()));
        }
        self.inner.change(change).await
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.inner.events()
    }

    async fn route(&self, topic: &TopicRef) -> Result<Route, EngineError> {
        self.inner.route(topic).await
    }

    async fn list_attached(&self, topic: &TopicRef, after: &str, limit: usize) -> Result<Vec<String>, EngineError> {
        self.inner.list_attached(topic, after, limit).await
    }

    async fn hold_route(&self, topic: &TopicRef, released: CancellationToken) -> Result<(), EngineError> {
        self.inner.hold_route(topic, released).await
    }

    async fn append(&self, append: Append) -> Result<Appended, EngineError> {
        if self.max_append.get().is_some_and(|max| append.messages.len() > *max) {
            return Err(EngineError::Full("the batch does not fit".into()));
        }
        self.inner.append(append).await
    }

    async fn last_published_ms(&self, topic: &TopicRef) -> Result<u64, EngineError> {
        self.inner.last_published_ms(topic).await
    }

    fn attach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.inner.attach(queue, session);
    }

    fn detach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.inner.detach(queue, session);
    }

    fn rest(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.inner.rest(queue, session);
    }

    async fn join_client(&self, queue: &QueueRef, session: &Arc<Session>, duration: Duration) -> Result<Vec<u64>, EngineError> {
        self.inner.join_client(queue, session, duration).await
    }

    async fn transfer_leases(&self, queue: &QueueRef, from: u64, to: &Arc<Session>) -> Result<bool, EngineError> {
        self.inner.transfer_leases(queue, from, to).await
    }

    async fn touch(&self, queue: &QueueRef) -> Result<(), EngineError> {
        self.inner.touch(queue).await
    }

    async fn lease(&self, demand: Demand, room: Room) -> Result<Fetched<Vec<Leased>>, EngineError> {
        if self.is_throttled.load(Relaxed) {
            return Ok(room.finish(Vec::new()));
        }
        self.inner.lease(demand, room).await
    }

    async fn acknowledge(
        &self,
        queue: &QueueRef,
        tokens: &[LeaseToken],
        order: AckOrder,
        urgency: Urgency,
    ) -> Result<Vec<Outcome>, EngineError> {
        self.inner.acknowledge(queue, tokens, order, urgency).await
    }

    async fn ack_order(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<Vec<Outcome>, EngineError> {
        self.inner.ack_order(queue, tokens).await
    }

    async fn modify_deadlines(
        &self,
        queue: &QueueRef,
        changes: &[DeadlineChange],
        urgency: Urgency,
    ) -> Result<Vec<Outcome>, EngineError> {
        self.inner.modify_deadlines(queue, changes, urgency).await
    }

    async fn release(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<(), EngineError> {
        self.inner.release(queue, tokens).await
    }

    async fn change_unread(
        &self,
        queue: &QueueRef,
        tokens: &[LeaseToken],
        action: UnreadAction,
    ) -> Result<Vec<LeaseState>, EngineError> {
        self.inner.change_unread(queue, tokens, action).await
    }

    async fn defer(&self, queue: &QueueRef, deferrals: &[Deferral], record_version: u64) -> Result<(), EngineError> {
        self.inner.defer(queue, deferrals, record_version).await
    }

    async fn take_dead_letters(
        &self,
        queue: &QueueRef,
        max: usize,
        hold: Duration,
        room: Room,
    ) -> Result<Fetched<Vec<DeadLetter>>, EngineError> {
        self.inner.take_dead_letters(queue, max, hold, room).await
    }

    async fn list_dead_letters(&self, queue: &QueueRef, max: usize) -> Result<Vec<u64>, EngineError> {
        self.inner.list_dead_letters(queue, max).await
    }

    async fn settle_dead_letters(&self, queue: &QueueRef, tokens: &[LeaseToken], forwarded: bool) -> Result<(), EngineError> {
        self.inner.settle_dead_letters(queue, tokens, forwarded).await
    }

    async fn seek(&self, queue: &QueueRef, target: SeekTarget, filter: Option<Filter>) -> Result<(), EngineError> {
        self.inner.seek(queue, target, filter).await
    }

    async fn omitted_by_seek(
        &self,
        queue: &QueueRef,
        snapshot: u64,
        is_wanted: &Wanted<'_>,
        max_bytes: usize,
    ) -> Result<Vec<EncodedMessage>, EngineError> {
        self.inner.omitted_by_seek(queue, snapshot, is_wanted, max_bytes).await
    }

    async fn replay(&self, queue: &QueueRef, cutoff: Cutoff, filter: Option<Filter>) -> Result<(), EngineError> {
        self.inner.replay(queue, cutoff, filter).await
    }

    async fn find_expired(&self, queue: &QueueRef, cutoff: Cutoff) -> Result<SeqSet, EngineError> {
        self.inner.find_expired(queue, cutoff).await
    }

    async fn discard(&self, queue: &QueueRef, offsets: SeqSet) -> Result<(), EngineError> {
        self.inner.discard(queue, offsets).await
    }

    async fn stats(&self, queue: &QueueRef) -> Result<QueueStats, EngineError> {
        self.stats.fetch_add(1, Relaxed);
        self.inner.stats(queue).await
    }

    async fn schedule_stats(&self, queue: &QueueRef, listing: Listing) -> Result<ScheduleStats, EngineError> {
        self.stats.fetch_add(1, Relaxed);
        let found = self.inner.schedule_stats(queue, listing).await;
        if let Some(delay) = self.listing_delay.get().filter(|_| listing != Listing::Nothing) {
            tokio::time::sleep(*delay).await;
        }
        found
    }

    async fn quiet_stats(&self, queues: &[QueueRef]) -> Result<HashMap<u64, QueueStats>, EngineError> {
        self.inner.quiet_stats(queues).await
    }

    async fn held_bytes(&self, holders: &Holders) -> Result<u64, EngineError> {
        self.inner.held_bytes(holders).await
    }

    async fn largest_backlog(&self) -> Option<String> {
        self.inner.largest_backlog().await
    }

    async fn peek(&self, request: PeekRequest, room: Room) -> Result<Fetched<Peek>, EngineError> {
        self.inner.peek(request, room).await
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn guarantee(&self) -> Guarantee {
        self.inner.guarantee()
    }

    fn has_objection(&self) -> bool {
        self.inner.has_objection()
    }

    fn health(&self) -> Health {
        self.inner.health()
    }

    fn metrics(&self) -> Vec<Metric> {
        self.inner.metrics()
    }

    fn now_ms(&self) -> u64 {
        self.inner.now_ms()
    }

    async fn cleanup_ms(&self) -> Result<u64, EngineError> {
        self.inner.cleanup_ms().await
    }

    fn share_memory_with(&self, pools: &Arc<Pools>) {
        self.inner.share_memory_with(pools);
    }

    fn set_leader(&self, is_leader: bool) {
        self.inner.set_leader(is_leader);
    }

    fn outages(&self) -> &Outages {
        self.inner.outages()
    }

    async fn ready(&self) -> Result<(), EngineError> {
        self.inner.ready().await
    }

    async fn close(&self) {
        self.inner.close().await;
    }

    fn bulk(&self) -> &dyn Bulk {
        self.inner.bulk()
    }

    fn controls(&self) -> Option<&dyn Controls> {
        self.inner.controls()
    }

    fn outbox(&self) -> Option<Arc<dyn Outbox>> {
        self.inner.outbox()
    }

    fn redis_extras(&self) -> Option<&dyn RedisExtras> {
        self.inner.redis_extras()
    }
}
