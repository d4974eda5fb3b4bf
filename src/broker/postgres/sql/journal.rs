//! Reading and writing the journals of queues.

use super::{arguments::*, columns::*};
use crate::broker::postgres::database::READ_TIMEOUT;

pub(super) const WRITE_ENTRIES: &str = "landline.write_entries($durability, $clock_ms,
    $rows.queue, $rows.seen_version, $rows.seen_stamp, $rows.stamp, $rows.cursor, $rows.first_unacked, $rows.first_needed,
    $rows.settled_messages, $rows.settled_bytes, $rows.in_flight, $rows.active_ms, $rows.quiet, $rows.entry,
    $checks.row, $checks.topic, $checks.end, $checks.earliest_ms, $checks.latest_ms, $checks.contents, $checks.wants_body)";

/// Begins a transaction during which no message is deleted.
pub const LOCK_TRIMMING: &str = "SELECT pg_advisory_xact_lock_shared(landline.lock_key('trim', 0))";

/// Begins a transaction during which no other node writes to a queue.
pub fn lock_queue(queue: u64) -> String {
    format!("SELECT pg_advisory_xact_lock(landline.lock_key('queue', '{}'))", queue.cast_signed())
}

requests! {
    /// Returns no row if the queue does not exist.
    ReadJournal { queue: u64, seen_version: u64, seen_stamp: u64, cursor: u64, wanted: u64 } -> JournalUpdate, Prepared,
    format!("SELECT *, landline.now_ms() AS clock_ms
             FROM {READ_TIMEOUT}, landline.read_journal($queue, $seen_version, $seen_stamp, $cursor, $wanted)");

    /// Returns false if another node wrote first, if a check fails, or if `clock_ms` is not the database's time.
    WriteEntry<'a> {
        durability: Option<i32>,
        clock_ms: Option<i64>,
        row: JournalRow<'a>,
        checkpoint: Option<&'a [u8]>,
        checks: Vec<ChunkCheck>,
    } -> bool, Prepared,
    "SELECT CASE WHEN landline.may_write($row.queue, $clock_ms, $checks.end, $checks.earliest_ms, $checks.latest_ms)
     THEN landline.write_queue($durability,
         $row.queue, $row.seen_version, $row.seen_stamp, $row.stamp, $row.cursor, $row.first_unacked, $row.first_needed,
         $row.settled_messages, $row.settled_bytes, $row.in_flight, $row.active_ms, $row.quiet, $row.entry, $checkpoint)
     ELSE false END";

    /// Writes one entry to each of some queues under the same conditions, and skips those that are locked.
    WriteEntries<'a> { durability: Option<i32>, clock_ms: Option<i64>, rows: Vec<JournalRow<'a>>, checks: Vec<BatchCheck<'a>> }
    -> EntriesWritten, Batch,
    format!("SELECT * FROM {WRITE_ENTRIES}");

    DeleteEntries { queue: u64, last_version: u64 } -> (), Tables,
    "DELETE FROM landline.journal WHERE queue = $queue AND version <= $last_version";

    QuietQueues { ids: Vec<u64>, now_ms: u64 } -> QuietQueue, Plain,
    "SELECT * FROM landline.quiet_queues($ids, $now_ms)";

    /// Returns those that no longer exist.
    DeletedQueues { ids: Vec<i64> } -> Vec<i64>, Tables,
    "SELECT ARRAY(SELECT given FROM unnest($ids::bigint[]) given WHERE NOT EXISTS (SELECT FROM landline.queues WHERE id = given))";

    ReportStreams { queues: Vec<i64>, now_ms: u64 } -> (), Tables,
    "UPDATE landline.queues SET streaming_ms = $now_ms
     WHERE id IN (SELECT id FROM landline.queues WHERE id = ANY ($queues) FOR UPDATE SKIP LOCKED)";
}

lists! {
    JournalRow<'a> {
        queue: u64,
        seen_version: u64,
        seen_stamp: u64,
        stamp: u64,
        cursor: u64,
        first_unacked: u64,
        first_needed: u64,
        settled_messages: i64,
        settled_bytes: i64,
        in_flight: u64,
        active_ms: u64,
        quiet: bool,
        entry: &'a [u8],
    }

    /// A chunk that the log must have.
    ChunkCheck { end: u64, earliest_ms: u64, latest_ms: u64 }

    /// The same for one of several rows, which count from 1. `contents` is compared unless it is empty.
    BatchCheck<'a> { row: u64, topic: u64, end: u64, earliest_ms: u64, latest_ms: u64, contents: &'a [u8], wants_body: bool }
}

responses! {
    JournalUpdate {
        version: u64,
        stamp: u64,
        head: u64,
        streaming_ms: u64,
        clock_ms: u64,
        checkpoint: Option<Vec<u8>>,
        entries: Vec<Vec<u8>>,
        /// This and the remaining arrays describe the chunks at the start of the backlog.
        ends: Vec<i64>,
        times: Vec<i64>,
        directories: Vec<Vec<u8>>,
        exclusions: Vec<Option<Vec<u8>>>,
    }

    #[derive(Default)]
    EntriesWritten {
        /// The queues.
        written: Vec<u64>,
        /// The checks, counted from 1, whose chunks are in the remaining arrays.
        fetched: Vec<u64>,
        fetched_ids: Vec<u64>,
        fetched_directories: Vec<Vec<u8>>,
        fetched_bodies: Vec<Vec<u8>>,
    }

    QuietQueue { id: u64, messages: u64, bytes: u64, oldest_ms: Option<u64>, active_ms: u64 }
}
