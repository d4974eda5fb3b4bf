//! Duplicate detection. The function that assigns message IDs also looks the keys up and records them; see
//! `lua/deduplication.lua`. If it finds duplicates it stores nothing, and the node publishes again without them.
//!
//! If a topic has a queue in another slot, the queues get their copies in later steps. So the topic stores the messages and their targets together with
//! the keys, as an *unfinished* publish, until every copy is durable. Any node can finish it, and each queue accepts it only once.
//! A duplicate is confirmed only when no unfinished publish can contain its first copy.

use std::{
    borrow::Cow,
    sync::{Arc, atomic::Ordering},
};

use super::{Attempt, Publishing, cluster::Distribution, merged::MergedPublish};
use crate::broker::{
    Append, Appended, EngineError, TopicRef,
    deduplication::{Deduplicated, Keys, without},
    redis::{
        calls::{DeduplicationKeys, Obstacle, UnfinishedPublish},
        codec::foreign_data,
        keys,
        keys::topic_key,
    },
};

/// A publish that has been unfinished for this long is finished by the next one, which limits how many a topic stores.
const ABANDONED_MS: u32 = 5000;

impl Publishing {
    pub(super) async fn store_without_duplicates(
        &self,
        topic: &Arc<str>,
        batch: &MergedPublish,
        keys: &Keys,
    ) -> Result<Deduplicated, EngineError> {
        let append = &batch.append;
        let mut message_ids = vec![0; append.messages.len()];
        let mut duplicates = Vec::new();
        let mut forgotten = 0;

        // The messages that are not known to be duplicates, with their keys and original indexes.
        let mut rest = Cow::Borrowed(append);
        let mut hashes = Cow::Borrowed(&keys.hashes);
        let mut indexes: Vec<u32> = (0..append.messages.len() as u32).collect();

        // While a shard is failing, finishing an earlier publish comes first, so that the topic does not collect more of them.
        let mut abandoned_ms = if self.has_failing_target(append) { 0 } else { ABANDONED_MS };

        let publish_time_ms = loop {
            let deduplication =
                Some(DeduplicationKeys { window_ms: keys.window_ms, limit: keys.limit, abandoned_ms, hashes: &hashes });
            let stored = self.store(&Attempt { deduplication, ..self.attempt(topic, &rest, batch.unfiltered_targets) }).await?;
            abandoned_ms = ABANDONED_MS;

            match stored {
                Ok(receipt) => {
                    for (index, id) in indexes.iter().zip(receipt.first_id..) {
                        message_ids[*index as usize] = id;
                    }
                    forgotten = receipt.forgotten;
                    self.queues.trim_at(topic, receipt.publish_ms.saturating_add(keys.window_ms));
                    break receipt.publish_ms;
                }
                Err(Obstacle::Unfinished(unfinished)) => self.finish_earlier(&append.topic, unfinished).await?,
                Err(Obstacle::Duplicates { now_ms, found }) => {
                    for (at, id) in &found {
                        let index =
                            *indexes.get(*at as usize).ok_or_else(|| foreign_data(&keys::deduplication_records(topic)))?;
                        message_ids[index as usize] = *id;
                        duplicates.push(index);
                    }
                    if found.len() == indexes.len() {
                        break now_ms;
                    }

                    let found: Vec<u32> = found.into_iter().map(|(at, _)| at as u32).collect();
                    rest = Cow::Owned(rest.without(&found));
                    hashes = Cow::Owned(without(&hashes, &found));
                    indexes = without(&indexes, &found);
                }
            }
        };

        duplicates.sort_unstable();
        Ok(Deduplicated { appended: Appended { message_ids, publish_time_ms }, duplicates, forgotten })
    }

    fn has_failing_target(&self, append: &Append) -> bool {
        let mut queues = append.targets.iter().filter_map(|target| self.queues.view_if_known(&target.queue));
        self.executor.shards.is_cluster() && queues.any(|queue| queue.put_failed.load(Ordering::Relaxed))
    }

    async fn finish_earlier(&self, topic: &TopicRef, unfinished: UnfinishedPublish) -> Result<(), EngineError> {
        let key = topic_key(topic);
        let append = unfinished.to_append(topic).ok_or_else(|| foreign_data(&keys::unfinished_publishes(&key)))?;
        drop(unfinished.payload);

        let attempt = &self.attempt(&key, &append, append.targets.len());
        let receipt = &unfinished.receipt;
        self.executor.durably(async |writer| Distribution { publishing: self, writer, attempt, receipt }.run().await).await
    }
}
