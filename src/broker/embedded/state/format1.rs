//! Reads checkpoints of format 1, which contain an index entry for every message.

use std::{collections::BTreeMap, sync::Arc};

use serde::Deserialize;

use super::StoredState;
use crate::broker::{
    Kind, QueueConfig,
    embedded::{
        index::{BlockId, Page},
        page,
    },
    queue::{
        bits::{BLOCK, block_of, offset_of},
        format1::{Queue, Snapshot},
        topic_log::{Block, Summary, TopicLog},
    },
};

/// A block that is encoded as a page as soon as it is read, so that the entries are never all in memory.
#[derive(Deserialize)]
#[serde(from = "Block")]
struct Packed(Summary, Page);

impl From<Block> for Packed {
    fn from(block: Block) -> Self {
        Self(block.summary(), Page::whole(&block))
    }
}

impl Packed {
    fn unpack(&self) -> Option<Block> {
        page::decode(self.1.inline()?, self.0.count)
    }
}

#[derive(Deserialize)]
struct Slot {
    block: Packed,
    _holders: u32,
}

#[derive(Deserialize)]
struct Topic {
    channel: Arc<str>,
    retention_ms: Option<u64>,
    closed: bool,
    attached: BTreeMap<String, u64>,
    route_version: u64,
    references: u32,
    _snapshots: u32,
    _visible_end: u64,
    slots: Vec<Option<Slot>>,
    first_block: u64,
    next_sequence: u64,
    first_retained_block: u64,
    retains_since: u64,
}

impl Topic {
    fn key(&self, sequence: u64) -> Option<u64> {
        let slot = self.slots.get(block_of(sequence).checked_sub(self.first_block)? as usize)?.as_ref()?;
        slot.block.unpack()?.keys.get(offset_of(sequence)).copied()
    }

    fn upgrade(self, id: u64, pages: &mut Vec<(BlockId, Page)>) -> TopicLog {
        let mut log = TopicLog::new(self.channel, self.retention_ms);
        log.closed = self.closed;
        log.attached = self.attached;
        log.route_version = self.route_version;
        log.references = self.references;
        log.retained_from = self.retains_since.max(self.first_retained_block * BLOCK);
        log.skip_to(self.next_sequence);
        for (index, slot) in (self.first_block..).zip(self.slots) {
            let Some(Slot { block, .. }) = slot else { continue };
            log.push_summary(index, block.0);
            if index < log.tail_index() {
                pages.push(((id, index), block.1));
            } else if let Some(tail) = block.unpack() {
                log.install(index, tail);
            }
        }
        log.visible()
    }
}

#[derive(Deserialize)]
pub(super) struct State {
    now_ms: u64,
    next_message_id: u64,
    version: u64,
    records: Vec<(Kind, String, u64, Arc<[u8]>)>,
    topics: BTreeMap<u64, Topic>,
    queues: Vec<(QueueConfig, Queue)>,
    snapshots: Vec<(u64, Snapshot)>,
}

impl State {
    pub(super) fn upgrade(self) -> StoredState {
        let Self { now_ms, next_message_id, version, records, topics, queues, snapshots } = self;
        let queues = queues.into_iter().map(|(config, queue)| {
            let topic = topics.get(&config.topic.incarnation);
            let queue = queue.upgrade(&config, |sequence| topic.and_then(|topic| topic.key(sequence)).unwrap_or(0));
            (config, queue)
        });
        let (queues, mut pages) = (queues.collect(), Vec::new());
        let topics = topics.into_iter().map(|(id, topic)| (id, topic.upgrade(id, &mut pages))).collect();
        let snapshots = snapshots.into_iter().map(|(id, snapshot)| (id, snapshot.into())).collect();
        StoredState {
            now_ms,
            next_message_id,
            version,
            records,
            topics,
            queues,
            snapshots,
            pages,
            packed: BTreeMap::new(),
            deferred: BTreeMap::new(),
        }
    }
}
