//! Publishing in a Redis Cluster: blocks of message IDs, and the steps for a topic that has a queue in another slot.

use std::sync::{Arc, atomic::Ordering};

use futures::future::{join, join_all};

use super::{Attempt, Publishing, copies::COPIES_IN_FLIGHT_BYTES};
use crate::broker::{
    Append, EngineError, Target, Urgency,
    redis::{
        calls,
        calls::{IdBlock, PublishOutcome, Receipt, WithPayloads, encode_targets, set_unfinished_payload},
        codec::{Part, encode_chunk},
        executor::{Executor, Writer},
        keys,
        queues::view::QueueView,
    },
};

/// In a Cluster, a topic reserves IDs for this many publishes like the current one, and at least `MIN_BLOCK`.
const PUBLISHES_PER_BLOCK: usize = 64;
const MIN_BLOCK: usize = 4096;
const RESERVATION_ATTEMPTS: usize = 8;

/// The IDs that one publish has reserved for its topic. See `lua/ids.lua`.
#[derive(Default)]
pub(super) struct IdReservations {
    pub block: IdBlock,
    attempts: usize,
}

impl IdReservations {
    /// Returns whether the call should be sent again with the new block.
    pub async fn reserve_if_needed(
        &mut self,
        executor: &Executor,
        append: &Append,
        outcome: &PublishOutcome,
    ) -> Result<bool, EngineError> {
        let &PublishOutcome::NeedsIds(last_id) = outcome else { return Ok(false) };
        self.attempts += 1;
        if self.attempts == RESERVATION_ATTEMPTS {
            return Ok(false);
        }

        // Nodes of release 0.1.0 take IDs from the clock, and can overtake a small block before it arrives.
        let count = (append.messages.len() * PUBLISHES_PER_BLOCK).max(MIN_BLOCK).max(self.block.size * 4);
        let first = Box::pin(executor.write(keys::CATALOG, calls::ReserveIds { last_id, count })).await?;

        self.block = IdBlock { first, size: count };
        Ok(true)
    }
}

impl Publishing {
    /// The topic assigns IDs and a time, and then each queue gets its copy.
    pub(super) async fn across_slots(&self, writer: &Writer<'_>, attempt: &Attempt<'_>) -> Result<PublishOutcome, EngineError> {
        let mut ids = IdReservations::default();
        let mut outcome = self.begin(writer, attempt, ids.block).await?;
        while ids.reserve_if_needed(&self.executor, attempt.append, &outcome).await? {
            outcome = self.begin(writer, attempt, ids.block).await?;
        }
        let PublishOutcome::Stored(receipt, _) = &mut outcome else { return Ok(outcome) };

        if attempt.deduplication.is_some() {
            // A response that was recovered does not say which publishes are finished.
            receipt.oldest_unfinished.get_or_insert(0);
            // If a failover lost the keys after a queue had got its copy, a retry would add another.
            writer.order_writes().await?;
        }

        Distribution { publishing: self, writer, attempt, receipt }.run().await?;
        Ok(outcome)
    }

    async fn begin(&self, writer: &Writer<'_>, attempt: &Attempt<'_>, block: IdBlock) -> Result<PublishOutcome, EngineError> {
        let append = attempt.append;
        let whole = attempt.deduplication.map(|_| self.whole_chunk(append)).transpose()?;
        let targets = attempt.deduplication.map(|_| encode_targets(append)).transpose()?;

        let call = calls::BeginPublish {
            route_version: append.route_version,
            number: attempt.number,
            deduplication: attempt.deduplication,
            block,
            count: append.messages.len(),
            payload: whole.as_ref().map(|whole| whole.id.to_be_bytes()),
            targets: targets.as_deref(),
        };
        let payloads = Vec::from_iter(whole.map(|whole| set_unfinished_payload(attempt.topic, &whole)));
        writer.run(attempt.topic, WithPayloads { payloads, call }).await
    }
}

/// Gives each queue, and the topic's log, its copy of a publish that has its IDs.
pub(super) struct Distribution<'a, 'e> {
    pub publishing: &'a Publishing,
    /// For the topic's hash slot. Each queue has a wait of its own, and those run in parallel.
    pub writer: &'a Writer<'e>,
    pub attempt: &'a Attempt<'a>,
    pub receipt: &'a Receipt,
}

