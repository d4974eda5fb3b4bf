//! Reads the stored state without changing it, for `backup`, `inspect` and the preparation of a snapshot.
//!
//! The statements name tables and call none of the schema's functions. They therefore need only `SELECT`, and work on the schema
//! of every release.

use bytes::Bytes;

use crate::{
    broker::{
        EngineError, QueueRef,
        engine::{Wanted, bulk::BATCH_BYTES},
        postgres::{
            database::{Purpose, closed, connection::Connection},
            encoding::decode,
            log::{
                cache::Chunk,
                verdicts::{Rejected, read_rejected},
            },
            node::Node,
            queue::{
                calls::{Call, Reply},
                replica::Replica,
                step::Step,
            },
            sql,
        },
        queue::SeqSet,
    },
    model::EncodedMessage,
};

const POSITIONS_PER_QUERY: usize = 1000;

/// Starts a transaction that sees one snapshot, and reads by index whatever the table statistics say.
pub const SNAPSHOT: &str = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY; SET LOCAL enable_seqscan = off; \
                            SET LOCAL enable_bitmapscan = off; SET LOCAL jit = off";

pub async fn now_ms(connection: &Connection) -> Result<u64, EngineError> {
    connection.call(sql::ReadClock {}).one().await
}

/// The position after a topic's last message.
pub async fn head(connection: &Connection, topic: i64) -> Result<u64, EngineError> {
    Ok(connection.call(sql::ReadHead { topic }).optional().await?.unwrap_or(0))
}

/// The first position that topic retention covers, or `head` if there is none.
pub async fn first_retained(connection: &Connection, topic: i64, head: u64, now_ms: u64) -> Result<u64, EngineError> {
    let Some(row) = connection.call(sql::ReadRetention { topic }).optional().await? else { return Ok(head) };
    let since_ms = (now_ms + 1).saturating_sub(row.retention_ms);
    let mut range = row.low..head;
    while !range.is_empty() {
        let middle = range.start.midpoint(range.end);
        match connection.call(sql::ReadChunkTime { topic, position: middle }).optional().await? {
            Some(chunk) if chunk.published_ms < since_ms => range.start = chunk.end_pos,
            _ => range.end = middle,
        }
    }
    Ok(range.start.min(head))
}

/// A queue's last checkpoint with the later entries applied; `None` if the queue does not exist.
pub async fn replica(connection: &Connection, queue: u64) -> Result<Option<Replica>, EngineError> {
    let rows = connection.call(sql::ExportJournal { queue }).all().await?;
    let Some((checkpoint, entries)) = rows.split_first() else { return Ok(None) };
    let mut replica = Replica::restore(checkpoint)?;
    for entry in entries {
        replica.replay(entry)?;
    }
    Ok(Some(replica))
}

/// The chunks at the first of some ascending positions, up to the size of a batch. A trimmed position yields the next chunk.
pub async fn chunks(connection: &Connection, topic: i64, positions: Vec<i64>) -> Result<Vec<Chunk>, EngineError> {
    let chunks = connection.call(sql::ExportChunks { topic, positions, max_bytes: BATCH_BYTES as u64 }).all().await?;
    chunks.into_iter().map(Chunk::decode).collect()
}

/// What a queue's filter rejected in its backlog. That can take seconds, so a snapshot reads it before it locks the catalog.
pub async fn rejected_backlog(node: &Node, queue: u64) -> Result<Option<Rejected>, EngineError> {
    let connection = node.database.get_for(Purpose::Delivery).await?;
    connection.begin(SNAPSHOT).await?;

    let mut rejected = None;
    if let Some(Replica { state, .. }) = replica(&connection, queue).await? {
        let topic = state.config.topic.incarnation.cast_signed();
        let head = head(&connection, topic).await?;
        rejected = Some(Rejected::read(&connection, topic, queue.cast_signed(), state.backlog.cursor().min(head)..head).await?);
    }

    connection.commit().await?;
    Ok(rejected)
}

/// The wanted messages of a snapshot for which the queue has a rejection, until they exceed `max_bytes`. No seek can undo a
/// rejection, because the queue's running totals leave the message out.
pub async fn rejected_but_wanted(
    node: &Node,
    queue: u64,
    snapshot: u64,
    is_wanted: &Wanted<'_>,
    max_bytes: usize,
) -> Result<Vec<EncodedMessage>, EngineError> {
    let connection = node.database.get_for(Purpose::Delivery).await?;
    connection.begin(SNAPSHOT).await?;
    let rejected = rejected_in_snapshot(&connection, queue, snapshot).await?;
    connection.commit().await?;

    let Some((topic, rejected)) = rejected else { return Ok(Vec::new()) };
    let mut found: Vec<EncodedMessage> = Vec::new();
    let mut bytes = 0;
    let mut from = 0;
    while rejected.next(from).is_some() && bytes <= max_bytes {
        let positions = rejected.iter_from(from).take(POSITIONS_PER_QUERY).map(u64::cast_signed).collect();
        let chunks = chunks(&connection, topic, positions).await?;
        let Some(last) = chunks.last() else { break };
        from = last.positions.end;

        for chunk in &chunks {
            let wires = chunk.positions.clone().filter(|at| rejected.contains(*at)).filter_map(|at| chunk.message(at));
            let messages = wires.filter_map(|wire| EncodedMessage::scan_stored(Bytes::copy_from_slice(wire)).ok());

            for message in messages.filter(|message| is_wanted(message, chunk.published_ms)) {
                bytes += message.wire().len();
                found.push(message);
            }
        }
    }
    Ok(found)
}

/// The topic, and the snapshot's positions that the queue rejected; `None` if the queue or the snapshot does not exist.
async fn rejected_in_snapshot(connection: &Connection, queue: u64, id: u64) -> Result<Option<(i64, SeqSet)>, EngineError> {
    let Some(Replica { state, .. }) = replica(connection, queue).await? else { return Ok(None) };
    let Some(unacked) = connection.call(sql::ExportSnapshot { id }).optional().await? else { return Ok(None) };
    let held: SeqSet = decode(&unacked)?;

    let topic = state.config.topic.incarnation.cast_signed();
    let head = head(connection, topic).await?;
    let start = held.next(state.filtered_from).unwrap_or(head);
    let mut rejected = read_rejected(connection, topic, queue.cast_signed(), start..head).await?;

    let mut not_held = rejected.clone();
    not_held.remove_all(&held);
    rejected.remove_all(&not_held);
    Ok(Some((topic, rejected)))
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
