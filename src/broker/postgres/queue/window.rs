//! The loaded messages of a subscription, run by the delivery state machine that the embedded broker also uses.
//!
//! The window numbers its messages in the order of loading, so sequences are dense whatever a filter or a seek left out. A
//! message's position in the topic's log is kept in its `Location`.

mod attempts;
mod decisions;
mod former;
mod spilling;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::{decisions::fingerprint, spilling::Traces};
use super::journal::Loaded;
use crate::{
    broker::{
        DeliveryState, QueueConfig, QueueStats,
        postgres::log::Address,
        queue::{
            Effects, Location, Need, Queue, StoredDeferred, StoredQueue,
            bits::{BLOCK, block_of, offset_of},
            topic_log::{Block, Entry, TopicLog},
        },
    },
    budget::broker_state,
};

/// Loading stops while this many messages wait in the window. With [spilling](super::spill), that takes as many blocked keys.
pub const MAX_WAITING: u64 = 250_000;
/// The messages of sleeping keys are limited by memory instead. Each takes this much, with its part of the index and of a checkpoint.
const SLEEPING_BYTES: u64 = 300;
/// Blocks of the index that are kept unpacked.
const RECENT_BLOCKS: usize = 16;

/// The offset, entry and key of each unacknowledged message of a block, so that one straggler does not hold a whole block.
type Packed = Vec<(u16, Entry, u64)>;

pub struct Window {
    pub queue: Queue,
    index: TopicLog,
    packed: BTreeMap<u64, Packed>,
    pub traces: Traces,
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
        Self::restore(config, StoredWindow { queue, index, packed: BTreeMap::new(), now_ms }, StoredDeferred::default())
    }

    pub fn restore(config: &QueueConfig, stored: StoredWindow, deferred: StoredDeferred) -> Self {
        let StoredWindow { queue, index, packed, now_ms } = stored;
        let queue = Queue::load(without_retention(config), queue, deferred);
        let (traces, effects) = Default::default();
        let mut window = Self { queue, index, packed, traces, compacted_at: 0, now_ms, effects };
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
        self.expire_traces();
    }

    /// When [`advance`](Self::advance) has something to do next.
    pub fn next_due_ms(&self) -> Option<u64> {
        let expiry_ms = self.oldest_late().map(|(_, late)| late.published_ms.saturating_add(self.queue.config.retention_ms));
        self.queue.next_due_ms().into_iter().chain(expiry_ms).min()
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
        self.traces.retain(unacked);
        self.packed.retain(|number, _| unacked.count_in(*number) > 0);
        for (number, block) in self.index.evict(keep) {
            let pack = |at: usize| Some((at as u16, *block.entries.get(at)?, block.keys.get(at).copied().unwrap_or_default()));
            self.packed.insert(number, unacked.bits(number).iter().filter_map(pack).collect());
        }
        self.compacted_at = self.index.tail_index();
    }

    pub fn load(&mut self, chunk: &Loaded) {
        self.append(chunk, chunk.published_ms);
    }

    /// Returns the sequence of the first message.
    fn append(&mut self, chunk: &Loaded, index_ms: u64) -> u64 {
        let locate = |(position, length): (u64, &u32)| Location {
            segment: (position >> 32) as u32,
            offset: position as u32,
            length: *length,
        };
        let locations: Vec<Location> = chunk.positions.iter().zip(&chunk.lengths).map(locate).collect();
        let first = self.index.extend(index_ms, &locations, &chunk.keys);
        self.index.visible_end = self.index.next_sequence();
        self.queue.append(&self.index, first, locations.len() as u64, &[], index_ms);
        self.effects.available = true;
        first
    }

    pub fn configure(&mut self, config: &QueueConfig) {
        self.queue.configure(without_retention(config), &mut self.effects);
    }

    /// Drops every message and invalidates every lease.
    pub fn clear(&mut self) {
        // Publish times must not decrease within the index, and a seek may load older messages next.
        self.index.skip_to(self.index.next_sequence().next_multiple_of(BLOCK));
        self.queue.clear(&self.index, &mut self.effects);
        self.traces = Traces::default();
        self.compact(0);
        self.effects.available = true;
    }

    /// A message's entry and key.
    fn entry(&self, sequence: u64) -> Option<(Entry, u64)> {
        let packed = || {
            let block = self.packed.get(&block_of(sequence))?;
            let at = block.binary_search_by_key(&offset_of(sequence), |(offset, ..)| usize::from(*offset)).ok()?;
            Some((block[at].1, block[at].2))
        };
        let loaded = self.index.entry(sequence).map(|entry| (*entry, self.index.key(sequence)));
        loaded.or_else(packed).filter(|(entry, _)| entry.is_there())
    }

    fn address(&self, sequence: u64) -> Option<Address> {
        let (Entry { published_ms, location }, _) = self.entry(sequence)?;
        let position = (u64::from(location.segment) << 32) | u64::from(location.offset);
        Some(Address { position, published_ms: self.traces.published_ms(sequence).unwrap_or(published_ms) })
    }

    /// The unacknowledged messages, in the order of loading.
    pub fn addresses(&self) -> impl Iterator<Item = Address> + '_ {
        self.queue.needed().iter_from(0).filter_map(|sequence| self.address(sequence))
    }

    /// The unacknowledged message that is first in the log.
    pub fn oldest(&self) -> Option<Address> {
        let late = self.oldest_late().map(|(_, address)| address);
        self.addresses().next().into_iter().chain(late).min_by_key(|address| address.position)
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
        stats.undelivered_messages - stats.outstanding_messages - self.queue.acked_early()
    }

    /// Those of them that are not in the compact form of deferred keys.
    pub fn crowding(&self) -> u64 {
        self.waiting().saturating_sub(self.queue.sleeping_messages())
    }

    pub fn is_full(&self) -> bool {
        self.waiting() >= MAX_WAITING && (self.crowding() >= MAX_WAITING || self.waiting() * SLEEPING_BYTES >= broker_state(0))
    }

    /// At least the first `count` unacknowledged messages from a log position on: address, length, state and failed deliveries.
    pub fn peek(&mut self, position: u64, count: usize) -> Vec<(Address, u32, DeliveryState, u32)> {
        let reached = |sequence: &u64| {
            self.traces.published_ms(*sequence).is_none() && self.address(*sequence).is_some_and(|at| at.position >= position)
        };
        let in_order = self.queue.needed().iter_from(self.sequence_before(position)).filter(reached).take(count);
        let (sequences, mut found) = (in_order.chain(self.late_from(position).take(count)).collect::<Vec<_>>(), Vec::new());
        for from in sequences {
            self.prepare(Need::Peek { from, max_messages: 1 });
            let (seen, _) = self.queue.peek(&self.index, from, 1, u64::MAX);
            found
                .extend(seen.iter().filter_map(|s| Some((self.address(s.sequence)?, s.location.length, s.standing, s.failures))));
        }
        found.sort_by_key(|(address, ..)| address.position);
        found
    }

    /// A sequence before which only late messages are at or after a log position. The others ascend in both.
    fn sequence_before(&self, position: u64) -> u64 {
        let unacked = self.queue.needed();
        let firsts = unacked.indexes_from(0).filter_map(|number| unacked.next(number * BLOCK));
        let in_order = firsts.filter(|sequence| self.traces.published_ms(*sequence).is_none());
        in_order.take_while(|sequence| self.address(*sequence).is_some_and(|at| at.position < position)).last().unwrap_or(0)
    }

    /// The state of a message after the window.
    pub fn standing_of_next(&self, key: u64) -> DeliveryState {
        self.queue.standing_of_next(key)
    }
}
