//! Queues and snapshots as checkpoint format 1 stored them, with bitmaps for every block.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::{Dead, Keys, Lease, Retry, SeqSet, SnapshotState, StoredQueue, bits::Bits};
use crate::broker::QueueConfig;

#[derive(Deserialize)]
struct QueueBlock {
    member: Bits,
    _known_from: u32,
    acked: Bits,
    /// Acknowledged before the queue began to retain acknowledged messages.
    gone: Option<Box<Bits>>,
    _unacked: u32,
    _leased: u32,
}

#[derive(Deserialize)]
pub struct Queue {
    detached: bool,
    blocks: Vec<Option<Box<QueueBlock>>>,
    first_block: u64,
    cursor: u64,
    _expire_from: u64,
    leases: Vec<Lease>,
    retries: Vec<(u64, Retry)>,
    ready: Vec<u64>,
    delayed: BTreeSet<(u64, u64)>,
    dead: Vec<u64>,
    keys: Keys,
    next_lease: u64,
    barrier: u64,
    /// After a seek to a future time, new messages were dropped until then. Ignoring it resumes delivery.
    _floor_ms: u64,
    _unacked: u64,
    unacked_bytes: u64,
    active_ms: u64,
    settled: Vec<(u64, u64, u64)>,
}

impl Queue {
    /// Converts to the current format. `key_of` returns the ordering key hash of a message.
    pub fn upgrade(self, config: &QueueConfig, mut key_of: impl FnMut(u64) -> u64) -> StoredQueue {
        let (mut unacked, mut retained) = (SeqSet::default(), SeqSet::default());
        for (index, block) in (self.first_block..).zip(self.blocks) {
            let Some(block) = block else { continue };
            unacked.insert_bits(index, &block.member.without(&block.acked));
            if config.retain_acked {
                retained.insert_bits(index, &block.member.without(&block.gone.unwrap_or_default().and(&block.acked)));
            }
        }
        let dead = |sequence| (sequence, Dead { key: if config.ordered { key_of(sequence) } else { 0 }, ..Dead::default() });
        StoredQueue {
            detached: self.detached,
            unacked,
            retained,
            unacked_bytes: self.unacked_bytes,
            unmeasured: 0..0,
            cursor: self.cursor,
            leases: self.leases,
            retries: self.retries,
            ready: self.ready,
            delayed: self.delayed,
            dead: self.dead.into_iter().map(dead).collect(),
            keys: self.keys,
            next_lease: self.next_lease,
            barrier: self.barrier,
            active_ms: self.active_ms,
            settled: self.settled,
        }
    }
}

#[derive(Deserialize)]
pub struct Snapshot {
    topic: u64,
    end: u64,
    _from_block: u64,
    unacked: BTreeMap<u64, Bits>,
}

impl From<Snapshot> for SnapshotState {
    fn from(old: Snapshot) -> Self {
        let mut unacked = SeqSet::default();
        old.unacked.iter().for_each(|(index, bits)| unacked.insert_bits(*index, bits));
        Self { topic: old.topic, end: old.end, unacked }
    }
}
