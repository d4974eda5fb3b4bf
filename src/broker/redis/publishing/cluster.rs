//! Publishing in a Redis Cluster: blocks of message IDs, and the first step for a topic that has a queue in another slot.

use std::sync::Arc;

use super::{Attempt, Publishing, distribution::Distribution};
use crate::broker::{
    Append, EngineError,
    redis::{
        calls,
        calls::{IdBlock, PublishOutcome, WithPayloads, encode_targets, set_unfinished_payload},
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

        // The topic's last ID can pass a small block before that arrives, so each further attempt takes a larger one.
        let count = (append.messages.len() * PUBLISHES_PER_BLOCK).max(MIN_BLOCK).max(self.block.size * 4);
        let first = Box::pin(executor.write(keys::CATALOG, calls::ReserveIds { last_id, count })).await?;

        self.block = IdBlock { first, size: count };
        Ok(true)
    }
}

impl Publishing {
    /// The topic commits the publish, and then each queue gets its copy.
    pub(super) async fn across_slots(
        &self,
        writer: &Writer<'_>,
        attempt: &Attempt<'_>,
        queues: &[Arc<QueueView>],
    ) -> Result<PublishOutcome, EngineError> {
        let mut ids = IdReservations::default();
        let mut outcome = self.begin(writer, attempt, ids.block).await?;
        while ids.reserve_if_needed(&self.executor, attempt.append, &outcome).await? {
            outcome = self.begin(writer, attempt, ids.block).await?;
        }
        let PublishOutcome::Stored(receipt, _) = &mut outcome else { return Ok(outcome) };

        if receipt.oldest_unfinished.is_none() {
            // A recovered response does not say which publishes are unfinished, so each queue that lacks this one must catch up.
            receipt.previous = Some(receipt.first_id);
        }

        // A failover must not lose a publish that a queue has: its IDs mark the queue's position, and its keys stop a retry.
        writer.order_writes().await?;

        let Append { messages, targets, .. } = attempt.append;
        let distribution = Distribution::new(self, writer, attempt.topic, messages, receipt);
        distribution.put_in_order(targets.iter().zip(queues.iter().cloned()).collect()).await?;

        match distribution.finish(attempt.left_out).await {
            Err(error) if receipt.is_logged => return Err(error),
            // Every queue has the publish.
            Err(_) => self.finish_later(attempt.topic),
            Ok(()) => {}
        }
        Ok(outcome)
    }

    async fn begin(&self, writer: &Writer<'_>, attempt: &Attempt<'_>, block: IdBlock) -> Result<PublishOutcome, EngineError> {
        let append = attempt.append;
        let whole = self.whole_chunk(&append.messages)?;
        let targets = encode_targets(append)?;

        let call = calls::BeginPublish {
            route_version: append.route_version,
            number: attempt.number,
            deduplication: attempt.deduplication,
            block,
            count: append.messages.len(),
            payload: whole.id.to_be_bytes(),
            targets: &targets,
        };
        let payloads = vec![set_unfinished_payload(attempt.topic, &whole)];
        drop(whole);

        let outcome = writer.run(attempt.topic, WithPayloads { payloads, call }).await;
        if matches!(outcome, Err(EngineError::Full(_))) {
            // The unfinished publishes may be what fills the shard.
            Box::pin(self.finish_all(attempt.topic)).await?;
        }
        outcome
    }
}
