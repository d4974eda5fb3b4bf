//! The stored form of a queue's decisions, and the statements that read and write them.

use std::ops::RangeInclusive;

use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{
    backlog::Backlog,
    spill::{Resume, Unload},
};
use crate::broker::{
    Backoff, EngineError, QueueConfig,
    postgres::{
        database::connection::Connection,
        log::{Header, Tally},
        sql,
    },
    queue::{Deferred, SeqSet, TRANSFER},
};

/// Other nodes read a longer entry from the journal.
const MAX_NOTIFIED_BYTES: usize = 500;

/// A list of numbers, stored as runs of consecutive ones.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Runs(Vec<(u64, u32)>);

impl Runs {
    pub fn push(&mut self, number: u64) {
        match self.0.last_mut() {
            Some((start, length)) if *start + u64::from(*length) == number => *length += 1,
            _ => self.0.push((number, 1)),
        }
    }

    pub fn run_count(&self) -> usize {
        self.0.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = u64> + '_ {
        self.0.iter().flat_map(|(start, length)| *start..start.saturating_add((*length).into()))
    }
}

impl FromIterator<u64> for Runs {
    fn from_iter<I: IntoIterator<Item = u64>>(numbers: I) -> Self {
        let mut runs = Self::default();
        numbers.into_iter().for_each(|number| runs.push(number));
        runs
    }
}

/// Messages of one chunk that enter the window. Replay needs nothing else, so it works after the chunk is trimmed.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Loaded {
    pub published_ms: u64,
    pub positions: Runs,
    pub lengths: Vec<u32>,
    /// Empty unless the queue is ordered.
    pub keys: Vec<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseChange {
    Extend { deadline_at_ms: u64 },
    Nack(Backoff),
    Release,
}

/// A decision about messages in the window.
#[derive(Debug, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Delivery {
    Lease {
        lease: u64,
        session: u64,
        deadline_at_ms: u64,
        sequences: Runs,
    },
    /// `settled` has the leases to remember for repeated exactly-once acks.
    Remove {
        sequences: Runs,
        settled: Vec<(u64, u64)>,
    },
    /// Changes by lease number.
    Modify(Vec<(u64, LeaseChange, Runs)>),
    TakeDead {
        count: u64,
        held_until_ms: u64,
    },
    Revive(Runs),
    /// The read messages of the session `from` now count against the session `to`. It is stored as a `Lease`: see [`TRANSFER`].
    #[serde(skip)]
    Transfer {
        from: u64,
        to: u64,
    },
}

impl Serialize for Delivery {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // `Self::serialize` and `Self::deserialize` are the derived functions.
        let Self::Transfer { from, to } = *self else { return Self::serialize(self, serializer) };
        Self::serialize(
            &Self::Lease { lease: TRANSFER, session: to, deadline_at_ms: from, sequences: Runs::default() },
            serializer,
        )
    }
}

