//! Divides a queue's messages at a time, where a message can count as later than it was published.
//!
//! An engine lists its index up to that time, and `common/scan.rs` asks the cutoff about each message that is for the queue. A
//! payload is read only if the cutoff cannot decide without it.

use std::{
    collections::HashMap,
    ops::{Range, RangeInclusive},
};

use bytes::Bytes;

use crate::{broker::SeqSet, model::EncodedMessage};

/// The time that counts for a message, given its publish time and ID.
type TimeOf = dyn Fn(&EncodedMessage, (u64, u64), Custody) -> u64 + Send + Sync;
/// What is known of that time for a message that the queue holds, given its publish time and whether it is unacknowledged.
type BoundsOf = dyn Fn(u64, bool) -> RangeInclusive<u64> + Send + Sync;

/// The messages that a cutoff applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    Unacked,
    /// Those that the queue retains after their acknowledgment.
    Acked,
    /// Both kinds.
    Held,
    /// Both kinds from a publish time on. Deferred messages are read too.
    Scan {
        from_ms: u64,
    },
    /// Both kinds, and those that only the topic retains. These are cut off unread if they were published from this time on.
    Replay {
        logged_before_ms: u64,
    },
}

impl Reach {
    /// Narrows down the offsets of a queue's unacknowledged and retained messages. `deferred` are those without an ordering key.
    fn select(self, mut held: SeqSet, unacked: &SeqSet, deferred: &SeqSet) -> SeqSet {
        match self {
            Self::Scan { .. } => return held,
            Self::Unacked => held.clone_from(unacked),
            Self::Acked => held.remove_all(unacked),
            Self::Held | Self::Replay { .. } => {}
        }
        held.remove_all(deferred);
        held
    }

    /// The first publish time.
    pub(crate) fn start_ms(self) -> u64 {
        if let Self::Scan { from_ms } = self { from_ms } else { 0 }
    }

    pub(crate) fn logged_before_ms(self) -> u64 {
        if let Self::Replay { logged_before_ms } = self { logged_before_ms } else { 0 }
    }
}

/// Why a message is still stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Custody {
    /// It is unacknowledged, and its ordering key waits for its time or that of an earlier message.
    Waiting,
    Unacked,
    Acked,
    /// Only the topic retains it.
    Logged,
}

impl Custody {
    pub fn is_unacked(self) -> bool {
        matches!(self, Self::Waiting | Self::Unacked)
    }
}

/// What an index tells about a message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    pub published_ms: u64,
    /// Grows in the order of publishing.
    pub rank: u64,
    /// The hash of its ordering key, or 0.
    pub key: u64,
    pub custody: Custody,
}

pub(crate) struct Cutoff {
    pub time_ms: u64,
    pub reach: Reach,
    time_of: Box<TimeOf>,
    bounds_of: Box<BoundsOf>,
    is_ordered: bool,
    /// The rank of each ordering key's first spared message.
    first_spared: HashMap<u64, u64>,
}

impl Cutoff {
    pub fn new(
        time_ms: u64,
        reach: Reach,
        is_ordered: bool,
        time_of: impl Fn(&EncodedMessage, (u64, u64), Custody) -> u64 + Send + Sync + 'static,
    ) -> Self {
        let bounds_of: Box<BoundsOf> = Box::new(|_, _| 0..=u64::MAX);
        Self { time_ms, reach, time_of: Box::new(time_of), bounds_of, is_ordered, first_spared: HashMap::new() }
    }

    pub fn with_bounds(self, bounds_of: impl Fn(u64, bool) -> RangeInclusive<u64> + Send + Sync + 'static) -> Self {
        Self { bounds_of: Box::new(bounds_of), ..self }
    }

    /// Spares everything, and shows `observe` each message of some publish times, with its publish time.
    pub fn scan(published_ms: Range<u64>, observe: impl Fn(&EncodedMessage, u64) + Send + Sync + 'static) -> Self {
        Self::new(published_ms.end, Reach::Scan { from_ms: published_ms.start }, false, move |message, (published_ms, _), _| {
            observe(message, published_ms);
            u64::MAX
        })
    }

