//! Appending to logs, and the outbox.

use super::journal::{EntriesWritten, WRITE_ENTRIES, WriteEntries};
use super::{arguments::*, columns::*};
use crate::broker::postgres::database::{READ_TIMEOUT, connection::PAYLOAD_SETTING};

const APPEND_ARGUMENTS: &str = "$durability, $topic, $route_version, $manual_ms,
    $chunks.messages, $chunks.bytes, $chunks.disk_bytes, $chunks.directory, $chunks.body,
    $exclusions.queue, $exclusions.end, $exclusions.bytes, $exclusions.bitmap";

fn append_chunks() -> String {
    format!(
        "SELECT *, CASE WHEN $template IS NOT NULL AND appended = $chunks.topic
                   THEN set_config('{PAYLOAD_SETTING}', format($template, VARIADIC ends || times), false) <> '' END AS has_payload
         FROM landline.append_chunks($durability, $manual_ms, $chunks.topic, $chunks.route_version,
             $chunks.messages, $chunks.bytes, $chunks.disk_bytes, $chunks.directory, $chunks.body,
             $exclusions.topic, $exclusions.queue, $exclusions.bytes, $exclusions.bitmap, $chunks.is_sparse)"
    )
}

requests! {
    /// Appends chunks to one topic.
    Append<'a> {
        durability: Option<i32>,
        topic: u64,
        route_version: u64,
        manual_ms: Option<i64>,
        chunks: Vec<AppendedChunk<'a>>,
        exclusions: Vec<AppendedExclusion<'a>>,
        /// The sparse queues. An empty list stands for the one that an earlier call passed with this route.
        filtered: Option<Vec<i64>>,
    } -> Appended, Prepared,
    format!("SELECT * FROM landline.append({APPEND_ARGUMENTS}, $filtered)");

    /// The same, unless the topic already has some of the keys.
    AppendOnce<'a> { append: Append<'a>, keys: Vec<PublishKey>, window_ms: u64, max_keys: u64 } -> (Appended, Duplicates), Plain,
    format!("SELECT * FROM landline.append_once({APPEND_ARGUMENTS},
                 $keys.index, $keys.high, $keys.low, $window_ms, $max_keys, $filtered)");

    /// Appends one chunk to each of some topics, and skips those that are locked.
    AppendChunks<'a> {
        durability: Option<i32>,
        manual_ms: Option<i64>,
        chunks: Vec<BatchChunk<'a>>,
        exclusions: Vec<BatchExclusion<'a>>,
        /// If all chunks are appended, the server completes this and leaves it for `Connection::notify_pending`.
        template: Option<&'a str>,
    } -> ChunksAppended, Batch,
    append_chunks();

    WriteBatch<'a> { chunks: AppendChunks<'a>, entries: WriteEntries<'a> } -> (ChunksAppended, EntriesWritten), Batch,
    format!("{}, {WRITE_ENTRIES}", append_chunks());

    ReadOutbox<'a> { max_rows: i64, max_bytes: i64, only: Option<&'a str>, skipped: &'a [String] } -> OutboxRow, Prepared,
    format!("SELECT * FROM {READ_TIMEOUT}, landline.outbox_rows($max_rows, $max_bytes, $only, $skipped)");

    /// Returns false if another node has taken some of the rows, and `None` if a table is locked.
    TakeOutboxRows { durability: Option<i32>, ids: Vec<i64>, stamps: Vec<i64>, rejected: Vec<i64>, reasons: Vec<Vec<u8>> }
    -> Option<bool>, Plain,
    "SELECT landline.take_outbox_rows($durability, $ids, $stamps, $rejected, $reasons)";
}

lists! {
    AppendedChunk<'a> { messages: u64, bytes: u64, disk_bytes: u64, directory: &'a [u8], body: &'a [u8] }

    /// `end` is that of the chunk, counted from the first new message.
    AppendedExclusion<'a> { queue: u64, end: u64, bytes: i64, bitmap: &'a [u8] }

    /// A message's index, and the halves of its key's hash.
    PublishKey { index: u64, high: u64, low: u64 }

    BatchChunk<'a> {
        topic: u64,
        route_version: u64,
        messages: u64,
        bytes: u64,
        disk_bytes: u64,
        directory: &'a [u8],
        body: &'a [u8],
        is_sparse: bool,
    }

    BatchExclusion<'a> { topic: u64, queue: u64, bytes: i64, bitmap: &'a [u8] }
}

responses! {
    /// The indexes of the duplicates, the IDs of their first copies, and the keys that the limit has displaced.
    #[derive(Default)]
    Duplicates { duplicates: Vec<u64>, original_ids: Vec<u64>, forgotten: u64 }

    /// The arrays have an element for each topic in `appended`.
    #[derive(Default)]
    ChunksAppended { appended: Vec<u64>, ends: Vec<u64>, first_ids: Vec<u64>, times: Vec<u64>, has_payload: Option<bool> }

    OutboxMessage { data: Vec<u8>, attributes: String, ordering_key: String }
}

/// What the database assigned to the messages of an append.
#[derive(Clone, Copy)]
pub struct Placement {
    pub first_position: u64,
    pub first_id: u64,
    pub published_ms: u64,
}

/// An outdated route is [`EngineError::Stale`], and a deleted topic is [`EngineError::Gone`].
pub enum Appended {
    Stored(Placement),
    /// Nothing was stored.
    HasDuplicates {
        at_ms: u64,
    },
}

impl Response for Appended {
    fn decode(row: &Row) -> Result<Self, EngineError> {
        match row.try_get("outcome")? {
            "ok" => Ok(Self::Stored(Placement {
                first_position: Column::read(row, "first_pos")?,
                first_id: Column::read(row, "first_id")?,
                published_ms: Column::read(row, "at_ms")?,
            })),
            "duplicates" => Ok(Self::HasDuplicates { at_ms: Column::read(row, "at_ms")? }),
            "stale" => Err(EngineError::Stale),
            _ => Err(EngineError::Gone),
        }
    }
}

pub enum OutboxRow {
    /// There is no message if its text has no UTF-8 form.
    Found {
        id: u64,
        stamp: u64,
        topic: String,
        message: Option<OutboxMessage>,
    },
    Locked,
}

impl Response for OutboxRow {
    fn decode(row: &Row) -> Result<Self, EngineError> {
        let Some(id) = Option::<u64>::read(row, "id")? else { return Ok(Self::Locked) };
        let message = bool::read(row, "readable")?.then(|| OutboxMessage::decode(row)).transpose()?;
        Ok(Self::Found { id, stamp: Column::read(row, "stamp")?, topic: Column::read(row, "topic")?, message })
    }
}
