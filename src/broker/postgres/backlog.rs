//! The messages of a subscription that no node has loaded, as a set of log positions.

use serde::{Deserialize, Serialize};

use super::{
    journal::Loaded,
    log::{Header, Member, Tally},
};
use crate::broker::queue::SeqSet;

/// A position that no log reaches. A set that extends to it includes everything published later.
pub const END: u64 = 1 << 62;

/// Empty for a detached queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Backlog {
    /// Includes the positions that the queue's filter excluded; they are skipped when they are loaded.
    pub pending: SeqSet,
    /// The log's running total minus this is the number and size of the pending messages.
    pub passed: Tally,
    /// With `retain_acked`, the positions that a seek can return to.
    pub retained: SeqSet,
}

impl Backlog {
    /// The backlog of a queue that was created when the log had these totals.
    pub fn starting_at(start: Tally, retain_acked: bool) -> Self {
        let mut pending = SeqSet::default();
        pending.insert_range(start.messages.cast_unsigned()..END);
        Self { retained: if retain_acked { pending.clone() } else { SeqSet::default() }, pending, passed: start }
    }

    pub fn cursor(&self) -> u64 {
        self.pending.next(0).unwrap_or(END)
    }

    /// The pending messages of a chunk.
    pub fn members<'a>(&'a self, header: &'a Header) -> impl Iterator<Item = Member> + 'a {
        header.members().filter(|member| self.pending.contains(member.position))
    }

    /// The same for the journal; `None` if there are none.
    pub fn select(&self, header: &Header, ordered: bool) -> Option<Loaded> {
        let mut loaded = Loaded { published_ms: header.published_ms, ..Loaded::default() };
        for member in self.members(header) {
            loaded.positions.push(member.position);
            loaded.lengths.push(member.length);
            loaded.keys.extend(ordered.then_some(member.key));
        }
        (!loaded.lengths.is_empty()).then_some(loaded)
    }

    pub fn remove_loaded(&mut self, end: u64, chunks: &[Loaded]) {
        self.pending.remove_range(0..end);
        self.passed = chunks.iter().flat_map(|chunk| &chunk.lengths).fold(self.passed, |sum, length| sum + Tally::one(*length));
    }

    pub fn expire(&mut self, end: u64, passed: Tally) {
        self.pending.remove_range(0..end);
        self.retained.remove_range(0..end);
        self.passed = passed;
    }
}
