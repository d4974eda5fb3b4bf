//! The sequences that spilled messages had when they were delivered. A late ack names its message by one of these.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::broker::{
    postgres::queue::journal::Runs,
    queue::bits::{Bits, block_of, offset_of},
};

/// Clients retry an ack for up to ten minutes.
const REMEMBERED_MS: u64 = 600_000;
/// Beyond this, the oldest sequences are forgotten early.
const MAX_BYTES: u64 = 16 << 20;

/// Messages of one block that were unloaded together.
#[derive(Serialize, Deserialize)]
struct Group {
    at_ms: u64,
    offsets: Bits,
    /// One per offset.
    positions: Runs,
}

impl Group {
    fn bytes(&self) -> u64 {
        256 + 16 * self.positions.run_count() as u64
    }
}

#[derive(Default, Serialize, Deserialize)]
pub struct Former {
    /// By block.
    groups: BTreeMap<u64, Vec<Group>>,
    bytes: u64,
}

impl Former {
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Records ascending sequences, each with its position.
    pub fn record(&mut self, messages: &[(u64, u64)], now_ms: u64) {
        for block in messages.chunk_by(|a, b| block_of(a.0) == block_of(b.0)) {
            let positions = block.iter().map(|(_, position)| *position).collect();
            let mut group = Group { at_ms: now_ms, offsets: Bits::default(), positions };
            block.iter().for_each(|(sequence, _)| group.offsets.set(offset_of(*sequence)));
            self.bytes += group.bytes();
            self.groups.entry(block_of(block[0].0)).or_default().push(group);
        }
    }

    pub fn position(&self, sequence: u64) -> Option<u64> {
        let offset = offset_of(sequence);
        let group = self.groups.get(&block_of(sequence))?.iter().find(|group| group.offsets.get(offset))?;
        group.positions.iter().nth(group.offsets.and(&Bits::first(offset)).count())
    }

    pub fn expire(&mut self, now_ms: u64) {
        while let Some(oldest) = self.groups.first_entry()
            && (self.bytes > MAX_BYTES || oldest.get().iter().all(|group| group.at_ms + REMEMBERED_MS <= now_ms))
        {
            self.bytes -= oldest.remove().iter().map(Group::bytes).sum::<u64>();
        }
    }
}
