//! Divides a queue's messages at a time, where a message can count as later than it was published.
//!
//! No index has those times. An engine therefore reads the messages that were published before the cutoff, and asks about each.
//! It need not read those that wait for their time, or behind one that does.

use std::collections::HashMap;

use bytes::Bytes;

use crate::model::EncodedMessage;

/// The time that counts for a message, given its publish time and whether it is unacknowledged.
type TimeOf = dyn Fn(&EncodedMessage, u64, bool) -> u64 + Send + Sync;

/// What a cutoff is for, which decides the messages that it applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// Those that the queue holds.
    Expiry,
    /// Those that its topic retains, too.
    Replay,
}

pub(crate) struct Cutoff {
    pub time_ms: u64,
    time_of: Box<TimeOf>,
    is_ordered: bool,
    /// The rank of each ordering key's first spared message.
    first_spared: HashMap<u64, u64>,
}

impl Cutoff {
    pub fn new(
        time_ms: u64,
        is_ordered: bool,
        time_of: impl Fn(&EncodedMessage, u64, bool) -> u64 + Send + Sync + 'static,
    ) -> Self {
        Self { time_ms, time_of: Box::new(time_of), is_ordered, first_spared: HashMap::new() }
    }

    /// Spares a message of a deferred ordering key without reading it, and so the key's later messages too.
    pub(super) fn spare_waiting(&mut self, key: u64, rank: u64) {
        self.first_spared.entry(key).and_modify(|first| *first = rank.min(*first)).or_insert(rank);
    }

    /// Whether a message counts as being from the cutoff or later, or follows such a message of its ordering key. `rank` grows in
    /// the order of publishing, which is the order to ask in.
    pub(super) fn spares(&mut self, stored: Bytes, published_ms: u64, rank: u64, is_unacked: bool) -> bool {
        // Compaction empties messages that nothing needs. Delivery deals with those that are corrupt.
        if stored.is_empty() {
            return false;
        }
        let Ok(message) = EncodedMessage::scan_stored(stored) else { return true };

        let key = if self.is_ordered { message.ordering_key_hash() } else { 0 };
        if self.first_spared.get(&key).is_some_and(|first| *first <= rank) {
            return true;
        }

        let is_spared = (self.time_of)(&message, published_ms, is_unacked) >= self.time_ms;
        if is_spared && key != 0 {
            self.first_spared.insert(key, rank);
        }
        is_spared
    }
}
