//! Reads the stored state without changing it, for `backup` and `inspect`.
//!
//! The statements name tables and call none of the schema's functions. They therefore need only `SELECT`, and work on the schema
//! of every release.

use crate::broker::{
    EngineError, QueueRef,
    bulk::BATCH_BYTES,
    postgres::{
        database::{
            Purpose, closed,
            connection::{Connection, unsigned},
        },
        log::{Directory, cache::Chunk},
        node::Node,
        queue::{
            calls::{Call, Reply},
            replica::Replica,
            step::Step,
        },
    },
};

/// Starts a transaction that sees one snapshot, and reads by index whatever the table statistics say.
pub const SNAPSHOT: &str = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY; SET LOCAL enable_seqscan = off; \
                            SET LOCAL enable_bitmapscan = off; SET LOCAL jit = off";

pub async fn now_ms(connection: &Connection) -> Result<u64, EngineError> {
    let sql = "SELECT floor(date_part('epoch', clock_timestamp()) * 1000)::bigint AS clock_ms";
    unsigned(&connection.row(sql, &[]).await?, "clock_ms")
}

/// The position after a topic's last message.
pub async fn head(connection: &Connection, topic: i64) -> Result<u64, EngineError> {
    let sql = "SELECT end_pos FROM landline.chunks WHERE topic = $1 ORDER BY end_pos DESC LIMIT 1";
    connection.query_tables(sql, &[&topic]).await?.first().map_or(Ok(0), |row| unsigned(row, "end_pos"))
}

/// The first position that topic retention covers, or `head` if there is none.
pub async fn first_retained(connection: &Connection, topic: i64, head: u64, now_ms: u64) -> Result<u64, EngineError> {
    let sql = "SELECT greatest(t.retained_from, f.pos) AS low, t.retention_ms FROM landline.topics t, landline.floors f
               WHERE t.id = $1 AND f.topic = $1 AND t.retention_ms IS NOT NULL";
    let Some(row) = connection.query_tables(sql, &[&topic]).await?.pop() else { return Ok(head) };
    let since_ms = (now_ms + 1).saturating_sub(unsigned(&row, "retention_ms")?);
    let mut range = unsigned(&row, "low")?..head;
    while !range.is_empty() {
        let middle = range.start.midpoint(range.end);
        let sql = "SELECT end_pos, published_ms FROM landline.chunks WHERE topic = $1 AND end_pos > $2 ORDER BY end_pos LIMIT 1";
        match connection.query_tables(sql, &[&topic, &middle.cast_signed()]).await?.pop() {
            Some(chunk) if unsigned(&chunk, "published_ms")? < since_ms => range.start = unsigned(&chunk, "end_pos")?,
            _ => range.end = middle,
        }
    }
    Ok(range.start.min(head))
}

/// A queue's last checkpoint with the later entries applied; `None` if the queue does not exist.
pub async fn replica(connection: &Connection, queue: u64) -> Result<Option<Replica>, EngineError> {
    let sql = "SELECT CASE WHEN j.version = newest.checkpoint_version THEN j.checkpoint ELSE j.entry END
               FROM (SELECT checkpoint_version FROM landline.journal WHERE queue = $1 ORDER BY version DESC LIMIT 1) newest
               JOIN landline.journal j ON j.queue = $1 AND j.version >= newest.checkpoint_version
               WHERE EXISTS (SELECT FROM landline.queues WHERE id = $1) ORDER BY j.version";
    let rows = connection.query_tables(sql, &[&queue.cast_signed()]).await?;
    let Some((checkpoint, entries)) = rows.split_first() else { return Ok(None) };
    let mut replica = Replica::restore(checkpoint.try_get(0)?)?;
    for entry in entries {
        replica.replay(entry.try_get(0)?)?;
    }
    Ok(Some(replica))
}

/// The chunks at the first of some ascending positions, up to the size of a batch. A trimmed position yields the next chunk.
pub async fn chunks(connection: &Connection, topic: i64, positions: Vec<i64>) -> Result<Vec<Chunk>, EngineError> {
    // `width_bucket` counts the positions that the chunks found so far have passed.
    let sql = "WITH RECURSIVE found (end_pos, bytes) AS (
                   SELECT 0::bigint, 0::bigint
                   UNION ALL
                   SELECT c.end_pos, f.bytes + c.bytes FROM found f, LATERAL (
                       SELECT end_pos, octet_length(body) AS bytes FROM landline.chunks
                       WHERE topic = $1 AND end_pos > ($2)[width_bucket(f.end_pos - 1, $2) + 1] ORDER BY end_pos LIMIT 1
                   ) c WHERE f.bytes < $3
               )
               SELECT end_pos, published_ms, first_id, directory, body FROM landline.chunks
               WHERE topic = $1 AND end_pos = ANY (ARRAY(SELECT end_pos FROM found WHERE end_pos > 0)) ORDER BY end_pos";
    let mut chunks = Vec::new();
    for row in connection.query_tables(sql, &[&topic, &positions, &(BATCH_BYTES as i64)]).await? {
        let (directory, _) = Directory::decode(row.try_get("directory")?)?;
        let [end, published_ms, first_id] = ["end_pos", "published_ms", "first_id"].map(|column| unsigned(&row, column));
        chunks.push(Chunk::new(end?, published_ms?, first_id?, &directory.lengths, row.try_get("body")?));
    }
    Ok(chunks)
}

/// Decides a call on a private copy of the queue's state, and discards what a worker would write to the journal. Unlike the
/// other reads, this one uses the schema's functions.
pub async fn call<T>(node: &Node, queue: &QueueRef, call: impl FnOnce(Reply<T>) -> Call) -> Result<T, EngineError> {
    let connection = node.database.lazy(Purpose::Delivery);
    let mut replica = replica(connection.get().await?, queue.incarnation).await?.ok_or(EngineError::Gone)?;
    let head = head(connection.get().await?, replica.state.config.topic.incarnation.cast_signed()).await?;
    let (reply, response) = Reply::new();
    let mut calls = [call(reply)];
    let mut step = Step::new(&mut replica, &connection, head, Vec::new(), node.clock.now_ms(), node.spill_limits());
    let decided = step.decide(&mut calls, 0, 0, 0).await;
    let [call] = calls;
    call.finish(decided);
    response.await.map_err(|_| closed())?
}
