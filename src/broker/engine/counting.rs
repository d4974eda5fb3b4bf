//! For tests: an engine that counts the reads of another one, and has only the required methods.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use tokio::sync::broadcast;

use super::room::{Fetched, Room};
use crate::broker::*;

pub(crate) struct Counting {
    inner: Arc<dyn Engine>,
    /// Topic and subscription records that were read.
    pub records: AtomicUsize,
    pub stats: AtomicUsize,
    pub snapshot_lists: AtomicUsize,
    /// The name of a record that cannot be changed.
    pub unavailable: OnceLock<String>,
}

impl Counting {
    pub fn new(inner: Arc<dyn Engine>) -> Arc<Self> {
        let [records, stats, snapshot_lists] = [0; 3].map(AtomicUsize::new);
        Arc::new(Self { inner, records, stats, snapshot_lists, unavailable: OnceLock::new() })
    }
}

#[async_trait]
impl Engine for Counting {
    async fn get(&self, kind: Kind, name: &str) -> Result<Option<Record>, EngineError> {
        self.records.fetch_add(usize::from(kind <= Kind::Subscription), Relaxed);
        self.inner.get(kind, name).await
    }

    async fn list(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> {
        self.snapshot_lists.fetch_add(usize::from(kind == Kind::Snapshot), Relaxed);
        let records = self.inner.list(kind, prefix, after, limit).await?;
        self.records.fetch_add(if kind <= Kind::Subscription { records.len() } else { 0 }, Relaxed);
        Ok(records)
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

    fn now_ms(&self) -> u64 {
        self.inner.now_ms()
    }

    async fn ready(&self) -> Result<(), EngineError> {
        self.inner.ready().await
    }

    async fn route(&self, topic: &TopicRef) -> Result<Route, EngineError> {
        self.inner.route(topic).await
    }

    async fn append(&self, append: Append) -> Result<Appended, EngineError> {
        self.inner.append(append).await
    }

    fn attach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.inner.attach(queue, session);
    }

    fn detach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.inner.detach(queue, session);
    }

    async fn touch(&self, queue: &QueueRef) -> Result<(), EngineError> {
        self.inner.touch(queue).await
    }

    async fn lease(&self, demand: Demand, room: Room) -> Result<Fetched<Vec<Leased>>, EngineError> {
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

    async fn defer(&self, queue: &QueueRef, deferrals: &[Deferral], record_version: u64) -> Result<(), EngineError> {
        self.inner.defer(queue, deferrals, record_version).await
    }

    async fn seek_filtered(&self, queue: &QueueRef, target: SeekTarget, filter: Option<Filter>) -> Result<(), EngineError> {
        self.inner.seek_filtered(queue, target, filter).await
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

    async fn take_dead_letters(
        &self,
        queue: &QueueRef,
        max: usize,
        hold: Duration,
        room: Room,
    ) -> Result<Fetched<Vec<DeadLetter>>, EngineError> {
        self.inner.take_dead_letters(queue, max, hold, room).await
    }

    async fn settle_dead_letters(&self, queue: &QueueRef, tokens: &[LeaseToken], forwarded: bool) -> Result<(), EngineError> {
        self.inner.settle_dead_letters(queue, tokens, forwarded).await
    }

    async fn stats(&self, queue: &QueueRef) -> Result<QueueStats, EngineError> {
        self.stats.fetch_add(1, Relaxed);
        self.inner.stats(queue).await
    }

    async fn schedule_stats(&self, queue: &QueueRef, listing: Listing) -> Result<ScheduleStats, EngineError> {
        self.stats.fetch_add(1, Relaxed);
        self.inner.schedule_stats(queue, listing).await
    }

    async fn peek(&self, request: PeekRequest, room: Room) -> Result<Fetched<Peek>, EngineError> {
        self.inner.peek(request, room).await
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}