impl<'de> Deserialize<'de> for Delivery {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(match Self::deserialize(deserializer)? {
            Self::Lease { lease: TRANSFER, session: to, deadline_at_ms: from, .. } => Self::Transfer { from, to },
            decision => decision,
        })
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Op {
    Delivery(Delivery),
    /// The backlog before `end` moves into the window.
    Load {
        end: u64,
        chunks: Vec<Loaded>,
    },
    /// The backlog before `end` has expired.
    Expire {
        end: u64,
        passed: Tally,
    },
    /// The window is emptied and the backlog replaced.
    Reset(Backlog),
    Configure {
        config: QueueConfig,
        record_version: u64,
    },
    /// The database's clock was set back by this many milliseconds.
    SetBack(u64),
    /// Only in format 2.
    Spill(SpillOp),
    /// Only in format 3.
    Defer(Vec<Deferred>),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum SpillOp {
    Unload(Unload),
    /// The preceding `Load` passed over these messages of spilled keys.
    Skip {
        positions: SeqSet,
        tally: Tally,
    },
    /// Spilled messages return to the window. Each of `keys` continues elsewhere, or has no more.
    Reload {
        chunks: Vec<Loaded>,
        keys: Vec<(u64, Option<Resume>)>,
    },
    /// The spilled messages that the preceding `Expire` left.
    Expire {
        end: u64,
        tally: Tally,
    },
}

/// One row of the journal.
#[derive(Debug, Serialize, Deserialize)]
pub struct Entry {
    pub now_ms: u64,
    pub active_ms: u64,
    /// The size of the checkpoint in the same row, if there is one.
    pub checkpoint_bytes: Option<u64>,
    pub ops: Vec<Op>,
}

/// Identifies an entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Revision {
    pub version: u64,
    pub stamp: u64,
}

impl Revision {
    /// The revision of an entry that follows this one, if it is short enough for a notification. Any role can send those, so the
    /// stamp is a digest: a replica that has replayed a false entry cannot write.
    pub fn followed_by(self, entry: &[u8]) -> Option<Self> {
        if entry.len() > MAX_NOTIFIED_BYTES {
            return None;
        }
        let hash = digest(&SHA256, &[&self.stamp.to_le_bytes(), entry].concat());
        Some(Self { version: self.version + 1, stamp: u64::from_le_bytes(*hash.as_ref().first_chunk()?) })
    }
}

/// What a node had not seen of a queue.
pub struct Update {
    pub revision: Revision,
    pub head: u64,
    pub streaming_ms: u64,
    /// The database's time.
    pub clock_ms: u64,
    pub checkpoint: Option<Vec<u8>>,
    pub entries: Vec<Vec<u8>>,
    /// The chunks at the start of the backlog.
    pub headers: Vec<Header>,
}

/// Reads what came after `seen`, and the headers of about `wanted` messages. `lock` first opens a transaction that keeps
/// other nodes from writing.
pub async fn read(
    connection: &Connection,
    queue: u64,
    seen: Revision,
    cursor: u64,
    wanted: u64,
    lock: bool,
) -> Result<Update, EngineError> {
    let read =
        connection.call(sql::ReadJournal { queue, seen_version: seen.version, seen_stamp: seen.stamp, cursor, wanted }).one();
    let row =
        if lock { futures::future::try_join(connection.begin(&sql::lock_queue(queue)), read).await?.1 } else { read.await? };

    let mut headers = Vec::new();
    for (((end, time), directory), excluded) in row.ends.into_iter().zip(row.times).zip(row.directories).zip(row.exclusions) {
        headers.push(Header::new(end, time, &directory, excluded)?);
    }
    Ok(Update {
        revision: Revision { version: row.version, stamp: row.stamp },
        head: row.head,
        streaming_ms: row.streaming_ms,
        clock_ms: row.clock_ms,
        checkpoint: row.checkpoint,
        entries: row.entries,
        headers,
    })
}

/// A chunk that a step relied on without holding the queue's lock. The write checks that the log has it.
pub struct Assumption {
    pub end: u64,
    pub published_ms: RangeInclusive<u64>,
    /// As [`Header::unverified`].
    pub unverified: Vec<u8>,
    /// The bytes of all its messages, if the step loaded any of them.
    pub bytes: u64,
}

/// A row to be written. The plain columns serve trimming and the backlog view.
#[cfg_attr(test, derive(Default))]
pub struct NewRow {
    pub topic: u64,
    pub queue: u64,
    /// The entry that this one follows.
    pub seen: Revision,
    pub stamp: u64,
    pub cursor: u64,
    pub first_unacked: u64,
    pub first_needed: u64,
    pub settled: Tally,
    pub in_flight: u64,
    pub active_ms: u64,
    pub quiet: bool,
    pub entry: Vec<u8>,
    pub checkpoint: Option<Vec<u8>>,
    /// The step has changed the state in a way that no [`Op`] describes. The row has a checkpoint and replaces all earlier rows,
    /// which makes every node load it.
    pub restarts_journal: bool,
    pub assumptions: Vec<Assumption>,
}

impl NewRow {
    pub fn revision(&self) -> Revision {
        Revision { version: self.seen.version + 1, stamp: self.stamp }
    }

    /// The entry, if other nodes can replay it from a notification.
    pub fn notified_entry(&self) -> Option<Vec<u8>> {
        (self.checkpoint.is_none() && self.entry.len() <= MAX_NOTIFIED_BYTES).then(|| self.entry.clone())
    }

    pub fn columns(&self) -> sql::JournalRow<'_> {
        sql::JournalRow {
            queue: self.queue,
            seen_version: self.seen.version,
            seen_stamp: self.seen.stamp,
            stamp: self.stamp,
            cursor: self.cursor,
            first_unacked: self.first_unacked,
            first_needed: self.first_needed,
            settled_messages: self.settled.messages,
            settled_bytes: self.settled.bytes,
            in_flight: self.in_flight,
            active_ms: self.active_ms,
            quiet: self.quiet,
            entry: &self.entry,
        }
    }

    pub fn relies_on_hints(&self) -> bool {
        self.assumptions.iter().any(|assumption| !assumption.unverified.is_empty())
    }
}

/// Writes a row that relies on no hint, and commits. Fails with [`EngineError::Stale`] if another node wrote first, if one of
/// the row's assumptions is wrong, or if `clock_ms` is not the database's time.
pub async fn write(connection: &Connection, row: &NewRow, clock_ms: Option<i64>) -> Result<(), EngineError> {
    let check = |chunk: &Assumption| sql::ChunkCheck {
        end: chunk.end,
        earliest_ms: *chunk.published_ms.start(),
        latest_ms: *chunk.published_ms.end(),
    };
    let request = sql::WriteEntry {
        durability: connection.durability(),
        clock_ms,
        row: row.columns(),
        checkpoint: row.checkpoint.as_deref(),
        checks: row.assumptions.iter().map(check).collect(),
    };
    let write = connection.call(request).one();

    if row.restarts_journal {
        if !write.await? {
            return Err(EngineError::Stale);
        }
        connection.call(sql::DeleteEntries { queue: row.queue, last_version: row.seen.version }).run().await?;
        return connection.commit().await;
    }
    // `try_join` polls in order, so both statements go out in that order and share a round trip.
    let (written, ()) = futures::future::try_join(write, connection.commit()).await?;
    if written { Ok(()) } else { Err(EngineError::Stale) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_is_stored_as_a_lease_without_messages() {
        let stored = postcard::to_allocvec(&Delivery::Transfer { from: 7, to: 9 }).unwrap();

        assert_eq!(stored, [0, 0, 9, 7, 0]);
        assert!(matches!(postcard::from_bytes::<Delivery>(&stored), Ok(Delivery::Transfer { from: 7, to: 9 })));
    }
}
