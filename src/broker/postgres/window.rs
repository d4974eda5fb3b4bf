//! The loaded messages of a subscription, run by the delivery state machine that the embedded broker also uses.
//!
//! The window numbers its messages in the order of loading, so sequences are dense whatever a filter or a seek left out. A
//! message's position in the topic's log is kept in its `Location`.

mod attempts;
mod decisions;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{journal::Loaded, log::Address};
use crate::broker::{
    QueueConfig, QueueStats, Standing,
    queue::{
        Effects, Location, Need, Queue, StoredQueue,
        bits::{BLOCK, block_of, offset_of},
        topic_log::{Block, Entry, TopicLog},
    },
};

/// Loading stops while this many messages wait in the window for a backoff or an ordering key.
pub const MAX_WAITING: u64 = 250_000;
/// Blocks of the index that are kept unpacked.
const RECENT_BLOCKS: usize = 16;

/// The offset, entry and key of each unacknowledged message of a block, so that one straggler does not hold a whole block.
type Packed = Vec<(u16, Entry, u64)>;

pub struct Window {
    pub queue: Queue,
    index: TopicLog,
    packed: BTreeMap<u64, Packed>,
    /// The last block at the time of the last compaction.
    compacted_at: u64,
    pub now_ms: u64,
    /// Accumulated until the worker passes them on.
    pub effects: Effects,
}

#[derive(Serialize, Deserialize)]
pub struct StoredWindow {
    queue: StoredQueue,
    index: TopicLog,
    packed: BTreeMap<u64, Packed>,
    now_ms: u64,
}

/// Acknowledged messages are retained by the backlog.
fn without_retention(config: &QueueConfig) -> QueueConfig {
    QueueConfig { retain_acked: false, ..config.clone() }
}

impl Window {
    pub fn new(config: &QueueConfig, now_ms: u64) -> Self {
        let index = TopicLog::new("".into(), None);
        let queue = Queue::new(without_retention(config), &index).store();
        Self::restore(config, StoredWindow { queue, index, packed: BTreeMap::new(), now_ms })
    }

    pub fn restore(config: &QueueConfig, StoredWindow { queue, index, packed, now_ms }: StoredWindow) -> Self {
        let queue = Queue::load(without_retention(config), queue);
        let mut window = Self { queue, index, packed, compacted_at: 0, now_ms, effects: Effects::default() };
        window.advance(now_ms);
        window
    }

    pub fn store(&mut self) -> StoredWindow {
        self.compact(0);
        StoredWindow { queue: self.queue.store(), index: self.index.clone(), packed: self.packed.clone(), now_ms: self.now_ms }
    }

    /// Carries out what is due by a time.
    pub fn advance(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.prepare(Need::Nothing);
    }

    fn prepare(&mut self, need: Need<'_>) {
        loop {
            if self.compacted_at != self.index.tail_index() || self.index.loaded().len() > 2 * RECENT_BLOCKS {
                self.compact(RECENT_BLOCKS);
            }
            let missing = self.queue.prepare(&mut self.index, need, self.now_ms, &mut self.effects);
            if missing.is_empty() {
                return;
            }
            missing.into_iter().for_each(|number| self.unpack(number));
        }
    }

    fn unpack(&mut self, number: u64) {
        let mut block = Block { entries: vec![Entry::ABSENT; BLOCK as usize], keys: vec![0; BLOCK as usize] };
        for (offset, entry, key) in self.packed.remove(&number).unwrap_or_default() {
            let offset = offset_of(offset.into());
            (block.entries[offset], block.keys[offset]) = (entry, key);
        }
        self.index.install(number, block);
    }

    /// Drops finished blocks and packs all but `keep` of the others.
    fn compact(&mut self, keep: usize) {
        let unacked = self.queue.needed();
        self.index.retain(unacked);
        self.packed.retain(|number, _| unacked.count_in(*number) > 0);
        for (number, block) in self.index.evict(keep) {
            let pack = |at: usize| Some((at as u16, *block.entries.get(at)?, block.keys.get(at).copied().unwrap_or_default()));
            self.packed.insert(number, unacked.bits(number).iter().filter_map(pack).collect());
        }
        self.compacted_at = self.index.tail_index();
    }

    pub fn load(&mut self, chunk: &Loaded) {
        let locate = |(position, length): (u64, &u32)| Location {
            segment: (position >> 32) as u32,
            offset: position as u32,
            length: *length,
        };
        let locations: Vec<Location> = chunk.positions.iter().zip(&chunk.lengths).map(locate).collect();
        let first = self.index.extend(chunk.published_ms, &locations, &chunk.keys);
        self.index.visible_end = self.index.next_sequence();
        self.queue.append(&self.index, first, locations.len() as u64, &[], chunk.published_ms);
        self.effects.available = true;
    }

    pub fn configure(&mut self, config: &QueueConfig) {
        self.queue.configure(without_retention(config), &mut self.effects);
    }

    /// Drops every message and invalidates every lease.
    pub fn clear(&mut self) {
        // Publish times must not decrease within the index, and a seek may load older messages next.
        self.index.skip_to(self.index.next_sequence().next_multiple_of(BLOCK));
        self.queue.clear(&self.index, &mut self.effects);
        self.compact(0);
        self.effects.available = true;
    }

    fn address(&self, sequence: u64) -> Option<Address> {
        let packed = || {
            let block = self.packed.get(&block_of(sequence))?;
            let at = block.binary_search_by_key(&offset_of(sequence), |(offset, ..)| usize::from(*offset)).ok()?;
            Some(&block[at].1)
        };
        let Entry { published_ms, location } = *self.index.entry(sequence).or_else(packed).filter(|entry| entry.is_there())?;
        Some(Address { position: (u64::from(location.segment) << 32) | u64::from(location.offset), published_ms })
    }

    /// The unacknowledged messages, ascending.
    pub fn addresses(&self) -> impl Iterator<Item = Address> + '_ {
        self.queue.needed().iter_from(0).filter_map(|sequence| self.address(sequence))
    }

    /// Messages that no lease call has looked at.
    pub fn fresh(&self) -> u64 {
        self.queue.fresh(&self.index)
    }

    pub fn available(&self) -> u64 {
        self.queue.available(&self.index)
    }

    /// Exact, except for the age of the oldest message.
    pub fn stats(&self) -> QueueStats {
        self.queue.stats(&self.index)
    }

    /// Unacknowledged messages that are not outstanding.
    pub fn waiting(&self) -> u64 {
        let stats = self.stats();
        stats.undelivered_messages - stats.outstanding_messages
    }

    pub fn is_full(&self) -> bool {
        self.waiting() >= MAX_WAITING
    }

    /// Up to `count` unacknowledged messages from a log position on: address, length, state and failed deliveries.
    pub fn peek(&mut self, position: u64, count: usize) -> Vec<(Address, u32, Standing, u32)> {
        let reached = |sequence: &u64| self.address(*sequence).is_some_and(|address| address.position >= position);
        let (mut next, mut found) = (self.queue.needed().iter_from(0).find(reached), Vec::new());
        while let Some(from) = next.filter(|_| found.len() < count) {
            let max_messages = count - found.len();
            self.prepare(Need::Peek { from, max_messages });
            let (seen, after) = self.queue.peek(&self.index, from, max_messages, u64::MAX);
            found
                .extend(seen.iter().filter_map(|s| Some((self.address(s.sequence)?, s.location.length, s.standing, s.failures))));
            next = after;
        }
        found
    }

    /// The state of a message after the window.
    pub fn standing_of_next(&self, key: u64) -> Standing {
        self.queue.standing_of_next(key)
    }
}
