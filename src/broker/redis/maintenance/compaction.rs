//! Finds chunks that a few unacknowledged messages keep in memory, and has `lua/compact.lua` shrink them.
//!
//! A node checks the chunks that its acks left unfinished, once those acks have stopped. Most are gone by then. A slow
//! scan of all subscriptions finds the rest, such as those left by a node that failed.
//!
//! The methods return whether a chunk is *blocked* by another subscription that shares it. Nothing reports that one's last ack, so the
//! node scans the blocked subscription again, with a backoff.
//!
//! A snapshot blocks only the chunks that it holds. The node that drops a snapshot scans the subscriptions of its topic.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use redis::cmd;
use tokio::time::Instant;

use super::Maintenance;
use crate::{
    broker::{
        EngineError, QueueRef,
        redis::{calls, keys},
    },
    util::retry::Backoff,
};

/// A chunk is checked after one whole interval without an ack.
const INTERVAL: Duration = Duration::from_secs(3);
/// Time to the next scan after startup and after work was skipped, and the time between scans otherwise.
const EARLY_SCAN: Duration = Duration::from_secs(60);
const SCAN_INTERVAL: Duration = Duration::from_secs(1800);
/// The scans after dropped snapshots are this many times their duration apart, because snapshots can expire continuously.
const IDLE_FACTOR: u32 = 10;
/// Chunks per request.
const BATCH: usize = 200;

/// Compares the total and unacknowledged counts of a `CHUNK` in `lua/queue.lua`.
fn is_partly_acknowledged(chunk: &[u8]) -> bool {
    chunk.get(8..10) != chunk.get(10..12)
}

impl Maintenance {
    async fn compact_noted(&self, queue: &QueueRef, noted: &[u64]) -> Result<bool, EngineError> {
        let key = self.queues.view(queue).await?.key.clone();
        let mut partial = Vec::new();
        for batch in noted.chunks(BATCH) {
            let mut get = cmd("HMGET");
            get.arg(keys::chunks(&key)).arg(batch);
            let states: Vec<Option<Bytes>> = self.executor.query(&key, &get).await?;
            let found = batch.iter().zip(states).filter(|(_, state)| state.as_deref().is_some_and(is_partly_acknowledged));
            partial.extend(found.map(|(chunk, _)| *chunk));
        }
        self.compact(queue, &partial).await
    }

    /// Compacts every sparse chunk of a subscription.
    pub async fn compact_queue(&self, queue: &QueueRef) -> Result<bool, EngineError> {
        let key = self.queues.view(queue).await?.key.clone();
        let mut cursor = 0;
        let mut is_blocked = false;
        loop {
            let (next, page) = self.executor.scan_chunks(&keys::chunks(&key), cursor, BATCH).await?;
            let partial: Vec<u64> =
                page.iter().filter(|(_, state)| is_partly_acknowledged(state)).map(|(chunk, _)| *chunk).collect();
            is_blocked |= self.compact(queue, &partial).await?;
            cursor = next;
            if cursor == 0 {
                return Ok(is_blocked);
            }
        }
    }

    async fn compact(&self, queue: &QueueRef, mut chunks: &[u64]) -> Result<bool, EngineError> {
        let key = self.queues.view(queue).await?.key.clone();
        let mut is_blocked = false;
        while !chunks.is_empty() {
            let compacted = self.executor.run(&key, calls::Compact { chunks: &chunks[..chunks.len().min(BATCH)] }).await?;
            debug_assert!(compacted.handled > 0);
            chunks = chunks.get(compacted.handled as usize..).unwrap_or_default();
            is_blocked |= compacted.is_blocked;
        }
        Ok(is_blocked)
    }

    /// Compacts the subscriptions of the topics whose snapshots this node has dropped. They can have outlived their topic and its route.
    async fn compact_released(&self) -> Result<(), EngineError> {
        let topics = std::mem::take(&mut *self.seeking.released_topics.lock());
        if topics.is_empty() {
            return Ok(());
        }

        // A chunk is not compacted while the topic's log holds it.
        let mut result = Ok(());
        for topic in &topics {
            result = result.and(self.queues.purge(topic).await);
        }

        for key in self.catalog.registered().await? {
            result = result.and(self.compact_if_on(&key, &topics).await);
        }
        result
    }

    async fn compact_if_on(&self, key: &str, topics: &HashSet<String>) -> Result<(), EngineError> {
        let Some(view) = self.queues.view_at(key) else { return Ok(()) };
        if self.queues.topic_of(&view).await?.is_some_and(|topic| topics.contains(&topic)) {
            self.compact_queue(&view.queue).await?;
        }
        Ok(())
    }

    async fn compact_all(&self) -> Result<(), EngineError> {
        let mut result = Ok(());
        for key in self.catalog.registered().await? {
            if let Some(view) = self.queues.view_at(&key) {
                result = result.and(self.compact_queue(&view.queue).await.map(drop));
            }
        }
        result
    }

    /// A subscription whose scan fails is left to the scan of all subscriptions.
    async fn retry_blocked(&self, blocked: &mut HashMap<QueueRef, (Instant, Backoff)>) {
        let due: Vec<_> = blocked.extract_if(|_, (retry_at, _)| *retry_at <= Instant::now()).collect();
        for (queue, (_, mut backoff)) in due {
            if self.compact_queue(&queue).await == Ok(true) {
                blocked.insert(queue, (Instant::now() + backoff.next_delay(), backoff));
            }
        }
    }

    pub async fn run_compaction(self: Arc<Self>) {
        let mut previous: HashMap<QueueRef, BTreeSet<u64>> = HashMap::new();
        let mut blocked = HashMap::new();
        let mut scan_at = Instant::now() + EARLY_SCAN;
        let mut released_due = Instant::now();
        loop {
            tokio::time::sleep(INTERVAL).await;
            self.retry_blocked(&mut blocked).await;

            let current = self.leasing.acknowledged.take();
            let mut result = Ok(());
            for (queue, mut chunks) in previous {
                if let Some(active) = current.get(&queue) {
                    chunks = &chunks - active;
                }

                let compacted = self.compact_noted(&queue, &Vec::from_iter(chunks)).await;
                if compacted == Ok(true) {
                    blocked.entry(queue).or_insert((Instant::now(), Backoff::new(INTERVAL, EARLY_SCAN)));
                }
                result = result.and(compacted.map(drop));
            }
            previous = current;

            let started = Instant::now();
            if started >= released_due {
                result = result.and(self.compact_released().await);
                released_due = Instant::now() + started.elapsed() * IDLE_FACTOR;
            }

            if Instant::now() >= scan_at {
                result = self.compact_all().await;
                scan_at = Instant::now() + SCAN_INTERVAL;
            }
            if let Err(error) = result {
                tracing::debug!(%error, "compaction is postponed");
                scan_at = scan_at.min(Instant::now() + EARLY_SCAN);
            }
        }
    }
}
