//! Writes each holder's copy of a batch in one transaction. No call is retried: a failed restore starts over.

use std::{collections::HashMap, ops::Range, sync::Arc};

use async_trait::async_trait;
use tokio::sync::OnceCell;

use crate::broker::{
    EngineError, QueueRef,
    engine::bulk::{Attempts, Batch, Holder, Import, Scope},
    redis::{
        calls::{self, Call, ImportedAttempts, ImportedChunk, LeftOut, WithPayloads, set_payload},
        codec::{Part, Set, encode_chunk},
        keys::{self, CATALOG, topic_key},
        node::Node,
    },
};

/// A topic's clock stands still until it reaches the last publish time, and ack deadlines do not expire meanwhile.
const MAX_CLOCK_SKEW_MS: u64 = 300_000;

/// Messages with consecutive IDs and one publish time.
struct RunChunk {
    first_id: u64,
    publish_ms: u64,
    part: Part,
}

pub struct Importer {
    node: Arc<Node>,
    scope: Scope,
    topic: String,
    last_id: u64,
    last_ms: u64,
    retained_from_ms: Option<u64>,
    /// For each snapshot whose tail has begun, the highest ID before that. The topic's log holds the messages above it.
    boundaries: HashMap<u64, u64>,
    /// Whether the store shares payloads, once that has been read.
    store_shares: OnceCell<bool>,
    /// The payload IDs of the current batch's runs that their holders share, by the start of the run.
    shared: HashMap<usize, u64>,
}

impl Importer {
    pub fn new(node: Arc<Node>, scope: Scope) -> Self {
        let topic = topic_key(&scope.topic);
        Self {
            node,
            scope,
            topic,
            last_id: 0,
            last_ms: 0,
            retained_from_ms: None,
            boundaries: HashMap::new(),
            store_shares: OnceCell::new(),
            shared: HashMap::new(),
        }
    }

    /// A run with one holder stays private, because a restore records the holders of every shared payload.
    async fn choose_shared(&mut self, batch: &Batch, runs: &[Range<usize>]) -> Result<(), EngineError> {
        self.shared.clear();
        let read_format = async || self.node.catalog.format().await.map(|format| format.shares);
        if !*self.store_shares.get_or_try_init(read_format).await? {
            return Ok(());
        }

        for run in runs {
            if batch.holders.values().filter(|members| members.contains(run.start) || members.contains(run.end - 1)).count() > 1 {
                self.shared.insert(run.start, self.node.executor.identity.payload_id());
            }
        }
        Ok(())
    }

    /// Encodes the `held` messages of a run, if there are any. `may_share` says whether their holder is in the topic's slot.
    fn chunk(&self, batch: &Batch, run: &Range<usize>, may_share: bool, held: impl Fn(usize) -> bool) -> Option<RunChunk> {
        let left_out: Vec<u32> = run.clone().filter(|at| !held(*at)).map(|at| (at - run.start) as u32).collect();
        let mut part = encode_chunk(self.node.executor.identity.payload_id(), &batch.messages[run.clone()], &left_out)?;
        if let Some(id) = self.shared.get(&run.start).filter(|_| may_share && left_out.is_empty()) {
            part.refer_to(*id);
        }

        Some(RunChunk { first_id: batch.ids[run.start], publish_ms: batch.published_ms[run.start], part })
    }

    /// Stores chunks under the topic in one transaction, each with the call that indexes it.
    async fn write_topic<'a, C: Call>(
        &self,
        chunks: &'a [RunChunk],
        call: impl Fn(u64, u64, &'a [u8]) -> C,
    ) -> Result<(), EngineError> {
        let mut calls = Vec::with_capacity(chunks.len());
        for RunChunk { first_id, publish_ms, part } in chunks {
            calls.push(WithPayloads::one(&self.topic, part, call(*first_id, *publish_ms, &part.description)));
        }

        if !calls.is_empty() {
            self.node.executor.write(&self.topic, calls).await?;
        }
        Ok(())
    }

