//! The index of a topic's stored messages, shared by all queues and snapshots of the topic.
//!
//! The index is divided into blocks of [`BLOCK`] sequences. Each block has a [`Summary`] in memory. Its entries are in memory
//! only while it is loaded: the engine stores them, and loads the blocks that [`Queue::prepare`](super::Queue::prepare) asks for.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::{
    Location, SeqSet,
    bits::{BLOCK, block_of, offset_of},
    seq_map::SeqMap,
};

/// One stored message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub published_ms: u64,
    pub location: Location,
}

impl Entry {
    /// Placeholder for a message that is no longer stored. No segment has this number.
    pub const ABSENT: Self = Self { published_ms: 0, location: Location { segment: u32::MAX, offset: 0, length: 0 } };

    /// Whether the message is still stored.
    pub fn is_there(&self) -> bool {
        self.location.segment != Self::ABSENT.location.segment
    }
}

/// The messages of up to [`BLOCK`] consecutive sequences.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    pub entries: Vec<Entry>,
    /// Ordering key hashes, one an entry; empty while no message of the block has a key.
    pub keys: Vec<u64>,
}

impl Block {
    /// Adds messages from `offset` on. `keys` has one of each, or nothing when none has a key.
    fn extend(&mut self, offset: usize, published_ms: u64, locations: &[Location], keys: &[u64]) {
        self.entries.resize(offset, Entry::ABSENT);
        // Plain doubling could allocate almost twice what a block can hold.
        self.entries.reserve_exact((offset + locations.len()).next_power_of_two() - offset);
        self.entries.extend(locations.iter().map(|location| Entry { published_ms, location: *location }));
        if !keys.is_empty() || !self.keys.is_empty() {
            self.keys.resize(offset, 0);
            self.keys.extend_from_slice(keys);
            self.keys.resize(self.entries.len(), 0);
        }
    }

    /// The offset of the first message published at or after a time, or the number of entries.
    pub(super) fn first_at(&self, time_ms: u64) -> usize {
        // Absent entries have no time, which rules out a binary search.
        self.entries.iter().position(|entry| entry.published_ms >= time_ms).unwrap_or(self.entries.len())
    }

    pub fn summary(&self) -> Summary {
        let times = || self.entries.iter().map(|entry| entry.published_ms).filter(|time_ms| *time_ms > 0);
        Summary {
            count: self.entries.len() as u32,
            bytes: self.entries.iter().map(|entry| u64::from(entry.location.length)).sum(),
            first_ms: times().next().unwrap_or(0),
            last_ms: times().next_back().unwrap_or(0),
        }
    }
}

/// What is known about a block without loading it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Entries, counted from the start of the block.
    pub count: u32,
    /// Their encoded bytes.
    pub bytes: u64,
    /// Publish time of the oldest message.
    pub first_ms: u64,
    /// Publish time of the newest message.
    pub last_ms: u64,
}

/// The loaded blocks other than the tail. A clone is empty, so that a checkpoint does not copy them.
#[derive(Debug, Default)]
struct Cache {
    blocks: SeqMap<Block>,
    /// Least recently loaded first.
    order: VecDeque<u64>,
    /// Blocks that the operation being prepared reads, ascending.
    pinned: Vec<u64>,
}

impl Clone for Cache {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl Cache {
    fn insert(&mut self, index: u64, block: Block) {
        if self.blocks.insert(index, block).is_none() {
            self.order.push_back(index);
        }
    }

    fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        self.order.retain(|index| keep(*index));
        self.blocks.retain(|index, _| keep(*index));
    }
}

/// A topic's index. In a clone or a stored copy only the tail is loaded.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TopicLog {
    /// `project/id`.
    pub channel: Arc<str>,
    pub retention_ms: Option<u64>,
    /// The topic was deleted; the log serves the queues that are left.
    pub closed: bool,
    /// Attached queues: full subscription name to incarnation.
    pub attached: BTreeMap<String, u64>,
    pub route_version: u64,
    /// Queues, detached ones included, and snapshots that refer to this log.
    pub references: u32,
    /// Sequences below are durable and may be delivered.
    pub visible_end: u64,
    /// The first sequence that topic retention covers. Earlier ones have expired or predate the setting.
    pub retained_from: u64,
    next_sequence: u64,
    /// Ascending by block, and therefore by time.
    summaries: VecDeque<(u64, Summary)>,
    /// The block that the next message goes into, once it has entries.
    tail: Option<Block>,
    #[serde(skip)]
    cache: Cache,
    /// Publish time of the newest message as its subscribers see it; 0 when this process has seen none.
    #[serde(skip)]
    sealed_ms: u64,
}

impl TopicLog {
    pub fn new(channel: Arc<str>, retention_ms: Option<u64>) -> Self {
        Self {
            channel,
            retention_ms,
            closed: false,
            attached: BTreeMap::new(),
            route_version: 1,
            references: 0,
            visible_end: 0,
            retained_from: 0,
            next_sequence: 0,
            summaries: VecDeque::new(),
            tail: None,
            cache: Cache::default(),
            sealed_ms: 0,
        }
    }

