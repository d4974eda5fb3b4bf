//! The times by which a subscription's acknowledged messages were acknowledged, by ranges of messages.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Beyond these, the messages of one purge count as removed by the next.
const MAX_CEILINGS: usize = 128;
/// Beyond these, the closest ranges are joined. Each adds two ceilings.
const MAX_EXEMPTIONS: usize = 48;

/// A message's publish time and ID.
pub type Position = (u64, u64);

/// The positions of the messages that were published before a time.
pub(super) fn before(published_ms: u64) -> Range<Position> {
    (0, 0)..(published_ms, 0)
}

/// The messages before a position are due at a time at the latest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ceiling {
    pub published_before_ms: u64,
    /// Includes the messages of that very publish time with lower IDs. It is written even as null: an update keeps the fields that
    /// are not written by their index in a list, and would move this one from a stored marker to a ceiling.
    #[serde(default)]
    pub before_id: Option<u64>,
    pub latest_ms: u64,
}

impl Ceiling {
    pub fn new((published_before_ms, id): Position, latest_ms: u64) -> Self {
        Self { published_before_ms, before_id: Some(id).filter(|id| *id > 0), latest_ms }
    }

    fn end(&self) -> Position {
        (self.published_before_ms, self.before_id.unwrap_or(0))
    }
}

/// Ascending by position. Each ceiling begins where the previous one ends, and has the greatest time if its range is exempt.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredPurges")]
pub(super) struct Purges {
    #[serde(rename = "purges")]
    ceilings: Vec<Ceiling>,
}

/// A record can continue the list in `later_purges`. Those are valid only while `purges` ends with a marker that covers no message.
#[derive(Default, Deserialize)]
#[serde(default)]
struct StoredPurges {
    purges: Vec<Ceiling>,
    later_purges: Vec<Ceiling>,
}

impl From<StoredPurges> for Purges {
    fn from(StoredPurges { mut purges, later_purges }: StoredPurges) -> Self {
        let is_marker = |purge: &Ceiling| purge.published_before_ms == 0;
        if purges.last().is_some_and(is_marker) {
            purges.extend(later_purges);
        }

        purges.retain(|purge| !is_marker(purge));
        Self { ceilings: purges }
    }
}

impl Purges {
    pub fn at(&self, position: Position) -> u64 {
        self.latest_ms(self.index(position))
    }

    /// The ceilings of a range of messages.
    pub fn within(&self, range: Range<Position>) -> impl Iterator<Item = u64> + Clone {
        let last = self.ceilings.partition_point(|purge| purge.end() < range.end);
        (self.index(range.start)..=last).map(|at| self.latest_ms(at))
    }

    /// The position from which no message has a ceiling.
    pub fn end(&self) -> Position {
        self.ceilings.last().map_or((0, 0), Ceiling::end)
    }

    /// The time of the most recent purge.
    pub fn last_ms(&self) -> Option<u64> {
        self.ceilings.iter().map(|purge| purge.latest_ms).filter(|ms| *ms < u64::MAX).max()
    }

    /// Changes the ceilings of a range of messages.
    pub fn update(&mut self, range: Range<Position>, change: impl Fn(u64) -> u64) {
        let first = self.split_at(range.start);
        let end = self.split_at(range.end);
        for purge in &mut self.ceilings[first..end] {
            purge.latest_ms = change(purge.latest_ms);
        }

        self.ceilings.dedup_by(|next, previous| {
            let is_same = next.latest_ms == previous.latest_ms;
            if is_same {
                *previous = *next;
            }
            is_same
        });
        self.ceilings.pop_if(|last| last.latest_ms == u64::MAX);
    }

    /// Joins ceilings of similar age. Dropping the oldest would move its messages forward with each purge, so that they
    /// never expire.
    pub fn shrink(&mut self, now_ms: u64) {
        while self.ceilings.len() > MAX_CEILINGS {
            let age_ratio = |neighbors: &[Ceiling]| {
                let ages = || neighbors.iter().map(|purge| now_ms.saturating_sub(purge.latest_ms) + 1);
                1000 * ages().max().unwrap_or(1) / ages().min().unwrap_or(1)
            };
            let at = (1..self.ceilings.len() - 1).min_by_key(|at| age_ratio(&self.ceilings[at - 1..=at + 1])).unwrap_or(0);

            let removed = self.ceilings.remove(at);
            self.ceilings[at].latest_ms = self.ceilings[at].latest_ms.max(removed.latest_ms);
        }
    }

    fn latest_ms(&self, index: usize) -> u64 {
        self.ceilings.get(index).map_or(u64::MAX, |purge| purge.latest_ms)
    }

    fn index(&self, position: Position) -> usize {
        self.ceilings.partition_point(|purge| purge.end() <= position)
    }

    /// Makes a ceiling end at a position, and returns the index of the next one.
    fn split_at(&mut self, position: Position) -> usize {
        let at = self.index(position);
        if position == self.ceilings[..at].last().map_or((0, 0), Ceiling::end) {
            return at;
        }

        self.ceilings.insert(at, Ceiling::new(position, self.latest_ms(at)));
        at + 1
    }
}

/// Ascending ranges that contain the unacknowledged messages which are due later than their ceilings.
#[derive(Debug, Default)]
pub struct Exemptions(pub(super) Vec<Range<Position>>);

impl Exemptions {
    pub fn add(&mut self, added: Range<Position>) {
        let ranges = &mut self.0;
        ranges.insert(ranges.partition_point(|range| range.start < added.start), added);

        // No more messages lie between two ranges than IDs do.
        let gaps = (1..ranges.len()).map(|at| (ranges[at].start.1.abs_diff(ranges[at - 1].end.1), at));
        if let Some((gap, at)) = gaps.min()
            && (gap == 0 || ranges.len() > MAX_EXEMPTIONS)
        {
            let next = ranges.remove(at);
            ranges[at - 1].end = ranges[at - 1].end.max(next.end);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_purges_keep_their_approximate_ages() {
        let mut purges = Purges::default();
        for time_ms in 1..=1000 {
            purges.update(before(time_ms), |latest_ms| latest_ms.min(time_ms));
            purges.shrink(time_ms);
        }

        assert_eq!(purges.ceilings.len(), MAX_CEILINGS);
        for time_ms in 1..=1000 {
            let age_ms = 1000 - time_ms;
            assert!((age_ms / 2..=age_ms).contains(&(1000 - purges.at((time_ms - 1, 1)))), "{time_ms}");
        }
    }

    #[test]
    fn many_exemptions_cover_their_messages_and_leave_the_large_gaps() {
        let position = |id: u64| (id / 1000, id);
        let scheduled = || (100..200).chain(5000..5100).step_by(2);
        let mut exemptions = Exemptions::default();
        scheduled().for_each(|id| exemptions.add(position(id)..position(id + 1)));
        assert_eq!(exemptions.0.len(), MAX_EXEMPTIONS);

        let mut purges = Purges::default();
        purges.update(before(9), |_| 9);
        exemptions.0.into_iter().for_each(|range| purges.update(range, |_| u64::MAX));
        assert!(scheduled().all(|id| purges.at(position(id)) == u64::MAX));
        assert!([0, 99, 199, 4999, 5099, 8999].into_iter().all(|id| purges.at(position(id)) == 9));
    }
}
