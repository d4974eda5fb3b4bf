//! Publishing. A topic has one call in flight per node, and the publishes that arrive meanwhile share the next.

mod atomic;
mod cluster;
pub mod copies;
mod deduplication;
mod distribution;
pub mod full;
mod merged;

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, atomic::Ordering},
};

use parking_lot::Mutex;

use self::{full::Fullness, merged::MergedPublish};
use super::{
    calls::{DeduplicationKeys, Duplicates, LeftOut, PublishOutcome, Receipt},
    codec::{Part, encode_chunk},
    executor::Executor,
    keys::topic_key,
    queues::{Queues, view::QueueView},
};
use crate::{
    broker::{
        Append, Appended, EngineError, Target,
        common::batcher::{Batcher, Turn},
    },
    model::EncodedMessage,
};

pub struct Publishing {
    pub fullness: Fullness,
    executor: Arc<Executor>,
    queues: Arc<Queues>,
    /// By the topic's key.
    batchers: Mutex<HashMap<Arc<str>, Arc<TopicBatcher>>>,
    /// The keys of the topics that may have a failed publish across hash slots.
    interrupted: Mutex<HashSet<String>>,
}

type TopicBatcher = Batcher<Append, Appended>;

/// One attempt to store messages.
pub struct Attempt<'a> {
    /// The topic's key.
    topic: &'a str,
    append: &'a Append,
    /// A seek applies its queue's filter again, so this omits the filtered queues.
    left_out: LeftOut<'a>,
    deduplication: Option<DeduplicationKeys<'a>>,
    /// Whether to try a single call.
    is_atomic: bool,
    /// Identifies the attempt after a lost response.
    number: u64,
}

impl Publishing {
    pub fn new(executor: Arc<Executor>, queues: Arc<Queues>) -> Arc<Self> {
        Arc::new(Self {
            fullness: Fullness::default(),
            executor,
            queues,
            batchers: Mutex::default(),
            interrupted: Mutex::default(),
        })
    }

    pub async fn append(self: &Arc<Self>, mut append: Append) -> Result<Appended, EngineError> {
        let reservation = append.reservation.take();
        let topic: Arc<str> = topic_key(&append.topic).into();
        let batcher = self.batchers.lock().entry(topic.clone()).or_default().clone();

        let (ticket, turn) = batcher.push_reserved(append, reservation);
        if let Some(turn) = turn {
            crate::util::task::spawn(self.clone().run_batches(topic, turn));
        }

        match ticket.await {
            Err(EngineError::Full(reason)) => Err(EngineError::Full(Box::pin(self.explain_full(reason)).await)),
            Err(EngineError::FanOut(reason)) => Err(EngineError::FanOut(Box::pin(self.explain_full(reason)).await)),
            result => result,
        }
    }

    async fn run_batches(self: Arc<Self>, topic: Arc<str>, mut turn: Turn<Append, Appended>) {
        while let Some(batch) = MergedPublish::next(&mut turn) {
            let result = match &batch.append.keys {
                Some(keys) => Box::pin(self.store_without_duplicates(&topic, &batch, keys)).await,
                None => {
                    let stored = self.store(&topic, &batch.append, batch.unfiltered_targets, None).await;
                    stored.and_then(|stored| all_ids(&batch.append, stored))
                }
            };
            batch.settle(result);
        }
    }

    /// Returns once the messages, or the first copies of the duplicates, are durable.
    async fn store(
        &self,
        topic: &str,
        append: &Append,
        unfiltered_targets: usize,
        deduplication: Option<DeduplicationKeys<'_>>,
    ) -> Result<Result<Receipt, Duplicates>, EngineError> {
        let queues = self.views_of(&append.targets).await?;
        let is_one_slot = self.queues.are_with_topic(queues.iter().map(Arc::as_ref), topic);
        if queues.iter().any(|queue| queue.put_failed.load(Ordering::Relaxed)) {
            Box::pin(self.require_recovery(topic, append)).await?;
        }

        let mut finished = 0;
        loop {
            let attempt = Attempt {
                topic,
                append,
                left_out: LeftOut(&append.targets[..unfiltered_targets]),
                deduplication,
                // One call needs all earlier publishes to be finished, which other nodes could prevent indefinitely.
                is_atomic: is_one_slot && finished < 2,
                number: self.executor.identity.next_number(),
            };

            match self.try_to_store(&attempt, &queues).await? {
                PublishOutcome::Stored(receipt, _) => {
                    self.executor.clock.observe(receipt.publish_ms);
                    return Ok(Ok(receipt));
                }
                PublishOutcome::Duplicates(duplicates) => return Ok(Err(duplicates)),
                PublishOutcome::Unfinished(earlier) => Box::pin(self.finish_earlier(topic, earlier)).await?,
                PublishOutcome::NeedsIds(_) | PublishOutcome::KeyMissing => {
                    return Err(EngineError::Unavailable(format!("cannot reserve message IDs for {topic}")));
                }
            }
            finished += 1;
        }
    }

    async fn try_to_store(&self, attempt: &Attempt<'_>, queues: &[Arc<QueueView>]) -> Result<PublishOutcome, EngineError> {
        let store = self.executor.durably(async |writer| {
            writer.cover_unless_behind(attempt.topic).await?;
            if attempt.is_atomic {
                match self.in_one_slot(writer, attempt, queues).await? {
                    // The separate steps reopen what is missing.
                    PublishOutcome::KeyMissing => {}
                    outcome => return Ok(outcome),
                }
            }
            Box::pin(self.across_slots(writer, attempt, queues)).await.inspect_err(|_| self.finish_later(attempt.topic))
        });

        match store.await {
            // A reopened topic has a new route version.
            Err(EngineError::Gone) if self.queues.reopen(attempt.topic).await? => Err(EngineError::Stale),
            result => result,
        }
    }

    async fn views_of(&self, targets: &[Target]) -> Result<Vec<Arc<QueueView>>, EngineError> {
        let targets: Vec<_> = targets.iter().map(|target| &target.queue).collect();
        self.queues.views_of(&targets).await
    }

    fn whole_chunk(&self, messages: &[EncodedMessage]) -> Result<Part, EngineError> {
        let id = self.executor.identity.payload_id();
        encode_chunk(id, messages, &[]).ok_or_else(|| EngineError::Corrupt("an empty publish".into()))
    }

    pub fn forget_idle_topics(&self) {
        self.batchers.lock().retain(|_, batcher| Arc::strong_count(batcher) > 1);
    }
}

/// The result of a publish without duplicate detection.
fn all_ids(append: &Append, stored: Result<Receipt, Duplicates>) -> Result<Appended, EngineError> {
    let receipt = stored.map_err(|_| EngineError::Corrupt("unexpected response to a publish".into()))?;
    let message_ids = (receipt.first_id..).take(append.messages.len()).collect();
    Ok(Appended::new(message_ids, receipt.publish_ms))
}
