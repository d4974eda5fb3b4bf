//! The state in a checkpoint.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{QueueSlot, State, format1};
use crate::broker::{
    Kind, QueueConfig,
    embedded::{
        index::{BlockId, Index, Page},
        keys::StoredKeys,
    },
    queue::{Queue, SnapshotState, StoredQueue, topic_log::TopicLog},
};

// Typical encoded sizes: the fixed fields of a resource, an entry and a key hash in a topic's tail, and any other block.
const RECORD_BYTES: usize = 128;
const ENTRY_BYTES: usize = 16;
const KEY_BYTES: usize = 10;
const BLOCK_BYTES: usize = 64;

/// The body of a checkpoint of format 2. The encoding is positional: a change to any type in it needs a new format version.
#[derive(Serialize, Deserialize)]
pub struct StoredState {
    pub(super) now_ms: u64,
    pub(super) next_message_id: u64,
    pub(super) version: u64,
    pub(super) records: Vec<(Kind, String, u64, Arc<[u8]>)>,
    pub(super) topics: Vec<(u64, TopicLog)>,
    pub(super) queues: Vec<(QueueConfig, StoredQueue)>,
    pub(super) snapshots: Vec<(u64, SnapshotState)>,
    pub(super) pages: Vec<(BlockId, Page)>,
}

impl StoredState {
    /// Decodes the body of a checkpoint of a supported format.
    pub fn decode(format: u32, body: &[u8]) -> postcard::Result<(Self, StoredKeys)> {
        match format {
            1 => Ok((postcard::from_bytes::<format1::State>(body)?.upgrade(), StoredKeys::default())),
            2 => Ok((postcard::from_bytes(body)?, StoredKeys::default())),
            _ => postcard::from_bytes(body),
        }
    }

    /// The format and body of a checkpoint. Without keys it is format 2, which release 0.2.0 reads.
    pub fn encode(&self, keys: &StoredKeys) -> postcard::Result<(u32, Vec<u8>)> {
        Ok(if keys.is_empty() { (2, postcard::to_allocvec(self)?) } else { (3, postcard::to_allocvec(&(self, keys))?) })
    }
}

impl State {
    /// A copy to be stored.
    pub fn store(&mut self) -> StoredState {
        StoredState {
            now_ms: self.now_ms,
            next_message_id: self.next_message_id,
            version: self.version,
            records: self.records.iter().map(|((k, n), (v, b))| (*k, n.clone(), *v, b.clone())).collect(),
            // The checkpoint is written only when all of it is durable.
            topics: self.topics.iter().map(|(id, log)| (*id, log.clone().visible())).collect(),
            queues: self.queues.values().map(|s| (s.queue.config.clone(), s.queue.store())).collect(),
            snapshots: self.snapshots.iter().map(|(id, s)| (*id, s.clone())).collect(),
            pages: self.index.store(&self.topics),
        }
    }

    /// A cheap estimate of the size of a checkpoint, once the index pages are in the log.
    pub fn checkpoint_bytes(&self) -> u64 {
        let records = self.records.iter().map(|((_, name), (_, body))| RECORD_BYTES + 2 * name.len() + body.len());
        let tails = self.topics.values().filter_map(|log| log.block(log.tail_index()));
        let tails = tails.map(|tail| tail.entries.len() * ENTRY_BYTES + tail.keys.len() * KEY_BYTES);
        let fixed = records.chain(tails).sum::<usize>() + self.index.len() * BLOCK_BYTES;
        fixed as u64 + self.limits.delivery / 3 + self.keys.checkpoint_bytes()
    }

    pub fn load(stored: StoredState) -> Self {
        let queue = |(config, queue): (QueueConfig, _)| (config.queue.incarnation, QueueSlot::new(Queue::load(config, queue)));
        Self {
            now_ms: stored.now_ms,
            next_message_id: stored.next_message_id,
            version: stored.version,
            records: stored.records.into_iter().map(|(k, n, v, b)| ((k, n), (v, b))).collect(),
            topics: stored.topics.into_iter().collect(),
            queues: stored.queues.into_iter().map(queue).collect(),
            snapshots: stored.snapshots.into_iter().collect(),
            index: Index::new(stored.pages),
            ..Self::default()
        }
    }
}
