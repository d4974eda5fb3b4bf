//! The messages of a subscription that no node has loaded, as a set of log positions.

use serde::{Deserialize, Serialize};

use super::{journal::Loaded, spill::Spill};
use crate::broker::{
    postgres::log::{END, Header, Member, Tally},
    queue::SeqSet,
};

/// Empty for a detached queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Backlog {
    /// Includes the positions that the queue's filter excluded; they are skipped when they are loaded.
    pub pending: SeqSet,
    /// The log's running total minus this is the number and size of the pending messages.
    pub passed: Tally,
    /// With `retain_acked`, the positions that a seek can return to.
    pub retained: SeqSet,
    /// A checkpoint stores this separately.
    #[serde(skip)]
    pub spill: Spill,
}

impl Backlog {
    /// The backlog of a queue that was created when the log had these totals.
    pub fn starting_at(start: Tally, retain_acked: bool) -> Self {
        let mut pending = SeqSet::default();
        pending.insert_range(start.messages.cast_unsigned()..END);
        let retained = if retain_acked { pending.clone() } else { SeqSet::default() };
        Self { pending, passed: start, retained, spill: Spill::default() }
    }

    /// The first position that loading has not reached.
    pub fn cursor(&self) -> u64 {
        self.pending.next(self.spill.end).unwrap_or(END)
    }

    pub fn first(&self) -> u64 {
        self.pending.next(0).unwrap_or(END)
    }

    /// The first spilled position at or after `from`.
    pub fn next_spilled(&self, from: u64) -> Option<u64> {
        self.pending.next(from).filter(|position| *position < self.spill.end)
    }

    /// The pending messages of a chunk.
    pub fn members<'a>(&'a self, header: &'a Header) -> impl Iterator<Item = Member> + 'a {
        header.members().filter(|member| self.pending.contains(member.position))
    }

    /// Those of them that `wanted` accepts, for the journal; `None` if there are none.
    pub fn select(&self, header: &Header, ordered: bool, wanted: impl FnMut(&Member) -> bool) -> Option<Loaded> {
        let mut loaded = Loaded { published_ms: header.published_ms, ..Loaded::default() };
        for member in self.members(header).filter(wanted) {
            loaded.positions.push(member.position);
            loaded.lengths.push(member.length);
            loaded.keys.extend(ordered.then_some(member.key));
        }
        (!loaded.lengths.is_empty()).then_some(loaded)
    }

    pub fn remove_loaded(&mut self, end: u64, chunks: &[Loaded]) {
        self.pending.remove_range(self.spill.end..end);
        self.passed = self.passed + tally(chunks);
    }

    /// Adds spilled positions, which are all before the cursor.
    pub fn add_spilled(&mut self, positions: &SeqSet, tally: Tally) {
        self.spill.end = self.cursor();
        self.pending.insert_all(positions);
        self.spill.tally = self.spill.tally + tally;
    }

    pub fn remove_spilled(&mut self, chunks: &[Loaded]) {
        chunks.iter().flat_map(|chunk| chunk.positions.iter()).for_each(|position| _ = self.pending.remove(position));
        (self.passed, self.spill.tally) = (self.passed + tally(chunks), self.spill.tally - tally(chunks));
        self.clear_empty_spill();
    }

    /// Expiry may have estimated the spilled bytes, so what is left of them is an error.
    pub fn clear_empty_spill(&mut self) {
        if self.spill.tally.messages == 0 {
            self.passed = self.passed + std::mem::take(&mut self.spill).tally;
        }
    }

    pub fn expire(&mut self, end: u64, passed: Tally) {
        self.pending.remove_range(0..end);
        self.retained.remove_range(0..end);
        self.passed = passed;
    }
}

fn tally(chunks: &[Loaded]) -> Tally {
    chunks.iter().flat_map(|chunk| &chunk.lengths).fold(Tally::default(), |sum, length| sum + Tally::one(*length))
}
