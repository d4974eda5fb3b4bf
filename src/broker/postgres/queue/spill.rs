//! Messages that have left a crowded window, or were never loaded into it, because they wait for their key, their backoff or
//! their time.
//!
//! They stay in [`Backlog::pending`](super::backlog::Backlog::pending), so counts, snapshots, seeks and compaction treat them like
//! any other. Memory depends on the number of such keys and on the runs of positions, not on the number of messages.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::broker::{
    QueueConfig,
    postgres::log::Tally,
    queue::{Redelivery, Schedule, SeqSet},
};

/// The window spills once this many of its messages are waiting.
pub const THRESHOLD: u64 = 100_000;
/// A spilled message's backoff is rounded up to this.
const DUE_RESOLUTION_MS: u64 = 1000;

/// Sizes that follow from the threshold.
#[derive(Clone, Copy)]
pub struct Limits {
    pub threshold: u64,
}

impl Limits {
    /// The waiting messages that each of this many keys may have in the window.
    pub fn per_key(self, keys: usize) -> usize {
        (self.threshold as usize / 2 / keys.max(1)).min(self.tenth()).max(1)
    }

    pub fn tenth(self) -> usize {
        (self.threshold as usize / 10).max(1)
    }

    /// How many messages without a key return at a time.
    pub fn page(self) -> usize {
        (self.threshold as usize / 4).clamp(2, 1000)
    }
}

/// Where the spilled messages of a key continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    /// None of them is before this position.
    pub position: u64,
    /// More are loaded once the message with this sequence in the window has stopped waiting.
    pub low_water: u64,
}

/// Positions, grouped by the state of their redelivery.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Classes(BTreeMap<Redelivery, SeqSet>);

impl Classes {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn count(&self) -> u64 {
        self.0.values().map(SeqSet::len).sum()
    }

    pub fn add_to(&self, set: &mut SeqSet) {
        self.0.values().for_each(|positions| set.insert_all(positions));
    }

    pub fn insert(&mut self, position: u64, redelivery: Redelivery) {
        let due_ms = redelivery.due_ms.next_multiple_of(DUE_RESOLUTION_MS);
        self.0.entry(Redelivery { due_ms, ..redelivery }).or_default().insert(position);
    }

    pub fn extend(&mut self, other: &Self) {
        other.0.iter().for_each(|(class, positions)| self.0.entry(*class).or_default().insert_all(positions));
    }

    pub fn get(&self, position: u64) -> Option<Redelivery> {
        self.0.iter().find(|(_, positions)| positions.contains(position)).map(|(class, _)| *class)
    }

    pub fn remove(&mut self, position: u64) -> Option<Redelivery> {
        let class = self.get(position)?;
        let positions = self.0.get_mut(&class)?;
        if positions.remove(position) && positions.is_empty() {
            self.0.remove(&class);
        }
        Some(class)
    }

    /// Earliest due first.
    pub fn iter(&self) -> impl Iterator<Item = (u64, Redelivery)> + '_ {
        self.0.iter().flat_map(|(class, positions)| positions.iter_from(0).map(|position| (position, *class)))
    }

    /// The classes whose backoff ends after a time, with their sizes.
    pub fn after(&self, now_ms: u64) -> impl Iterator<Item = (u64, u64)> + '_ {
        let first = Redelivery { due_ms: now_ms + 1, ..Redelivery::default() };
        self.0.range(first..).map(|(class, positions)| (class.due_ms, positions.len()))
    }

    fn remove_before(&mut self, end: u64) {
        self.0.values_mut().for_each(|positions| positions.remove_range(0..end));
        self.0.retain(|_, positions| !positions.is_empty());
    }

    fn remove_all(&mut self, removed: &SeqSet) {
        self.0.values_mut().for_each(|positions| positions.remove_all(removed));
        self.0.retain(|_, positions| !positions.is_empty());
    }

    fn reclassify(&mut self, change: impl Fn(Redelivery) -> Redelivery) {
        for (class, positions) in std::mem::take(&mut self.0) {
            self.0.entry(change(class)).or_default().insert_all(&positions);
        }
    }
}

/// Stored in checkpoints of format 2.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Spill {
    /// The pending positions before this one are spilled. None of them was excluded by the filter.
    pub end: u64,
    pub tally: Tally,
    /// While a key is here, loading passes over its messages.
    pub keys: BTreeMap<u64, Resume>,
    /// The spilled messages with a key whose deliveries have failed.
    pub failed: Classes,
    /// The spilled messages without a key, unless they are deferred.
    pub retries: Classes,
    /// The deferred messages without a key. Checkpoints of format 3 store this separately.
    #[serde(skip)]
    pub schedule: Schedule,
}

impl Spill {
    pub fn is_empty(&self) -> bool {
        self.tally.messages == 0 && self.keys.is_empty()
    }

    /// The state of a spilled message that has been leased before.
    pub fn redelivery(&self, position: u64) -> Option<Redelivery> {
        let deferred = || self.schedule.wake_ms(position).map(|due_ms| Redelivery { due_ms, ..Redelivery::default() });
        self.retries.get(position).or_else(|| self.failed.get(position)).or_else(deferred)
    }

    pub fn expire(&mut self, end: u64, tally: Tally) {
        self.tally = tally;
        self.failed.remove_before(end);
        self.retries.remove_before(end);
        self.schedule.remove_before(end);
    }

    /// Forgets the spilled messages at some positions, which have this tally.
    pub fn discard(&mut self, positions: &SeqSet, tally: Tally) {
        self.tally = self.tally - tally;
        self.failed.remove_all(positions);
        self.retries.remove_all(positions);
        positions.iter_from(0).for_each(|position| self.schedule.remove(position));
    }

    /// Does to spilled messages what the queue does to its own.
    pub fn configure(&mut self, old: &QueueConfig, new: &QueueConfig) {
        if old.retry.is_some() && new.retry.is_none() {
            self.retries.reclassify(|class| Redelivery { due_ms: 0, ..class });
        }
        if old.retention_ms != new.retention_ms {
            self.schedule.advance(u64::MAX);
        }
        if new.max_delivery_attempts.is_none() {
            for classes in [&mut self.retries, &mut self.failed] {
                classes.reclassify(|class| Redelivery { counted: 0, ..class });
            }
        }
    }

    pub fn set_back(&mut self, by_ms: u64) {
        self.retries.reclassify(|class| Redelivery { due_ms: class.due_ms.saturating_sub(by_ms), ..class });
    }
}

/// Messages that leave the window. Stored in journal entries of format 2.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Unload {
    pub sequences: SeqSet,
    pub keys: Vec<(u64, Resume)>,
    pub failed: Classes,
    pub retries: Classes,
}