    /// The same with everything visible.
    pub fn visible(mut self) -> Self {
        self.visible_end = self.next_sequence;
        self
    }

    /// Publish time of the newest message that is there.
    pub fn last_published_ms(&self) -> u64 {
        self.summaries.back().map_or(0, |(_, summary)| summary.last_ms)
    }

    /// No message that comes now may say that it was published before this time.
    pub fn earliest_publish_ms(&self) -> u64 {
        self.sealed_ms.max(self.last_published_ms())
    }

    /// The newest message says that it was published then.
    pub fn sealed(&mut self, publish_time_ms: u64) {
        self.sealed_ms = publish_time_ms;
    }

    /// The sequence the next message gets.
    pub fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// The block that the next message goes into. Earlier blocks get no more entries.
    pub fn tail_index(&self) -> u64 {
        block_of(self.next_sequence)
    }

    // ---- appending

    /// Adds messages and answers the sequence of the first. `keys` has one of each, or nothing when none has a key.
    pub fn extend(&mut self, published_ms: u64, mut locations: &[Location], mut keys: &[u64]) -> u64 {
        let first = self.next_sequence;
        while !locations.is_empty() {
            let (index, offset) = (self.tail_index(), offset_of(self.next_sequence));
            if self.summaries.back().is_none_or(|(last, _)| *last != index) {
                self.summaries.push_back((index, Summary { first_ms: published_ms, ..Summary::default() }));
                self.tail = Some(Block::default());
            }
            let (fit, rest) = locations.split_at(locations.len().min(BLOCK as usize - offset));
            let (fit_keys, rest_keys) = keys.split_at(fit.len().min(keys.len()));
            if let Some((_, summary)) = self.summaries.back_mut() {
                summary.count = (offset + fit.len()) as u32;
                summary.bytes += fit.iter().map(|location| u64::from(location.length)).sum::<u64>();
                summary.last_ms = published_ms;
            }
            if let Some(tail) = &mut self.tail {
                tail.extend(offset, published_ms, fit, fit_keys);
            }
            self.move_end(self.next_sequence + fit.len() as u64);
            (locations, keys) = (rest, rest_keys);
        }
        first
    }

    fn move_end(&mut self, sequence: u64) {
        let index = self.tail_index();
        if block_of(sequence) > index
            && let Some(block) = self.tail.take()
        {
            self.cache.insert(index, block);
        }
        self.next_sequence = self.next_sequence.max(sequence);
    }

    /// Lets the next message begin at `sequence`.
    pub fn skip_to(&mut self, sequence: u64) {
        if sequence > self.next_sequence {
            self.move_end(sequence);
            self.visible_end = self.visible_end.max(sequence);
        }
    }

    /// Adds or replaces a block without loading it. The next sequence moves past its entries.
    pub fn push_summary(&mut self, index: u64, summary: Summary) {
        match self.position(index) {
            Ok(at) => {
                self.summaries[at].1 = summary;
                self.cache.retain(|loaded| loaded != index);
                if index == self.tail_index() {
                    self.tail = None;
                }
            }
            Err(at) => self.summaries.insert(at, (index, summary)),
        }
        self.move_end(index * BLOCK + u64::from(summary.count));
    }

    // ---- reading

    fn position(&self, index: u64) -> Result<usize, usize> {
        self.summaries.binary_search_by_key(&index, |(index, _)| *index)
    }

    pub fn summary(&self, index: u64) -> Option<Summary> {
        self.position(index).ok().map(|at| self.summaries[at].1)
    }

    /// A block, if it is loaded.
    pub fn block(&self, index: u64) -> Option<&Block> {
        if index == self.tail_index() { self.tail.as_ref() } else { self.cache.blocks.get(&index) }
    }

    /// A loaded block, for an engine that moves messages.
    pub fn block_mut(&mut self, index: u64) -> Option<&mut Block> {
        if index == self.tail_index() { self.tail.as_mut() } else { self.cache.blocks.get_mut(&index) }
    }

    /// A message's entry, if its block is loaded.
    pub fn entry(&self, sequence: u64) -> Option<&Entry> {
        self.block(block_of(sequence))?.entries.get(offset_of(sequence))
    }

    /// The ordering key hash of a message in a loaded block, 0 without one.
    pub fn key(&self, sequence: u64) -> u64 {
        self.block(block_of(sequence)).and_then(|b| b.keys.get(offset_of(sequence))).copied().unwrap_or(0)
    }

    /// The sequences in the index from `from` on.
    pub(super) fn sequences_from(&self, from: u64) -> SeqSet {
        let (mut set, mut run) = (SeqSet::default(), from..from);
        let (Ok(first) | Err(first)) = self.position(block_of(from));
        for (index, summary) in self.summaries.range(first..) {
            if index * BLOCK > run.end {
                set.insert_range(run.clone());
                run.start = index * BLOCK;
            }
            run.end = index * BLOCK + u64::from(summary.count);
        }
        set.insert_range(run);
        set
    }

