//! Takes a committed publish to the queues of a topic that spans several hash slots.
//!
//! The topic stores the messages and their targets as an *unfinished* publish until every copy is durable, so any node can finish
//! it. A queue accepts a publish only once, and only after the previous unfinished one. A node whose publish comes early does not
//! wait for the other nodes: it gives the queue their publishes itself.

use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering},
};

use futures::{
    StreamExt,
    future::{Either, join_all},
    stream,
};

use super::{Publishing, copies::COPIES_IN_FLIGHT_BYTES};
use crate::{
    broker::{
        Append, EngineError, QueueRef, Target, Urgency,
        redis::{
            calls,
            calls::{LeftOut, NEVER, Receipt, UnfinishedPublish, WithPayloads},
            codec::{Part, encode_chunk, foreign_data},
            executor::Writer,
            keys,
            queues::view::QueueView,
        },
    },
    model::EncodedMessage,
};

/// Each can have a publish in memory, and an unreachable shard should not delay the others.
const TOPICS_AT_ONCE: usize = 8;

type Recipient<'a> = (&'a Target, Arc<QueueView>);

fn unpack(topic: &str, publish: UnfinishedPublish) -> Result<(Receipt, Vec<EncodedMessage>, Vec<Target>), EngineError> {
    let (messages, targets) = publish.contents().ok_or_else(|| foreign_data(&keys::unfinished_publishes(topic)))?;
    Ok((publish.receipt, messages, targets))
}

impl Publishing {
    /// Fails unless the queues that failed last time can store this publish after all earlier ones. Otherwise each retry would be
    /// committed and fail, and every queue would get one more copy.
    pub(super) async fn require_recovery(&self, topic: &str, append: &Append) -> Result<(), EngineError> {
        // They may have been deleted since, which the publish itself would only find out afterwards.
        let route = self.executor.run(topic, calls::ReadRoute { with_subscriptions: false }).await;
        if route.is_ok_and(|route| route.version != append.route_version) {
            return Err(EngineError::Stale);
        }

        let mut failed = self.recipients(&append.targets).await?;
        failed.retain(|(_, queue)| queue.put_failed.load(Ordering::Relaxed));
        self.finish_all(topic).await?;

        // No queue has this predecessor, so each discards its copy.
        let previous = Some(NEVER);
        let receipt =
            Receipt { first_id: NEVER, publish_ms: 0, is_logged: false, forgotten: 0, oldest_unfinished: None, previous };
        let probe = self.executor.durably(async |writer| {
            let distribution = Distribution::new(self, writer, topic, &append.messages, &receipt);
            distribution.put_all(&failed, previous).await
        });
        probe.await.map(drop)
    }

    /// Notes a topic for [`finish_interrupted`](Self::finish_interrupted), because it may get no further publish.
    pub fn finish_later(&self, topic: &str) {
        if self.executor.shards.is_cluster() {
            self.interrupted.lock().insert(topic.to_owned());
        }
    }

    pub async fn finish_interrupted(&self) {
        let topics = std::mem::take(&mut *self.interrupted.lock());
        let finish = |topic: String| async move {
            if let Err(error) = self.finish_all(&topic).await {
                tracing::debug!(topic, %error, "a failed publish will be finished later");
                self.finish_later(&topic);
            }
        };
        stream::iter(topics).for_each_concurrent(TOPICS_AT_ONCE, finish).await;
    }

    pub(super) async fn finish_all(&self, topic: &str) -> Result<(), EngineError> {
        for first_id in self.executor.run(topic, calls::ListUnfinished { before_id: NEVER }).await? {
            if let Some(publish) = self.executor.write(topic, calls::ReadUnfinished { first_id }).await? {
                self.finish_earlier(topic, publish).await?;
            }
        }
        Ok(())
    }

