//! Export and import. The reads call none of the schema's functions, so that they work on the schema of every release.

use super::log::StoredChunk;
use super::{arguments::*, columns::*};

/// Begins a transaction that replaces a queue's journal.
pub fn delete_journal(queue: u64) -> String {
    format!("DELETE FROM landline.journal WHERE queue = '{}'", queue.cast_signed())
}

requests! {
    ReadClock {} -> u64, Plain,
    "SELECT floor(date_part('epoch', clock_timestamp()) * 1000)::bigint AS clock_ms";

    ReadHead { topic: i64 } -> u64, Tables,
    "SELECT end_pos FROM landline.chunks WHERE topic = $topic ORDER BY end_pos DESC LIMIT 1";

    ReadRetention { topic: i64 } -> Retention, Tables,
    "SELECT greatest(t.retained_from, f.pos) AS low, t.retention_ms FROM landline.topics t, landline.floors f
     WHERE t.id = $topic AND f.topic = $topic AND t.retention_ms IS NOT NULL";

    ReadChunkTime { topic: i64, position: u64 } -> ChunkTime, Tables,
    "SELECT end_pos, published_ms FROM landline.chunks WHERE topic = $topic AND end_pos > $position ORDER BY end_pos LIMIT 1";

    /// Returns the last checkpoint, followed by the later entries.
    ExportJournal { queue: u64 } -> Vec<u8>, Tables,
    "SELECT CASE WHEN j.version = newest.checkpoint_version THEN j.checkpoint ELSE j.entry END
     FROM (SELECT checkpoint_version FROM landline.journal WHERE queue = $queue ORDER BY version DESC LIMIT 1) newest
     JOIN landline.journal j ON j.queue = $queue AND j.version >= newest.checkpoint_version
     WHERE EXISTS (SELECT FROM landline.queues WHERE id = $queue) ORDER BY j.version";

    /// `width_bucket` counts the positions that the chunks found so far have passed.
    ExportChunks { topic: i64, positions: Vec<i64>, max_bytes: u64 } -> StoredChunk, Tables,
    "WITH RECURSIVE found (end_pos, bytes) AS (
         SELECT 0::bigint, 0::bigint
         UNION ALL
         SELECT c.end_pos, f.bytes + c.bytes FROM found f, LATERAL (
             SELECT end_pos, octet_length(body) AS bytes FROM landline.chunks
             WHERE topic = $topic AND end_pos > ($positions)[width_bucket(f.end_pos - 1, $positions) + 1] ORDER BY end_pos LIMIT 1
         ) c WHERE f.bytes < $max_bytes
     )
     SELECT end_pos, published_ms, first_id, directory, body FROM landline.chunks
     WHERE topic = $topic AND end_pos = ANY (ARRAY(SELECT end_pos FROM found WHERE end_pos > 0)) ORDER BY end_pos";

    HasVerdicts {} -> bool, Plain,
    "SELECT to_regclass('landline.verdicts') IS NOT NULL";

    ExportVerdicts { queues: Vec<i64>, ends: Vec<u64> } -> ExportedVerdict, Tables,
    "SELECT queue, end_pos, bitmap FROM landline.verdicts WHERE queue = ANY ($queues) AND end_pos = ANY ($ends)";

    /// The same on a schema without that table.
    ExportExclusions { verdicts: ExportVerdicts } -> ExportedVerdict, Tables,
    "SELECT queue, end_pos, bitmap FROM landline.exclusions WHERE queue = ANY ($queues) AND end_pos = ANY ($ends)";

    AnyOutboxRow {} -> (), Tables,
    "SELECT FROM landline.outbox LIMIT 1";

    /// Returns the head of the log before the insert.
    ImportChunks<'a> { durability: Option<i32>, topic: u64, chunks: Vec<ImportedChunk<'a>>, verdicts: Vec<ImportedVerdict<'a>> }
    -> u64, Plain,
    "WITH chunks AS (INSERT INTO landline.chunks SELECT $topic, * FROM unnest(
              $chunks.end, $chunks.end_bytes, $chunks.end_size, $chunks.first_id, $chunks.published_ms, $chunks.messages,
              $chunks.directory, $chunks.body)),
          verdicts AS (INSERT INTO landline.verdicts SELECT * FROM unnest(
              $verdicts.queue, $verdicts.end, $verdicts.messages, $verdicts.bytes, $verdicts.bitmap, $verdicts.log_bytes)),
          sparse AS (INSERT INTO landline.sparse_topics
              SELECT $topic, 0 WHERE cardinality($verdicts.queue) > 0 ON CONFLICT DO NOTHING)
     SELECT pos FROM landline.begin_write($durability), landline.head($topic)";

    FinishImport { durability: Option<i32>, topic: u64, retained_from: u64, next_id: u64 } -> (), Plain,
    "WITH topic AS (UPDATE landline.topics SET retained_from = $retained_from WHERE id = $topic)
     SELECT setval('landline.message_ids', greatest(last_value, $next_id))
     FROM landline.begin_write($durability), landline.message_ids";
}

lists! {
    ImportedChunk<'a> {
        end: u64,
        end_bytes: u64,
        end_size: u64,
        first_id: u64,
        published_ms: u64,
        messages: u64,
        directory: &'a [u8],
        body: &'a [u8],
    }

    ImportedVerdict<'a> { queue: u64, end: u64, messages: i64, bytes: i64, bitmap: &'a [u8], log_bytes: u64 }
}

responses! {
    Retention { low: u64, retention_ms: u64 }

    ChunkTime { end_pos: u64, published_ms: u64 }

    ExportedVerdict { queue: u64, end_pos: u64, bitmap: Vec<u8> }
}
