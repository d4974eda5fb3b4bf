//! The requests that free space.
//!
//! A topic's log is a series of *chunks*, each a row with one batch of messages. *Trimming* deletes the chunks at the start of
//! the log that nothing needs. *Compaction* removes unneeded messages after that, and leaves *gaps* in their place. A compaction
//! pass needs the topic's *ticket*, a row that excludes other passes. A *verdict* records which messages of a chunk a queue
//! excludes.

use super::{arguments::*, columns::*};

requests! {
    /// Returns the topics that have something to trim.
    Trimmable { at_ms: u64, min_bytes: i64 } -> Vec<i64>, Plain,
    "SELECT landline.trimmable($at_ms, $min_bytes)";

    /// Trims about `max_bytes` at most. Returns whether more is left, or `None` if a lock was busy.
    TrimTopics { topics: Vec<i64>, at_ms: u64, max_bytes: i64 } -> Option<bool>, Plain,
    "SELECT landline.trim_topics($topics, $at_ms, $max_bytes)";

    /// Deletes expired keys for duplicate detection. Returns whether more are left.
    ExpireKeys { at_ms: u64, max_keys: i64 } -> bool, Plain,
    "SELECT landline.expire_keys($at_ms, $max_keys) FROM landline.limit_lock_waits('250ms')";

    /// Updates the ID below which the outbox table has no rows.
    MaintainOutboxFloor {} -> (), Plain,
    "SELECT landline.maintain_outbox_floor()";

    /// Returns the topics that are due for a compaction pass.
    Compactable { min_bytes: i64, before_ms: u64, interval_ms: i64 } -> DueTopic, Plain,
    "SELECT * FROM landline.compactable($min_bytes, $before_ms, $interval_ms)";

    /// Deletes the ticket of a pass that has stopped renewing it.
    ExpireTicket { topic: i64, timeout_ms: u64 } -> (), Tables,
    "DELETE FROM landline.compaction_tickets WHERE topic = $topic AND renewed_ms < landline.now_ms() - $timeout_ms";

    /// Ends any running pass, because a seek can need the messages that it would remove.
    VoidTicket { topic: i64 } -> (), Plain,
    "DELETE FROM landline.compaction_tickets WHERE topic = $topic";

    /// Takes the ticket, and returns the positions that the pass may compact. Returns no row if the ticket was not granted.
    BeginCompaction { topic: i64, ticket: i64, at_ms: u64 } -> PassBounds, Plain,
    "SELECT * FROM landline.begin_compaction($topic, $ticket, $at_ms)";

    /// Deletes the ticket. If the pass is complete, `began_at` is the topic's `progress` with which it began.
    EndCompaction { topic: i64, ticket: i64, began_at: Option<i64> } -> (), Plain,
    "SELECT landline.end_compaction($topic, $ticket, $began_at)";

    /// `filtered` tells whether the queue excludes any message before the position `high`.
    ListAttachedQueues { topic: i64, high: u64 } -> AttachedQueue, Tables,
    "SELECT id, name, EXISTS (SELECT FROM landline.last_exclusion(id, $high)) AS filtered
     FROM landline.queues WHERE topic = $topic AND attached";

    /// Returns consecutive chunks and gaps up to `high`, as many as one transaction may rewrite.
    ListChunks { topic: i64, position: u64, high: u64 } -> ListedChunk, Plain,
    "SELECT * FROM landline.survey($topic, $position, $high)";

    /// Returns the queues' verdicts on the chunks between two positions.
    ListVerdicts { queues: Vec<i64>, start: u64, end: u64 } -> ListedVerdict, Tables,
    "SELECT *, log_bytes IS NOT NULL AS is_sparse FROM landline.verdicts
     WHERE queue = ANY ($queues) AND end_pos > $start AND end_pos <= $end";

    /// Replaces the chunks in `ranges` with `pieces`.
    /// Returns false if the pass must end, and `None` if only this batch must be retried.
    Compact<'a> {
        topic: i64,
        ticket: i64,
        ranges: Vec<ReplacedRange>,
        gain: i64,
        pieces: Vec<NewPiece<'a>>,
        verdicts: Vec<PieceVerdict<'a>>,
    } -> Option<bool>, Plain,
    "SELECT landline.compact($topic, $ticket, $ranges.start, $ranges.end, $gain,
         $pieces.end, $pieces.end_bytes, $pieces.end_size, $pieces.first_id, $pieces.published_ms, $pieces.count, $pieces.freed,
         $pieces.source, $pieces.offset, $pieces.length, $pieces.directory,
         $verdicts.queue, $verdicts.end, $verdicts.messages, $verdicts.bytes, $verdicts.bitmap)";
}

lists! {
    ReplacedRange { start: u64, end: u64 }

    /// A smaller chunk or a gap that compaction writes.
    NewPiece<'a> {
        end: u64,
        end_bytes: i64,
        end_size: i64,
        /// -1 for a gap.
        first_id: i64,
        published_ms: i64,
        count: u64,
        freed: i64,
        /// The body is a slice of the chunk that ended here.
        source: u64,
        offset: i64,
        length: i64,
        directory: &'a [u8],
    }

    PieceVerdict<'a> { queue: u64, end: u64, messages: i64, bytes: i64, bitmap: &'a [u8] }
}

responses! {
    DueTopic { id: i64, progress: i64 }

    PassBounds { low: u64, high: u64 }

    AttachedQueue { id: u64, name: String, filtered: bool }

    ListedChunk { end_pos: u64, end_bytes: i64, end_size: i64, size: i64, first_id: i64, published_ms: i64, directory: Vec<u8> }

    ListedVerdict { queue: u64, end_pos: u64, end_messages: i64, end_bytes: i64, bitmap: Vec<u8>, is_sparse: bool }
}
