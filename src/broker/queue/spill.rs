//! For an engine that takes waiting messages out of a queue and puts them back later.

use serde::{Deserialize, Serialize};

use super::{Place, Queue, Retry};

/// What is kept of a message that has been delivered before.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Redelivery {
    /// When its backoff ends; 0 if it has none.
    pub due_ms: u64,
    pub failures: u32,
    /// Failures under a dead-letter policy.
    pub counted: u32,
}

impl Queue {
    /// Whether a message is unacknowledged, and neither outstanding nor a dead letter.
    pub fn is_waiting(&self, sequence: u64) -> bool {
        self.is_unacked(sequence) && self.slot(sequence).is_none() && !self.dead.contains_key(&sequence)
    }

    /// `None` if the message has never been leased.
    pub fn redelivery(&self, sequence: u64) -> Option<Redelivery> {
        let Retry { failures, counted, place, .. } = *self.retries.get(&sequence)?;
        Some(Redelivery { due_ms: if let Place::Delayed(at_ms) = place { at_ms } else { 0 }, failures, counted })
    }

    /// The messages without a key that are ready for redelivery or in backoff.
    pub fn redeliveries(&self) -> impl Iterator<Item = u64> + '_ {
        self.ready.values().copied().chain(self.delayed.iter().map(|(_, sequence)| *sequence))
    }

    /// Gives a fresh message its failed deliveries back. It keeps its turn among the fresh ones.
    pub fn restore(&mut self, sequence: u64, Redelivery { failures, counted, .. }: Redelivery) {
        self.retries.insert(sequence, Retry { failures, counted, ..Retry::at(Place::Line) });
    }
}