    pub(crate) fn must_read(&self, candidate: &Candidate) -> bool {
        self.applies_to(candidate) && self.spares_unread(candidate).is_none()
    }

    /// Whether a message counts as being from the cutoff or later, or follows such a message of its ordering key. Ask in the order
    /// of publishing. `id` and `stored` matter only if the cutoff [must read](Self::must_read) it.
    pub(crate) fn spares(&mut self, candidate: &Candidate, id: u64, stored: Bytes) -> bool {
        if !self.applies_to(candidate) {
            return true;
        }

        let mut key = candidate.key;
        let is_late = match self.spares_unread(candidate) {
            Some(false) if candidate.custody == Custody::Logged => return false,
            Some(is_late) => is_late,
            // Compaction empties messages that nothing needs. Delivery deals with those that are corrupt.
            None if stored.is_empty() => return false,
            None => {
                let Ok(message) = EncodedMessage::scan_stored(stored) else { return true };
                // A topic's index need not have the keys.
                key = message.ordering_key_hash();
                (self.time_of)(&message, (candidate.published_ms, id), candidate.custody) >= self.time_ms
            }
        };

        if self.first_spared.get(&key).is_some_and(|first| *first <= candidate.rank) {
            return true;
        }
        if is_late && self.is_ordered && key != 0 {
            self.first_spared.insert(key, candidate.rank);
        }
        is_late
    }

    fn applies_to(&self, candidate: &Candidate) -> bool {
        let is_reached = match self.reach {
            Reach::Unacked => candidate.custody.is_unacked(),
            Reach::Acked => !candidate.custody.is_unacked(),
            _ => true,
        };
        is_reached && (self.reach.start_ms()..self.time_ms).contains(&candidate.published_ms)
    }

    /// `None` if that depends on the payload.
    fn spares_unread(&self, candidate: &Candidate) -> Option<bool> {
        match candidate.custody {
            _ if matches!(self.reach, Reach::Scan { .. }) => None,
            Custody::Waiting => Some(true),
            Custody::Logged => (candidate.published_ms >= self.reach.logged_before_ms()).then_some(false),
            Custody::Unacked | Custody::Acked => {
                let bounds = (self.bounds_of)(candidate.published_ms, candidate.custody.is_unacked());
                let is_late = *bounds.start() >= self.time_ms;
                (is_late || *bounds.end() < self.time_ms).then_some(is_late)
            }
        }
    }
}

/// The offsets that a cutoff concerns, in an engine whose queues share their topic's offsets.
pub(crate) struct Extent {
    /// Those to ask about.
    pub candidates: SeqSet,
    /// Those that only the topic retains and that are cut off without asking.
    pub skipped: SeqSet,
    pub unacked: SeqSet,
    /// Unacknowledged or retained by the queue.
    pub held: SeqSet,
}

impl Extent {
    pub(crate) fn new(reach: Reach, held: SeqSet, unacked: SeqSet, deferred: &SeqSet) -> Self {
        Self { candidates: reach.select(held.clone(), &unacked, deferred), skipped: SeqSet::default(), unacked, held }
    }

    /// Adds what the topic retains. Within `unread`, only the queue's own messages are candidates.
    pub(crate) fn add_logged(&mut self, mut logged: SeqSet, unread: Range<u64>) {
        logged.remove_all(&self.held);
        self.skipped = logged.clone();
        if !unread.is_empty() {
            logged.remove_range(unread);
        }

        self.skipped.remove_all(&logged);
        self.candidates.insert_all(&logged);
    }

    pub(crate) fn custody(&self, offset: u64, is_key_waiting: bool) -> Custody {
        match self.unacked.contains(offset) {
            true if is_key_waiting => Custody::Waiting,
            true => Custody::Unacked,
            false if self.held.contains(offset) => Custody::Acked,
            false => Custody::Logged,
        }
    }
}
