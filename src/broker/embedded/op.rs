//! The records of the log. Each holds the outcome of one operation, so that replaying them in order rebuilds the state.
//!
//! Queues, topics and snapshots are identified by their incarnations, and `leases` has pairs of sequence and lease number.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::bits::Bits;
use crate::broker::{
    Backoff, Effect, Kind, SeekTarget,
    queue::{Deferred, Holdings, SeqSet},
};

/// The format that introduced [`Op::Defer`].
pub const DEFER_FORMAT: u32 = 5;
/// The format that introduced [`Op::Reschedule`].
pub const RESCHEDULE_FORMAT: u32 = 6;
/// The format that introduced the `recipients` of [`Op::Append`].
pub const RECIPIENTS_FORMAT: u32 = 6;
/// The format that introduced [`Op::CloseSnapshot`].
pub const CLOSE_SNAPSHOT_FORMAT: u32 = 7;

/// A queue, and the indexes of the messages that it receives from an append.
pub type Recipient = (u64, Ranges);

/// One record of the log. Every operation carries the time it happened.
#[derive(Debug, Serialize, Deserialize)]
pub enum Op {
    /// Messages for a topic; their encodings are the record's bodies, in order.
    Append {
        now_ms: u64,
        /// The publish time in the messages.
        published_ms: u64,
        topic: u64,
        /// The message IDs are below this plus the number of bodies.
        first_id: u64,
        /// Sequences are consecutive from here. Some are skipped between two appends if an unneeded block was closed early.
        first_sequence: u64,
        /// Ordering key hashes, one for each message; empty when no message has a key.
        keys: Vec<u64>,
        /// The queues that exclude some of the messages, each with the indexes of those messages.
        filtered: Vec<(u64, Vec<u32>)>,
        /// Format 6. If present, it replaces `filtered`, and no other queue receives a message.
        #[serde(skip)]
        recipients: Option<Vec<Recipient>>,
    },
    /// Writes a resource's record, or deletes it if there is no `body`.
    Change {
        now_ms: u64,
        kind: Kind,
        name: String,
        version: u64,
        body: Option<Arc<[u8]>>,
        effect: Effect,
    },
    Lease {
        now_ms: u64,
        queue: u64,
        lease: u64,
        session: u64,
        deadline_at_ms: u64,
        sequences: Ranges,
    },
    /// `settled`: the lease that acknowledged a redelivered message of an exactly-once queue.
    Acknowledge {
        now_ms: u64,
        queue: u64,
        sequences: Ranges,
        settled: Vec<(u64, u64)>,
    },
    Extend {
        now_ms: u64,
        queue: u64,
        leases: Vec<(u64, u64)>,
        deadline_at_ms: u64,
    },
    Nack {
        now_ms: u64,
        queue: u64,
        leases: Vec<(u64, u64)>,
        backoff: Backoff,
    },
    Release {
        now_ms: u64,
        queue: u64,
        leases: Vec<(u64, u64)>,
    },
    Seek {
        now_ms: u64,
        queue: u64,
        target: SeekTarget,
    },
    /// Dead letters return to the queue for another delivery.
    Revive {
        now_ms: u64,
        queue: u64,
        sequences: Ranges,
    },
    /// Compaction has copied messages out of `segments`. The record's bodies are the copies, in order, and `blocks` marks those
    /// messages in each block of the index. The other messages that these blocks have in `segments` are no longer needed.
    Gather {
        now_ms: u64,
        topic: u64,
        segments: Vec<u32>,
        blocks: Vec<(u64, Bits)>,
    },
    /// Removes the messages that a seek has added to the queue and that its filter rejects.
    LeaveOut {
        now_ms: u64,
        queue: u64,
        sequences: Ranges,
    },
    /// Records that the queue was in use at this time, when no other record does.
    Use {
        now_ms: u64,
        queue: u64,
    },
    /// The clock was set back by `by_ms`, and then read `now_ms`.
    SetBack {
        now_ms: u64,
        by_ms: u64,
    },
    /// The bodies, if any, are index pages, padding, and a second copy of the pages. Only checkpoints refer to them. A record
    /// without bodies also carries the keys of an append that stores no message.
    Pages,
    /// Assigns the messages that a restore has just appended to their queues, their snapshots and the topic's retention.
    Restore {
        now_ms: u64,
        topic: u64,
        sequences: std::ops::Range<u64>,
        holdings: Holdings,
    },
    /// Format 5. [`encode`](Op::encode) writes it as a `Use` record, followed by the format number and the remaining fields.
    #[serde(skip)]
    Defer {
        now_ms: u64,
        queue: u64,
        messages: Vec<Deferred>,
    },
    /// Format 6, written in the same way.
    #[serde(skip)]
    Reschedule {
        now_ms: u64,
        queue: u64,
        change: Rescheduling,
    },
    /// Format 7, written in the same way.
    #[serde(skip)]
    CloseSnapshot {
        now_ms: u64,
        snapshot: u64,
    },
}

/// A change to a queue with delayed delivery.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Rescheduling {
    /// Offers all deferred messages.
    Wake,
    /// A seek to all retained messages except these.
    SeekExcept(SeqSet),
}

impl Op {
    pub fn encode(&self) -> postcard::Result<Vec<u8>> {
        match *self {
            Self::Defer { now_ms, queue, ref messages } => {
                postcard::to_allocvec(&(Self::Use { now_ms, queue }, DEFER_FORMAT, messages))
            }
            Self::Reschedule { now_ms, queue, ref change } => {
                postcard::to_allocvec(&(Self::Use { now_ms, queue }, RESCHEDULE_FORMAT, change))
            }
            Self::CloseSnapshot { now_ms, snapshot } => {
                postcard::to_allocvec(&(Self::Use { now_ms, queue: snapshot }, CLOSE_SNAPSHOT_FORMAT))
            }
            Self::Append { recipients: Some(ref recipients), .. } => {
                postcard::to_allocvec(&(self, RECIPIENTS_FORMAT, recipients))
            }
            _ => postcard::to_allocvec(self),
        }
    }
}

/// A set of sequences, as ranges. Each is stored as its distance from the end of the previous range, and its length.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ranges(Vec<(u64, u32)>);

impl Ranges {
    /// The sequences can be in any order, and can repeat.
    pub fn new(mut sequences: Vec<u64>) -> Self {
        sequences.sort_unstable();
        sequences.dedup();
        let mut ranges: Vec<(u64, u32)> = Vec::new();
        let mut end = 0;
        for sequence in sequences {
            match ranges.last_mut() {
                Some(last) if sequence == end => last.1 += 1,
                _ => ranges.push((sequence - end, 1)),
            }
            end = sequence + 1;
        }
        Self(ranges)
    }

    /// The numbers below `count`.
    pub fn below(count: u32) -> Self {
        Self(vec![(0, count)])
    }

    pub fn iter(&self) -> impl Iterator<Item = u64> + '_ {
        self.runs().flatten()
    }

    pub fn runs(&self) -> impl Iterator<Item = std::ops::Range<u64>> + '_ {
        let mut end = 0u64;
        self.0.iter().map(move |(gap, count)| {
            let start = end.saturating_add(*gap);
            end = start.saturating_add(u64::from(*count));
            start..end
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_keep_the_sequences() {
        let ranges = Ranges::new(vec![9, 3, 4, 5, 4, 100, 0]);
        assert_eq!(ranges.iter().collect::<Vec<_>>(), [0, 3, 4, 5, 9, 100]);
        assert_eq!(ranges.0.len(), 4);
    }
}
