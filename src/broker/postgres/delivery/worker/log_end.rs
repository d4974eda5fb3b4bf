//! What a worker knows about the end of its topic's log.

use crate::broker::postgres::log::hints::Hints;

#[derive(Default)]
pub struct LogEnd {
    /// The position at the last read.
    pub read: u64,
    /// The position according to hints since then.
    pub hinted: u64,
    /// The chunks that those hints described.
    pub hints: Hints,
    /// No hint has been missed since the last read.
    pub has_all_hints: bool,
    /// The topic that hints are requested for.
    pub watched_topic: Option<u64>,
    /// The last match according to the previous poll.
    polled_match: Option<u64>,
}

impl LogEnd {
    pub fn known(&self) -> u64 {
        self.read.max(self.hinted)
    }

    /// Records a poll. Returns false if the log has grown only by messages that the queue's filter rejects.
    pub fn note_poll(&mut self, head: u64, last_match: Option<u64>, cursor: u64) -> bool {
        // A failover can put a new match before the position of the last read.
        let is_unchanged = std::mem::replace(&mut self.polled_match, last_match) == last_match;
        let seen = if is_unchanged { cursor.max(self.read) } else { cursor };
        head < self.read || last_match.is_none_or(|end| end > seen)
    }

    /// Records the position that a read or a write found. Returns whether it has changed.
    pub fn set_read(&mut self, position: u64) -> bool {
        std::mem::replace(&mut self.read, position) != position
    }
}
