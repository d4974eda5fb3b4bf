//! A hash map keyed by sequence or block numbers. Clients do not choose those, so it needs no randomized hash.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, Hasher},
};

pub type SeqMap<V> = HashMap<u64, V, BuildHasherDefault<SeqHasher>>;

/// Fibonacci hashing, with the high half folded into the low half, which selects the bucket.
#[derive(Default)]
pub struct SeqHasher(u64);

impl Hasher for SeqHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u64(&mut self, value: u64) {
        self.0 = (self.0 ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0 ^ (self.0 >> 32)
    }
}
