//! Reading a topic's log: where its messages are, which of them a queue takes, and how many there are.

use std::ops::{Add, Range, Sub};

use serde::{Deserialize, Serialize};
use tokio_postgres::Row;

use super::{connection::unsigned, database::LazyConnection, journal::decode};
use crate::broker::{BrokerError, queue::SeqSet};

/// What a message's id and publish time are counted as. They are added at delivery. Stored totals include this.
pub const SEAL_BYTES: u32 = 32;
const POSITIONS_PER_QUERY: usize = 1000;

/// A number of messages and their bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    pub messages: i64,
    pub bytes: i64,
}

impl Tally {
    pub fn one(length: u32) -> Self {
        Self { messages: 1, bytes: length.into() }
    }
}

impl Add for Tally {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { messages: self.messages + other.messages, bytes: self.bytes + other.bytes }
    }
}

impl Sub for Tally {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { messages: self.messages - other.messages, bytes: self.bytes - other.bytes }
    }
}

/// The `directory` column of a chunk.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Directory {
    pub lengths: Vec<u32>,
    /// Ordering key hashes; empty if no message has a key.
    pub keys: Vec<u64>,
}

/// Identifies a stored message. A failover that loses commits reuses positions, but with later times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Address {
    pub position: u64,
    pub published_ms: u64,
}

/// Messages of one topic whose bodies have yet to be read, each with what the caller needs to know about it.
pub struct Selection<T> {
    pub topic: u64,
    pub messages: Vec<(Address, T)>,
    pub bytes: u64,
}

/// A chunk without its body, as one queue sees it.
#[derive(Clone)]
pub struct Header {
    pub positions: Range<u64>,
    pub published_ms: u64,
    directory: Directory,
    excluded: Vec<u8>,
    /// The stored directory and bitmap according to a hint; empty if the header was read from the log.
    pub unverified: Vec<u8>,
}

/// A message that passed a queue's filter.
pub struct Member {
    pub position: u64,
    pub length: u32,
    pub key: u64,
}

impl Header {
    pub fn new(end: i64, published_ms: i64, directory: &[u8], excluded: Option<Vec<u8>>) -> Result<Self, BrokerError> {
        let (end, directory): (u64, Directory) = (end.cast_unsigned(), decode(directory)?);
        let positions = end.saturating_sub(directory.lengths.len() as u64)..end;
        let (published_ms, excluded) = (published_ms.cast_unsigned(), excluded.unwrap_or_default());
        Ok(Self { positions, published_ms, directory, excluded, unverified: Vec::new() })
    }

    fn from_row(row: &Row) -> Result<Self, BrokerError> {
        Self::new(row.try_get("end_pos")?, row.try_get("published_ms")?, row.try_get("directory")?, row.try_get("excluded")?)
    }

    pub fn members(&self) -> impl Iterator<Item = Member> + '_ {
        let lengths = self.directory.lengths.iter().enumerate();
        lengths.filter(|(index, _)| !is_set(&self.excluded, *index)).map(|(index, length)| Member {
            position: self.positions.start + index as u64,
            length: length + SEAL_BYTES,
            key: self.directory.keys.get(index).copied().unwrap_or_default(),
        })
    }

    /// The members at or after a position.
    fn tally_from(&self, position: u64) -> Tally {
        self.members()
            .filter(|member| member.position >= position)
            .fold(Tally::default(), |sum, member| sum + Tally::one(member.length))
    }
}

pub fn is_set(bitmap: &[u8], index: usize) -> bool {
    bitmap.get(index / 8).is_some_and(|byte| (byte >> (index % 8)) & 1 == 1)
}

/// A topic's log as one queue sees it.
pub struct Log<'c> {
    pub connection: &'c LazyConnection<'c>,
    pub topic: i64,
    pub queue: i64,
    /// The position after the newest message known.
    pub head: u64,
}

impl Log<'_> {
    /// Consecutive chunks from a position on, with about `wanted` members.
    pub async fn scan(&mut self, from: u64, wanted: u64) -> Result<Vec<Header>, BrokerError> {
        let sql = "SELECT * FROM landline.scan($1, $2, $3, $4)";
        let rows = self
            .connection
            .get()
            .await?
            .query(sql, &[&self.topic, &self.queue, &from.cast_signed(), &wanted.cast_signed()])
            .await?;
        let headers = rows.iter().map(Header::from_row).collect::<Result<Vec<_>, _>>()?;
        self.head = headers.last().map_or(self.head, |last| last.positions.end.max(self.head));
        Ok(headers)
    }

    /// The first stored position published at or after a time, or the head.
    pub async fn locate(&mut self, time_ms: u64) -> Result<u64, BrokerError> {
        let time_ms = i64::try_from(time_ms).unwrap_or(i64::MAX);
        let row = self.connection.get().await?.row("SELECT landline.locate($1, 0, $2) AS pos", &[&self.topic, &time_ms]).await?;
        let position = unsigned(&row, "pos")?;
        self.head = self.head.max(position);
        Ok(position)
    }

    /// The queue's running total at the head.
    pub async fn total(&self) -> Result<Tally, BrokerError> {
        Ok(self.totals_before(&[self.head]).await?.pop().unwrap_or_default())
    }

    /// The queue's messages among a set of stored positions. The cost depends on the set's gaps, not on its size.
    pub async fn count(&self, set: &SeqSet) -> Result<Tally, BrokerError> {
        let runs = set.runs().take_while(|run| run.start < self.head);
        let bounds: Vec<u64> = runs.flat_map(|run| [run.start, run.end.min(self.head)]).collect();
        let mut sum = Tally::default();
        for bounds in bounds.chunks(POSITIONS_PER_QUERY) {
            for [start, end] in self.totals_before(bounds).await?.as_chunks::<2>().0 {
                sum = sum + *end - *start;
            }
        }
        Ok(sum)
    }

    /// The queue's running totals before some ascending positions.
    async fn totals_before(&self, positions: &[u64]) -> Result<Vec<Tally>, BrokerError> {
        let Some(last) = self.head.checked_sub(1) else { return Ok(vec![Tally::default(); positions.len()]) };
        let inside: Vec<i64> = positions.iter().map(|position| last.min(*position).cast_signed()).collect();
        let mut totals = Vec::with_capacity(positions.len());
        for row in self
            .connection
            .get()
            .await?
            .query("SELECT * FROM landline.totals($1, $2, $3)", &[&self.topic, &self.queue, &inside])
            .await?
        {
            let header = Header::from_row(&row)?;
            let end = Tally { messages: row.try_get("end_messages")?, bytes: row.try_get("end_bytes")? };
            let covered = header.positions.start..=header.positions.end;
            while let Some(position) = positions.get(totals.len()).filter(|position| covered.contains(position)) {
                totals.push(end - header.tally_from(*position));
            }
        }
        // Another node has consumed and trimmed these chunks since this one read the queue.
        if totals.len() < positions.len() { Err(BrokerError::Stale) } else { Ok(totals) }
    }
}
