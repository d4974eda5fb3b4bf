//! The state in a checkpoint.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{QueueSlot, State, format1};
use crate::broker::{
    Kind, QueueConfig,
    embedded::{
        index::{BlockId, Index, Page},
        keys::StoredKeys,
    },
    queue::{Queue, SnapshotState, StoredDeferred, StoredPacked, StoredQueue, topic_log::TopicLog},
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
    /// By queue. Follows the other parts in format 4.
    #[serde(skip)]
    pub(super) packed: BTreeMap<u64, StoredPacked>,
    /// By queue. Follows those in format 5.
    #[serde(skip)]
    pub(super) deferred: BTreeMap<u64, StoredDeferred>,
}

impl StoredState {
    /// Decodes the body of a checkpoint of a supported format.
    pub fn decode(format: u32, body: &[u8]) -> postcard::Result<(Self, StoredKeys)> {
        match format {
            1 => Ok((postcard::from_bytes::<format1::State>(body)?.upgrade(), StoredKeys::default())),
            2 => Ok((postcard::from_bytes(body)?, StoredKeys::default())),
            3 => postcard::from_bytes(body),
            4 => postcard::from_bytes(body).map(|(state, keys, packed)| (Self { packed, ..state }, keys)),
            _ => postcard::from_bytes(body).map(|(state, keys, packed, deferred)| (Self { packed, deferred, ..state }, keys)),
        }
    }

    /// The body of a checkpoint of the newest format.
    pub fn encode(&self, keys: &StoredKeys) -> postcard::Result<Vec<u8>> {
        postcard::to_allocvec(&(self, keys, &self.packed, &self.deferred))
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
            packed: self.queues.iter().filter_map(|(id, slot)| Some((*id, slot.queue.store_packed()?))).collect(),
            deferred: self.queues.iter().filter_map(|(id, slot)| Some((*id, slot.queue.store_deferred()?))).collect(),
        }
    }

    /// A cheap estimate of the size of a checkpoint, once the index pages are in the log.
    pub fn checkpoint_bytes(&self) -> u64 {
        let records = self.records.iter().map(|((_, name), (_, body))| RECORD_BYTES + 2 * name.len() + body.len());
        let tails = self.topics.values().filter_map(|log| log.block(log.tail_index()));
        let tails = tails.map(|tail| tail.entries.len() * ENTRY_BYTES + tail.keys.len() * KEY_BYTES);
        // Unlike other delivery state, bitmaps are not much smaller when encoded.
        let packed: u64 = self.queues.values().map(|slot| slot.queue.packed_memory_bytes() / 2).sum();
        let deferred: u64 = self.queues.values().map(|slot| slot.queue.schedule_memory_bytes()).sum();
        let fixed = records.chain(tails).sum::<usize>() + self.index.len() * BLOCK_BYTES;
        fixed as u64 + self.limits.delivery / 3 + packed + deferred + self.limits.sleeping + self.keys.checkpoint_bytes()
    }

    pub fn load(mut stored: StoredState) -> Self {
        let queue = |(config, queue): (QueueConfig, _)| {
            let id = config.queue.incarnation;
            let mut queue = Queue::load(config, queue, stored.deferred.remove(&id).unwrap_or_default());
            stored.packed.remove(&id).into_iter().for_each(|packed| queue.load_packed(packed));
            (id, QueueSlot::new(queue))
        };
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
