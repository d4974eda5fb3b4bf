//! What a node's last censuses saw of the due messages with an ordering key.
//!
//! With many keys, the record has only a bound on how long a message was held back, and an age by that bound would hide stuck
//! messages. A message that the last census did not find due, although its own time had come, was held back until after that census.

use std::{collections::HashMap, sync::Arc};

use crate::broker::SeqSet;

/// Any further messages that were held back count as newly due. They follow these in the queue.
const MAX_HELD: usize = 50_000;

/// The messages that one census found due.
#[derive(Default)]
pub(in crate::connector) struct Sighting {
    at_ms: u64,
    /// Those that have been due since their own time.
    unheld: SeqSet,
    /// The others, with the time since which they have.
    held: HashMap<u64, u64>,
}

impl Sighting {
    pub(super) fn at(at_ms: u64) -> Self {
        Self { at_ms, ..Self::default() }
    }

    pub(super) fn add(&mut self, sequence: u64, own_ms: u64, due_ms: u64) {
        if due_ms <= own_ms {
            self.unheld.insert(sequence);
        } else if self.held.len() < MAX_HELD {
            self.held.insert(sequence, due_ms);
        }
    }

    fn due_ms(&self, sequence: u64, own_ms: u64) -> Option<u64> {
        if self.unheld.contains(sequence) { Some(own_ms) } else { self.held.get(&sequence).copied() }
    }
}

/// The last two, because a census can miss a message whose state changes meanwhile. By default, nothing counts as held back.
#[derive(Default, Clone)]
pub(in crate::connector) struct Sightings {
    last: Arc<Sighting>,
    previous: Arc<Sighting>,
}

impl Sightings {
    /// With these, every message counts as held back for as long as the record allows.
    pub fn of_nothing_due() -> Self {
        Self { last: Arc::new(Sighting::at(u64::MAX)), ..Self::default() }
    }

    pub fn last_ms(&self) -> u64 {
        self.last.at_ms
    }

    pub fn push(&mut self, sighting: Sighting) {
        self.previous = std::mem::replace(&mut self.last, Arc::new(sighting));
    }

    /// Since when a message has been due at the most.
    pub(super) fn due_ms(&self, sequence: u64, own_ms: u64) -> u64 {
        let seen_ms = self.last.due_ms(sequence, own_ms).or_else(|| self.previous.due_ms(sequence, own_ms));
        seen_ms.unwrap_or(own_ms.max(self.last.at_ms))
    }
}
