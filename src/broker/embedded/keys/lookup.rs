//! A table from a key to its slot. It stores 32 bits of each key, so the caller compares the whole key in the slot.

use std::collections::HashMap;

use super::Hash;

/// The table grows under the broker's lock. With ten million keys, one shard takes a few milliseconds.
const SHARDS: usize = 64;

pub(super) struct Lookup {
    shards: Box<[HashMap<u32, u32>; SHARDS]>,
    /// The keys whose 32 bits were taken by another key.
    collisions: HashMap<Hash, u32>,
}

impl Default for Lookup {
    fn default() -> Self {
        Self { shards: Box::new(std::array::from_fn(|_| HashMap::new())), collisions: HashMap::new() }
    }
}

fn split(hash: &Hash) -> (usize, u32) {
    (usize::from(hash[4]) % SHARDS, u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]]))
}

impl Lookup {
    /// The only slot that can have the newest entry for a key.
    pub fn get(&self, hash: &Hash) -> Option<u32> {
        let (shard, short) = split(hash);
        self.collisions.get(hash).or_else(|| self.shards[shard].get(&short)).copied()
    }

    pub fn insert(&mut self, hash: Hash, slot: u32) {
        let (shard, short) = split(&hash);
        if let Some(earlier) = self.collisions.get_mut(&hash) {
            *earlier = slot;
        } else if *self.shards[shard].entry(short).or_insert(slot) != slot {
            self.collisions.insert(hash, slot);
        }
    }

    /// Does nothing if the key has since been given another slot.
    pub fn remove(&mut self, hash: &Hash, slot: u32) {
        let (shard, short) = split(hash);
        if self.collisions.get(hash) == Some(&slot) {
            self.collisions.remove(hash);
            shrink(&mut self.collisions);
        } else if self.shards[shard].get(&short) == Some(&slot) {
            self.shards[shard].remove(&short);
            shrink(&mut self.shards[shard]);
        }
    }
}

fn shrink<K: Eq + std::hash::Hash>(table: &mut HashMap<K, u32>) {
    if table.capacity() > 16 + 4 * table.len() {
        table.shrink_to(table.len() + table.len() / 2);
    }
}