impl Distribution<'_, '_> {
    /// The publish fails if any queue does, and the client's retry has new IDs. So that retries do not pile copies into the healthy
    /// queues, a queue that failed last time gets its copy first, and the others only if that succeeds.
    pub async fn run(self) -> Result<(), EngineError> {
        let append = self.attempt.append;
        let queues = self.publishing.views_of(append).await?;
        let (failing, healthy): (Vec<_>, Vec<_>) =
            append.targets.iter().zip(queues).partition(|(_, queue)| queue.put_failed.load(Ordering::Relaxed));
        self.put_all(&failing).await?;

        if self.is_unfinished() {
            self.put_all(&healthy).await?;
            return self.finish().await;
        }

        let (put, finished) = join(self.put_all(&healthy), self.finish()).await;
        put.and(finished)
    }

    fn is_unfinished(&self) -> bool {
        self.receipt.oldest_unfinished.is_some()
    }

    /// Writes as many copies at once as [`COPIES_IN_FLIGHT_BYTES`] allows.
    async fn put_all(&self, targets: &[(&Target, Arc<QueueView>)]) -> Result<(), EngineError> {
        let executor = &self.publishing.executor;
        let mut puts = Vec::new();
        let mut bytes = 0;
        for (target, queue) in targets {
            let id = executor.identity.payload_id();
            let Some(part) = encode_chunk(id, &self.attempt.append.messages, &target.filtered) else { continue };

            bytes += part.payload.len();
            puts.push(async move {
                let put = executor.durably(async |writer| self.put(writer, queue, part).await).await;
                queue.put_failed.store(put.is_err(), Ordering::Relaxed);
                put
            });

            if bytes >= COPIES_IN_FLIGHT_BYTES {
                join_all(std::mem::take(&mut puts)).await.into_iter().collect::<Result<(), _>>()?;
                bytes = 0;
            }
        }
        join_all(puts).await.into_iter().collect()
    }

    async fn put(&self, queue_writer: &Writer<'_>, queue: &QueueView, mut part: Part) -> Result<(), EngineError> {
        let Publishing { executor, queues, .. } = self.publishing;
        let &Receipt { first_id, publish_ms, oldest_unfinished, .. } = self.receipt;
        queue_writer.cover_unless_behind(&queue.key).await?;

        let call = calls::Put { number: self.attempt.number, first_id, publish_ms, chunk: &part.description, oldest_unfinished };
        let put = || queue_writer.run(queue.destination(Urgency::Now), WithPayloads::one(&queue.key, &part, call));
        let snapshots = match queues.reopening(&queue.key, put).await {
            // The queue has been deleted.
            Err(EngineError::Gone) => return Ok(()),
            response => queues.apply(queue, response?),
        };

        let topic = self.attempt.topic;
        let is_unfinished = self.is_unfinished();
        for snapshot in &snapshots {
            part.rename(executor.identity.payload_id());
            let call = calls::PutSnapshot { first_id, publish_ms, chunk: &part.description, snapshot, is_unfinished };
            self.writer.run(topic, WithPayloads::one(topic, &part, call)).await?;
        }
        Ok(())
    }

    /// Adds the publish to the topic's log if that keeps it, and finishes it if it is unfinished.
    async fn finish(&self) -> Result<(), EngineError> {
        let &Attempt { topic, append, left_out, .. } = self.attempt;
        let &Receipt { first_id, publish_ms, is_logged, .. } = self.receipt;
        let is_unfinished = self.is_unfinished();

        if is_logged {
            let whole = self.publishing.whole_chunk(append)?;
            let call = calls::PutLog { first_id, publish_ms, chunk: &whole.description, left_out, is_unfinished };
            let transaction = WithPayloads::one(topic, &whole, call);
            drop(whole.payload);
            self.writer.run(topic, transaction).await?;
        } else if is_unfinished {
            self.publishing.executor.run(topic, calls::FinishPublish { first_id }).await?;
        }
        Ok(())
    }
}