    /// Finishes the topic's oldest unfinished publish.
    pub(super) async fn finish_earlier(&self, topic: &str, publish: UnfinishedPublish) -> Result<(), EngineError> {
        let (receipt, messages, mut targets) = unpack(topic, publish)?;

        // A deleted subscription on a full shard must not hold the topic back.
        let route = self.executor.run(topic, calls::ReadRoute { with_subscriptions: true }).await?;
        let mut attached = HashSet::new();
        for (_, key) in &route.subscriptions {
            attached.insert(keys::queue_of(key).ok_or_else(|| foreign_data(&keys::route(topic)))?.incarnation);
        }
        targets.retain(|target| attached.contains(&target.queue.incarnation));

        let finish = self.executor.durably(async |writer| {
            let distribution = Distribution::new(self, writer, topic, &messages, &receipt);
            distribution.put_in_order(self.recipients(&targets).await?).await?;
            distribution.finish(LeftOut(&targets)).await
        });
        finish.await
    }

    /// Gives a queue every publish that its topic has committed, so that none arrives after a seek that should have covered it.
    pub async fn catch_up_for_seek(&self, queue: &QueueRef) -> Result<(), EngineError> {
        if !self.executor.shards.is_cluster() {
            return Ok(());
        }
        let view = self.queues.view(queue).await?;
        let Some(topic) = self.queues.topic_of(&view).await? else { return Ok(()) };

        // A purge must be able to free a full shard. The excess is small, because a node's failed publish stops its later ones.
        Box::pin(self.catch_up(&topic, &HashSet::from([queue.incarnation]), NEVER, true)).await
    }

    /// Gives some queues the unfinished publishes before a message ID, in order.
    async fn catch_up(
        &self,
        topic: &str,
        incarnations: &HashSet<u64>,
        before_id: u64,
        is_essential: bool,
    ) -> Result<(), EngineError> {
        for first_id in self.executor.run(topic, calls::ListUnfinished { before_id }).await? {
            let Some(publish) = self.executor.write(topic, calls::ReadUnfinished { first_id }).await? else { continue };
            let (receipt, messages, mut targets) = unpack(topic, publish)?;
            targets.retain(|target| incarnations.contains(&target.queue.incarnation));

            let recipients = self.recipients(&targets).await?;
            let put = self.executor.durably(async |writer| {
                let distribution = Distribution { is_essential, ..Distribution::new(self, writer, topic, &messages, &receipt) };
                distribution.put_all(&recipients, None).await
            });
            put.await?;
        }
        Ok(())
    }

    async fn recipients<'a>(&self, targets: &'a [Target]) -> Result<Vec<Recipient<'a>>, EngineError> {
        let views = self.views_of(targets).await?;
        Ok(targets.iter().zip(views).collect())
    }
}

/// One unfinished publish.
pub(super) struct Distribution<'a, 'e> {
    publishing: &'a Publishing,
    /// For the topic's hash slot. Each queue has a wait of its own, and those run in parallel.
    writer: &'a Writer<'e>,
    topic: &'a str,
    messages: &'a [EncodedMessage],
    receipt: &'a Receipt,
    /// The queues get their copies even if their shards are full.
    is_essential: bool,
}

impl<'a, 'e> Distribution<'a, 'e> {
    pub fn new(
        publishing: &'a Publishing,
        writer: &'a Writer<'e>,
        topic: &'a str,
        messages: &'a [EncodedMessage],
        receipt: &'a Receipt,
    ) -> Self {
        Self { publishing, writer, topic, messages, receipt, is_essential: false }
    }

    /// Gives each queue its copy, after the earlier publishes that it lacks.
    pub async fn put_in_order(&self, mut recipients: Vec<Recipient<'_>>) -> Result<(), EngineError> {
        let behind = self.put_all(&recipients, self.receipt.previous).await?;

        if !behind.is_empty() {
            Box::pin(self.publishing.catch_up(self.topic, &behind, self.receipt.first_id, false)).await?;
            recipients.retain(|(target, _)| behind.contains(&target.queue.incarnation));
            self.put_all(&recipients, None).await?;
        }
        Ok(())
    }

