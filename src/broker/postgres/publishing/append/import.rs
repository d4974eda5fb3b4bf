//! Bulk import: chunks with their original IDs and times, then one checkpoint per queue.

use std::{collections::HashMap, sync::Arc};

use async_trait::async_trait;

use super::{Draft, drafts};
use crate::{
    broker::{
        Append, EngineError, QueueConfig, Target,
        engine::bulk::{BATCH_MESSAGES, Batch, Holder, Import, Scope},
        postgres::{
            database::Purpose,
            encoding::encode,
            log::{END, Log, SEAL_BYTES, Tally},
            node::Node,
            queue::{
                journal::{self, Op},
                replica::Replica,
            },
            sql,
        },
        queue::{Holdings, SeqSet},
    },
    model::meter::add,
};

/// Running totals of a queue.
#[derive(Default, Clone, Copy)]
struct Totals {
    excluded: Tally,
    /// Messages that are neither excluded nor unacknowledged.
    passed: Tally,
}

pub struct Importer {
    node: Arc<Node>,
    scope: Scope,
    holdings: Holdings,
    totals: HashMap<u64, Totals>,
    head: u64,
    bytes: u64,
    disk_bytes: u64,
    next_id: u64,
}

impl Importer {
    pub fn new(node: Arc<Node>, scope: Scope) -> Self {
        Self { node, scope, holdings: Holdings::default(), totals: HashMap::new(), head: 0, bytes: 0, disk_bytes: 0, next_id: 0 }
    }

    /// Records who holds the messages of a batch, and returns those that each queue's filter excludes.
    fn assign(&mut self, batch: &Batch) -> Vec<Target> {
        let positions: Vec<u64> = (self.head..).take(batch.messages.len()).collect();
        self.holdings.extend(batch, &positions);
        let mut targets = Vec::new();
        for (config, filter) in &self.scope.queues {
            let (id, mut filtered) = (config.queue.incarnation, Vec::new());
            let holders = [Holder::Unacked(id), Holder::Acked(id)];
            let ([unacked, acked], totals) = (holders.map(|holder| batch.held_by(holder)), self.totals.entry(id).or_default());
            for (at, message) in batch.messages.iter().enumerate().filter(|(at, _)| !unacked.contains(*at)) {
                if acked.contains(at) || filter.as_ref().is_none_or(|filter| filter(message)) {
                    totals.passed = totals.passed + Tally::one(message.wire().len() as u32 + SEAL_BYTES);
                } else {
                    filtered.push(at as u32);
                }
            }
            // Excluded positions are skipped whether or not a set has them, and sets without gaps are smaller.
            for holder in holders {
                let set = self.holdings.sets.entry(holder).or_default();
                for position in filtered.iter().map(|at| positions[*at as usize]) {
                    if position > 0 && set.contains(position - 1) {
                        set.insert(position);
                    }
                }
            }
            targets.extend((!filtered.is_empty()).then(|| Target { queue: config.queue.clone(), filtered }));
        }
        targets
    }

    /// The chunks of a batch, each with the index of its first message.
    fn chunks(&mut self, batch: &Batch) -> Vec<(usize, Draft)> {
        let (targets, mut chunks) = (self.assign(batch), Vec::new());
        for run in batch.runs() {
            let within = |Target { queue, filtered }: &Target| {
                let [start, end] = [run.start, run.end].map(|bound| filtered.partition_point(|at| (*at as usize) < bound));
                Target { queue: queue.clone(), filtered: filtered[start..end].iter().map(|at| at - run.start as u32).collect() }
            };
            let (messages, targets) = (batch.messages[run.clone()].to_vec(), targets.iter().map(within).collect());
            let append = Append::new(self.scope.topic.clone(), messages, targets, 0);
            chunks.extend(drafts(&[append]).into_iter().map(|draft| (run.start + draft.start, draft)));
        }
        chunks
    }

    /// Counts what the filters reject of the next chunk, and leaves it with the rows that sparse queues need.
    fn make_sparse(&mut self, draft: &mut Draft) {
        for (config, _) in self.scope.queues.iter().filter(|(_, filter)| filter.is_some()) {
            let queue = config.queue.incarnation;
            let (bitmap, bytes) = draft.exclusions.remove(&queue).unwrap_or_default();
            let messages = bitmap.iter().map(|byte| i64::from(byte.count_ones())).sum();

            let total = &mut self.totals.entry(queue).or_default().excluded;
            *total = *total + Tally { messages, bytes };
            if self.head == 0 || messages < draft.count() as i64 {
                draft.exclusions.insert(queue, (bitmap, bytes));
            }
        }
    }

    /// The imported messages of some holders, and all future ones.
    fn with_future(&self, holders: &[Holder]) -> SeqSet {
        let mut set = self.holdings.of(holders);
        set.insert_range(self.head..END);
        set
    }

