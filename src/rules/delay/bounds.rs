//! The earliest and latest due times of a subscription's messages, by blocks of publish times.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// They are part of the subscription's record, at about 120 bytes each.
const MAX_BLOCKS: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Block {
    /// The first and last publish time.
    first_ms: u64,
    last_ms: u64,
    /// The earliest and latest due time.
    earliest_ms: u64,
    latest_ms: u64,
    bytes: u64,
}

impl Block {
    fn joined(self, other: Self) -> Self {
        Self {
            first_ms: self.first_ms.min(other.first_ms),
            last_ms: self.last_ms.max(other.last_ms),
            earliest_ms: self.earliest_ms.min(other.earliest_ms),
            latest_ms: self.latest_ms.max(other.latest_ms),
            bytes: self.bytes + other.bytes,
        }
    }

    /// A block is read for any time between its bounds, so this is proportional to the bytes that a random time reads.
    fn cost(self) -> u128 {
        u128::from(self.bytes) * u128::from(self.latest_ms - self.earliest_ms)
    }
}

/// The blocks are ascending and do not overlap. Nothing is known about the publish times outside them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DueBounds(Vec<Block>);

impl DueBounds {
    pub fn of(&self, published_ms: u64) -> RangeInclusive<u64> {
        let block = self.0.get(self.position(published_ms)).filter(|block| block.first_ms <= published_ms);
        block.map_or(published_ms..=u64::MAX, |block| block.earliest_ms..=block.latest_ms)
    }

    pub(super) fn start_ms(&self) -> u64 {
        self.0.first().map_or(u64::MAX, |block| block.first_ms)
    }

    /// The publish time from which messages have yet to be added.
    pub fn end_ms(&self) -> u64 {
        self.0.last().map_or(0, |block| block.last_ms + 1)
    }

    pub fn add(&mut self, published_ms: u64, due_ms: u64, bytes: u64) {
        let added = Block { first_ms: published_ms, last_ms: published_ms, earliest_ms: due_ms, latest_ms: due_ms, bytes };
        let at = self.position(published_ms);
        match self.0.get_mut(at).filter(|block| block.first_ms <= published_ms) {
            Some(block) => *block = block.joined(added),
            None => self.0.insert(at, added),
        }

        if self.0.len() > MAX_BLOCKS {
            self.join_cheapest();
        }
    }

    fn join_cheapest(&mut self) {
        let added_cost = |pair: &[Block]| pair[0].joined(pair[1]).cost() - pair[0].cost() - pair[1].cost();
        if let Some((at, _)) = self.0.windows(2).enumerate().min_by_key(|(_, pair)| added_cost(pair)) {
            let next = self.0.remove(at + 1);
            self.0[at] = self.0[at].joined(next);
        }
    }

    pub(super) fn forget_from(&mut self, published_ms: u64) {
        self.0.truncate(self.position(published_ms));
    }

    /// Forgets the leading blocks whose messages were all due before a time. A later one stays, because its neighbors could
    /// otherwise be joined across its messages.
    pub fn forget_due_before(&mut self, time_ms: u64) {
        let count = self.0.iter().take_while(|block| block.latest_ms < time_ms).count();
        self.0.drain(..count);
    }

    fn position(&self, published_ms: u64) -> usize {
        self.0.partition_point(|block| block.last_ms < published_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_contain_every_time_and_single_out_rare_delays() {
        let due_ms = |published_ms: u64| published_ms + if published_ms % 1000 == 500 { 1_000_000 } else { 0 };
        let mut bounds = DueBounds::default();
        for published_ms in 0..10_000 {
            bounds.add(published_ms, due_ms(published_ms), 100);
        }

        assert_eq!(bounds.0.len(), MAX_BLOCKS);
        assert!((0..20_000).all(|published_ms| bounds.of(published_ms).contains(&due_ms(published_ms))));
        assert_eq!((0..10_000).filter(|published_ms| *bounds.of(*published_ms).end() >= 10_000).count(), 10);
    }
}
