//! Duplicate detection. The function that assigns message IDs also looks the keys up and records them; see
//! `lua/deduplication.lua`. If it finds duplicates it stores nothing, and the node publishes again without them.

use std::{borrow::Cow, sync::Arc};

use super::{Publishing, merged::MergedPublish};
use crate::broker::{
    Appended, EngineError,
    engine::deduplication::{Keys, without},
    redis::{
        calls::{DeduplicationKeys, Duplicates},
        codec::foreign_data,
        keys,
    },
};

impl Publishing {
    pub(super) async fn store_without_duplicates(
        &self,
        topic: &Arc<str>,
        batch: &MergedPublish,
        keys: &Keys,
    ) -> Result<Appended, EngineError> {
        let append = &batch.append;
        let mut message_ids = vec![0; append.messages.len()];
        let mut duplicates = Vec::new();
        let mut forgotten = 0;

        // The messages that are not known to be duplicates, with their keys and original indexes.
        let mut rest = Cow::Borrowed(append);
        let mut indexes: Vec<u32> = (0..append.messages.len() as u32).collect();

        let publish_time_ms = loop {
            let hashes = &rest.keys.as_ref().unwrap_or(keys).hashes;
            let deduplication = DeduplicationKeys { window_ms: keys.window_ms, limit: keys.limit, hashes };
            match self.store(topic, &rest, batch.unfiltered_targets, Some(deduplication)).await? {
                Ok(receipt) => {
                    for (index, id) in indexes.iter().zip(receipt.first_id..) {
                        message_ids[*index as usize] = id;
                    }
                    forgotten = receipt.forgotten;
                    self.queues.trim_at(topic, receipt.publish_ms.saturating_add(keys.window_ms));
                    break receipt.publish_ms;
                }
                Err(Duplicates { now_ms, found }) => {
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
                    indexes = without(&indexes, &found);
                }
            }
        };

        duplicates.sort_unstable();
        Ok(Appended { message_ids, publish_time_ms, duplicates, forgotten })
    }
}