    async fn write_queue(&self, queue: &QueueRef, batch: &Batch, runs: &[Range<usize>]) -> Result<(), EngineError> {
        let id = queue.incarnation;
        let view = self.node.queues.view(queue).await?;
        let key = view.key.clone();
        let may_share = self.node.queues.are_with_topic([&*view], &self.topic);
        let unacked = batch.held_by(Holder::Unacked(id));
        let acked = batch.held_by(Holder::Acked(id));
        let held = |at: usize| unacked.contains(at) || acked.contains(at);

        let mut payloads = Vec::new();
        let mut chunks = Vec::new();
        let mut failed = Vec::new();
        let mut written = 0;
        for run in runs {
            let Some(RunChunk { first_id, publish_ms, part }) = self.chunk(batch, run, may_share, held) else { continue };

            let offset = written;
            let mut acked_indexes = Vec::new();
            for (index, at) in (0u16..).zip(run.clone().filter(|at| held(*at))) {
                acked_indexes.extend((!unacked.contains(at)).then_some(index));
                if let Some(&Attempts { failures, counted, dead }) = batch.attempts.get(&(id, at)) {
                    failed.push(ImportedAttempts { offset, index, failures, counted, dead });
                }
                written += 1;
            }

            let acked = (!acked_indexes.is_empty()).then(|| Set::from_sorted(&acked_indexes));
            payloads.push(set_payload(&key, &part));
            chunks.push(ImportedChunk { first_id, publish_ms, description: part.description, acked });
        }
        if chunks.is_empty() {
            return Ok(());
        }

        let executor = &self.node.executor;
        let first_sequence =
            executor.write(&key, WithPayloads { payloads, call: calls::ImportChunks { chunks: &chunks } }).await?;

        let attempts = calls::ImportAttempts { first_sequence, messages: &failed };
        while !failed.is_empty() && executor.write(&key, attempts).await?.has_more {}
        Ok(())
    }

    /// Whether a snapshot finds a run in the topic's log, and so needs no copy.
    fn is_in_tail(&self, snapshot: u64, batch: &Batch, run: &Range<usize>) -> bool {
        self.boundaries.get(&snapshot).is_some_and(|boundary| batch.ids[run.start] > *boundary)
    }

    fn log_chunks(&mut self, batch: &Batch, runs: &[Range<usize>]) -> Vec<RunChunk> {
        let mut chunks = Vec::new();
        for run in runs {
            for id in self.scope.snapshots.iter().filter(|id| batch.held_by(Holder::SnapshotTail(**id)).contains(run.start)) {
                self.boundaries.entry(*id).or_insert(self.last_id);
            }
            (self.last_id, self.last_ms) = (self.last_id.max(batch.ids[run.end - 1]), batch.published_ms[run.start]);
            if batch.held_by(Holder::Topic).contains(run.end - 1) {
                self.retained_from_ms.get_or_insert(self.last_ms);
            }
            if self.retained_from_ms.is_some() || self.boundaries.keys().any(|id| self.is_in_tail(*id, batch, run)) {
                chunks.extend(self.chunk(batch, run, true, |_| true));
            }
        }
        chunks
    }

    fn snapshot_chunks(&self, id: u64, batch: &Batch, runs: &[Range<usize>]) -> Vec<RunChunk> {
        let head = batch.held_by(Holder::Snapshot(id));
        let tail = batch.held_by(Holder::SnapshotTail(id));
        let copied = runs.iter().filter(|run| !self.is_in_tail(id, batch, run));
        copied.filter_map(|run| self.chunk(batch, run, true, |at| head.contains(at) || tail.contains(at))).collect()
    }
}

#[async_trait]
impl Import for Importer {
    async fn write(&mut self, batch: &Batch) -> Result<(), EngineError> {
        let runs = batch.runs();
        self.choose_shared(batch, &runs).await?;

        let log = self.log_chunks(batch, &runs);
        let skew_ms = self.last_ms.saturating_sub(self.node.executor.clock.now_ms());
        if skew_ms > MAX_CLOCK_SKEW_MS {
            let text = format!("the clock of Redis is {} seconds behind the publish times in the archive", skew_ms / 1000);
            return Err(EngineError::Unavailable(text));
        }

        let is_unfinished = false;
        let put =
            |first_id, publish_ms, chunk| calls::PutLog { first_id, publish_ms, chunk, left_out: LeftOut(&[]), is_unfinished };
        self.write_topic(&log, put).await?;
        drop(log);

        for id in &self.scope.snapshots {
            let snapshot = &keys::snapshot_name(*id);
            let chunks = self.snapshot_chunks(*id, batch, &runs);
            let put = |first_id, publish_ms, chunk| calls::PutSnapshot { first_id, publish_ms, chunk, snapshot, is_unfinished };
            self.write_topic(&chunks, put).await?;
        }
        for (config, _) in &self.scope.queues {
            self.write_queue(&config.queue, batch, &runs).await?;
        }
        Ok(())
    }

    async fn finish(self: Box<Self>) -> Result<(), EngineError> {
        let Self { last_id, last_ms, retained_from_ms, .. } = *self;
        let boundary = |id: &u64| (keys::snapshot_name(*id), self.boundaries.get(id).copied().unwrap_or(last_id));
        let snapshots: Vec<_> = self.scope.snapshots.iter().map(boundary).collect();

        let executor = &self.node.executor;
        executor.write(&self.topic, calls::ImportTopic { last_id, last_ms, retained_from_ms, snapshots: &snapshots }).await?;
        executor.write(CATALOG, calls::ReserveIds { last_id, count: 1 }).await.map(drop)
    }
}
