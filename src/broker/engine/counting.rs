//! For tests: an engine that counts the reads of another one, and can reject writes, delay listings or lease nothing.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;

use super::{
    forwarding::{Forwarding, Node},
    room::{Fetched, Room},
};
use crate::broker::*;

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
impl Forwarding for Counting {
    fn engine(&self, _: Node) -> &dyn Engine {
        self.inner.as_ref()
    }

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

    async fn change(&self, change: Change) -> Result<u64, EngineError> {
        if self.unavailable.get() == Some(&change.name) {
            return Err(EngineError::Unavailable("its shard is down".into()));
        }
        self.inner.change(change).await
    }

    async fn append(&self, append: Append) -> Result<Appended, EngineError> {
        if self.max_append.get().is_some_and(|max| append.messages.len() > *max) {
            return Err(EngineError::Full("the batch does not fit".into()));
        }
        self.inner.append(append).await
    }

    async fn lease(&self, demand: Demand, room: Room) -> Result<Fetched<Vec<Leased>>, EngineError> {
        if self.is_throttled.load(Relaxed) {
            return Ok(room.finish(Vec::new()));
        }
        self.inner.lease(demand, room).await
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
}