    fn first_block_at(&self, time_ms: u64) -> Option<&(u64, Summary)> {
        self.summaries.get(self.summaries.partition_point(|(_, summary)| summary.last_ms < time_ms))
    }

    /// The block that has messages from both before a time and at or after it.
    pub(super) fn boundary(&self, time_ms: u64) -> Option<u64> {
        self.first_block_at(time_ms).filter(|(_, summary)| summary.first_ms < time_ms).map(|(index, _)| *index)
    }

    /// The first sequence published at or after a time; the start of the [`boundary`](Self::boundary) if that is not loaded.
    pub(super) fn first_at(&self, time_ms: u64) -> u64 {
        let Some((index, summary)) = self.first_block_at(time_ms) else { return self.next_sequence };
        let boundary = self.block(*index).filter(|_| summary.first_ms < time_ms);
        index * BLOCK + boundary.map_or(0, |block| block.first_at(time_ms)) as u64
    }

    // ---- loading

    /// Whether a block exists and is not loaded.
    pub fn is_unloaded(&self, index: u64) -> bool {
        self.block(index).is_none() && self.position(index).is_ok()
    }

    pub(super) fn is_fully_loaded(&self) -> bool {
        self.cache.order.len() + usize::from(self.tail.is_some()) == self.summaries.len()
    }

    /// The loaded blocks other than the tail.
    pub fn loaded(&self) -> impl ExactSizeIterator<Item = u64> + '_ {
        self.cache.order.iter().copied()
    }

    /// Loads a block. Returns false, and does nothing, if the block is unknown or has fewer entries than its summary.
    pub fn install(&mut self, index: u64, mut block: Block) -> bool {
        let Some(count) = self.summary(index).map(|summary| summary.count as usize) else { return false };
        if block.entries.len() < count {
            return false;
        }
        block.entries.truncate(count);
        block.keys.truncate(count);
        if index == self.tail_index() {
            self.tail = Some(block);
        } else {
            self.cache.insert(index, block);
        }
        true
    }

    /// Returns those of the blocks that are not loaded. If there are any, none of the blocks is evicted before the next call.
    pub(super) fn require(&mut self, mut blocks: Vec<u64>) -> Vec<u64> {
        blocks.sort_unstable();
        blocks.dedup();
        let missing: Vec<u64> = blocks.iter().copied().filter(|index| self.is_unloaded(*index)).collect();
        self.cache.pinned = if missing.is_empty() { Vec::new() } else { blocks };
        missing
    }

    /// Unloads and returns all blocks except the tail, the `keep` loaded last, and those of an operation being prepared.
    pub fn evict(&mut self, keep: usize) -> Vec<(u64, Block)> {
        let Cache { blocks, order, pinned } = &mut self.cache;
        let mut evicted = Vec::new();
        for _ in keep..order.len() {
            let Some(index) = order.pop_front() else { break };
            if pinned.binary_search(&index).is_ok() {
                order.push_back(index);
            } else {
                evicted.extend(blocks.remove(&index).map(|block| (index, block)));
            }
        }
        evicted
    }

    // ---- retention

    /// Changes the topic's own retention. Call [`advance`](Self::advance) first, so that expired messages stay expired.
    pub fn set_retention(&mut self, retention_ms: Option<u64>) {
        if self.retention_ms.is_none() {
            self.retained_from = self.next_sequence;
        }
        self.retention_ms = retention_ms;
    }

    /// The oldest publish time that topic retention covers.
    fn retained_since_ms(&self, now_ms: u64) -> Option<u64> {
        self.retention_ms.map(|retention_ms| (now_ms + 1).saturating_sub(retention_ms))
    }

    /// The block that must be loaded for [`advance`](Self::advance) to be exact.
    pub fn retention_boundary(&self, now_ms: u64) -> Option<u64> {
        self.boundary(self.retained_since_ms(now_ms)?)
    }

    /// Expires messages from topic retention.
    pub fn advance(&mut self, now_ms: u64) {
        if let Some(time_ms) = self.retained_since_ms(now_ms) {
            self.retained_from = self.retained_from.max(self.first_at(time_ms));
        }
    }

    /// The messages that topic retention covers.
    pub fn retained(&self) -> SeqSet {
        if self.retention_ms.is_some() { self.sequences_from(self.retained_from) } else { SeqSet::default() }
    }

    /// Drops the blocks before the tail that have no `needed` message.
    pub fn retain(&mut self, needed: &SeqSet) {
        // A replay still has the dropped blocks, and would index an earlier publish time as theirs.
        self.sealed_ms = self.earliest_publish_ms();
        let keep = |index| needed.count_in(index) > 0;
        let tail = self.tail_index();
        self.summaries.retain(|(index, _)| *index == tail || keep(*index));
        self.summaries.shrink_to(2 * self.summaries.len());
        self.cache.retain(keep);
    }
}
