//! Message counts since the last sample, for the console's charts.
//!
//! The Prometheus counters cover a fixed number of names. These cover whichever resources are active, and idle ones cost nothing.

use std::collections::HashMap;

use parking_lot::Mutex;

const SHARDS: usize = 16;
/// Bounds the memory if nobody takes the counts.
const MAX_RESOURCES_PER_SHARD: usize = 4096;

/// What happened to messages; an index into [`Counts`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum Flow {
    Published,
    Delivered,
    Acknowledged,
    DeadLettered,
}

pub(crate) type Counts = [u64; 4];

/// Counts by the incarnation of a topic or subscription.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    shards: [Mutex<HashMap<u64, Counts>>; SHARDS],
}

impl Traffic {
    pub fn add(&self, incarnation: u64, flow: Flow, messages: usize) {
        if messages > 0 {
            self.update(incarnation, |counts| counts[flow as usize] += messages as u64);
        }
    }

    /// Records that a backlog changed in a way that no count reflects.
    pub fn mark_changed(&self, incarnation: u64) {
        self.update(incarnation, |_| {});
    }

    /// Returns the counts and resets them.
    pub fn take(&self) -> Vec<(u64, Counts)> {
        self.shards.iter().flat_map(|shard| std::mem::take(&mut *shard.lock())).collect()
    }

    /// Returns the counts and keeps them.
    pub fn peek(&self) -> Vec<(u64, Counts)> {
        self.shards.iter().flat_map(|shard| shard.lock().clone()).collect()
    }

    fn update(&self, incarnation: u64, change: impl FnOnce(&mut Counts)) {
        let mut shard = self.shards[incarnation as usize % SHARDS].lock();
        if shard.len() < MAX_RESOURCES_PER_SHARD || shard.contains_key(&incarnation) {
            change(shard.entry(incarnation).or_default());
        }
    }
}