    /// Writes as many copies at once as [`COPIES_IN_FLIGHT_BYTES`] allows. Returns the incarnations of the queues that have
    /// rejected theirs, because they lack the publish `previous`.
    async fn put_all(&self, recipients: &[Recipient<'_>], previous: Option<u64>) -> Result<HashSet<u64>, EngineError> {
        let executor = &self.publishing.executor;
        let mut behind = HashSet::new();
        let mut puts = Vec::new();
        let mut bytes = 0;

        for (position, (target, queue)) in recipients.iter().enumerate() {
            if let Some(part) = encode_chunk(executor.identity.payload_id(), self.messages, &target.filtered) {
                bytes += part.payload.len();
                puts.push(async move {
                    let put = executor.durably(async |writer| self.put(writer, queue, part, previous).await).await;
                    queue.put_failed.store(put.is_err(), Ordering::Relaxed);
                    put.map(|is_accepted| (!is_accepted).then_some(target.queue.incarnation))
                });
            }

            if bytes >= COPIES_IN_FLIGHT_BYTES || position + 1 == recipients.len() {
                for result in join_all(std::mem::take(&mut puts)).await {
                    behind.extend(result?);
                }
                bytes = 0;
            }
        }
        Ok(behind)
    }

    /// Returns false if the queue lacks the publish `previous`.
    async fn put(
        &self,
        queue_writer: &Writer<'_>,
        queue: &QueueView,
        mut part: Part,
        previous: Option<u64>,
    ) -> Result<bool, EngineError> {
        let Publishing { executor, queues, .. } = self.publishing;
        let &Receipt { first_id, publish_ms, oldest_unfinished, .. } = self.receipt;
        queue_writer.cover_unless_behind(&queue.key).await?;

        let chunk = part.description.clone();
        part.rename(executor.identity.payload_id());
        let call = calls::Put {
            first_id,
            publish_ms,
            chunk: &chunk,
            staged: part.id.to_be_bytes(),
            oldest_unfinished: oldest_unfinished.unwrap_or(0),
            previous,
            payload: self.is_essential.then_some(&part.payload[..]),
        };

        let put = || {
            let to = queue.destination(Urgency::Now);
            if self.is_essential {
                Either::Left(queue_writer.run(to, calls::EssentialPut(call)))
            } else {
                Either::Right(queue_writer.run(to, WithPayloads::one(&queue.key, &part, call)))
            }
        };
        let response = match queues.reopening(&queue.key, put).await {
            // The queue has been deleted.
            Err(EngineError::Gone) => return Ok(true),
            response => response?,
        };
        queue_writer.confirm_later(&queue.confirmed, response.update.status.operation);
        let Some(snapshots) = queues.apply(queue, response) else { return Ok(false) };

        for snapshot in &snapshots {
            part.rename(executor.identity.payload_id());
            let call = calls::PutSnapshot { first_id, publish_ms, chunk: &part.description, snapshot, is_unfinished: true };
            match self.writer.run(self.topic, WithPayloads::one(self.topic, &part, call)).await {
                // The publish is still unfinished, so a later put adds it.
                Err(EngineError::Full(_)) if self.is_essential => {}
                added => added?,
            }
        }
        Ok(true)
    }

    /// The topic's log gets its copy last, so that a seek never copies a message that is still to arrive.
    pub async fn finish(&self, left_out: LeftOut<'_>) -> Result<(), EngineError> {
        let &Receipt { first_id, publish_ms, is_logged, .. } = self.receipt;
        if !is_logged {
            return self.publishing.executor.run(self.topic, calls::FinishPublish { first_id }).await;
        }

        let whole = self.publishing.whole_chunk(self.messages)?;
        let call = calls::PutLog { first_id, publish_ms, chunk: &whole.description, left_out, is_unfinished: true };
        let transaction = WithPayloads::one(self.topic, &whole, call);
        drop(whole.payload);
        self.writer.run(self.topic, transaction).await
    }
}