    /// Replaces a queue's journal.
    async fn write_queue(&self, config: &QueueConfig) -> Result<(), EngineError> {
        let connection = &self.node.database.lazy(Purpose::Publish);
        let (id, now_ms) = (config.queue.incarnation, self.node.clock.now_ms());
        let mut log = Log { connection, topic: config.topic.incarnation.cast_signed(), queue: id.cast_signed(), head: self.head };
        let mut replica = Replica::new(config.clone(), 0, Tally::default(), now_ms);
        let backlog = &mut replica.state.backlog;
        backlog.pending = self.with_future(&[Holder::Unacked(id)]);
        backlog.passed = self.totals.get(&id).copied().unwrap_or_default().passed;
        if config.retain_acked {
            backlog.retained = self.with_future(&[Holder::Unacked(id), Holder::Acked(id)]);
        }
        // Expired chunks may have been trimmed already.
        let live = log.locate((now_ms + 1).saturating_sub(config.retention_ms)).await?;
        if backlog.cursor() < live {
            backlog.pending.remove_range(0..live);
            backlog.passed = log.total().await? - log.count(&backlog.pending).await?;
        }
        // Only the window stores attempts.
        if let Some(attempts) = self.holdings.attempts.get(&id) {
            let end = attempts.keys().next_back().map_or(0, |last| last + 1);
            while replica.state.backlog.cursor() < end {
                let (backlog, cursor) = (&replica.state.backlog, replica.state.backlog.cursor());
                let headers = log.scan(cursor, (end - cursor).min(BATCH_MESSAGES as u64)).await?;
                let chunks = headers.iter().filter_map(|header| backlog.select(header, config.ordered, |_| true)).collect();
                replica.apply(&Op::Load { end: headers.last().ok_or(EngineError::Gone)?.positions.end, chunks });
            }
            replica.window.set_attempts(attempts);
        }
        let (row, connection) = (replica.row(Vec::new(), true)?, connection.get().await?);
        connection.begin(&sql::delete_journal(id)).await?;
        journal::write(connection, &row, None).await
    }
}

#[async_trait]
impl Import for Importer {
    async fn write(&mut self, batch: &Batch) -> Result<(), EngineError> {
        self.node.usage.check_limit()?;
        let (mut chunks, head) = (self.chunks(batch), self.head);
        let directories = chunks.iter().map(|(_, draft)| encode(&draft.directory)).collect::<Result<Vec<_>, _>>()?;
        let mut request = sql::ImportChunks {
            durability: self.node.database.server.durability.argument(),
            topic: self.scope.topic.incarnation,
            chunks: Vec::new(),
            verdicts: Vec::new(),
        };
        for ((at, draft), directory) in chunks.iter_mut().zip(&directories) {
            self.make_sparse(draft);
            let count = draft.count() as u64;
            self.head += count;
            self.bytes += draft.body.len() as u64 + count * u64::from(SEAL_BYTES);
            self.disk_bytes += draft.disk_bytes() as u64;
            self.next_id = self.next_id.max(batch.ids[*at] + count);
            add(&self.node.usage.stored_bytes, draft.disk_bytes() as u64);

            request.chunks.push(sql::ImportedChunk {
                end: self.head,
                end_bytes: self.bytes,
                end_size: self.disk_bytes,
                first_id: batch.ids[*at],
                published_ms: batch.published_ms[*at],
                messages: count,
                directory,
                body: &draft.body,
            });
            for (&queue, (bitmap, _)) in &draft.exclusions {
                let Tally { messages, bytes } = self.totals[&queue].excluded;
                request.verdicts.push(sql::ImportedVerdict {
                    queue,
                    end: self.head,
                    messages,
                    bytes,
                    bitmap,
                    log_bytes: self.bytes,
                });
            }
        }

        if self.node.database.get().await?.call(request).one().await? != head {
            return Err(EngineError::Unavailable("PostgreSQL lost committed rows, as in a failover".into()));
        }
        Ok(())
    }

    async fn finish(self: Box<Self>) -> Result<(), EngineError> {
        let connection = self.node.database.get().await?;
        for id in &self.scope.snapshots {
            let held = self.with_future(&[Holder::Snapshot(*id), Holder::SnapshotTail(*id)]);
            let request = sql::UpdateSnapshot { id: *id, first: held.next(0).unwrap_or(END), unacked: encode(&held)? };
            connection.call(request).run().await?;
        }
        drop(connection);
        for (config, _) in &self.scope.queues {
            self.write_queue(config).await?;
        }
        let connection = self.node.database.get().await?;
        let retained_from = self.holdings.of(&[Holder::Topic]).next(0).unwrap_or(self.head);
        let request = sql::FinishImport {
            durability: connection.durability(),
            topic: self.scope.topic.incarnation,
            retained_from,
            next_id: self.next_id,
        };
        connection.call(request).run().await
    }
}
