//! The statement that writes a batch, and the result of each item.

use std::collections::{BTreeMap, HashSet};

use tokio::sync::OwnedSemaphorePermit;

use crate::{
    broker::{
        EngineError,
        postgres::{
            database::connection::Connection,
            log::{Address, cache::Chunk, hints::Hint},
            node::{
                Node,
                notifications::Subject,
                write_queue::{NewChunk, Writes},
            },
            queue::journal::{Assumption, NewRow},
            sql::{self, Placement},
        },
    },
    model::meter::add,
};

/// The bodies that one batch may return. They must fit into the socket's buffers, because the database sends them while it holds
/// the batch's locks, and this node may freeze.
const MAX_FETCHED_BYTES: u64 = 32 << 10;

/// An assumption, with its row and that row's number in the batch.
type Check<'b> = (u64, &'b NewRow, &'b Assumption);

fn chunk_request<'b>(node: &Node, batch: &'b Writes, template: Option<&'b str>) -> sql::AppendChunks<'b> {
    let mut chunks = Vec::new();
    let mut exclusions = Vec::new();
    for (chunk, _) in &batch.chunks {
        chunks.push(sql::BatchChunk {
            topic: chunk.topic,
            route_version: chunk.route_version,
            messages: chunk.messages,
            bytes: chunk.bytes,
            disk_bytes: chunk.disk_bytes,
            directory: &chunk.directory,
            body: &chunk.body,
            is_sparse: chunk.is_sparse,
        });
        for (&queue, (bitmap, bytes)) in &chunk.exclusions {
            exclusions.push(sql::BatchExclusion { topic: chunk.topic, queue, bytes: *bytes, bitmap });
        }
    }

    let durability = node.database.server.durability.argument();
    sql::AppendChunks { durability, manual_ms: node.clock.manual_ms(), chunks, exclusions, template }
}

fn entry_request<'b>(node: &Node, batch: &'b Writes, checks: &[Check<'b>]) -> sql::WriteEntries<'b> {
    let mut request = sql::WriteEntries {
        durability: node.database.server.durability.argument(),
        clock_ms: node.clock.estimate_ms(),
        rows: batch.entries.iter().map(|(row, _)| row.columns()).collect(),
        checks: Vec::new(),
    };

    let mut requested = HashSet::new();
    let mut room = MAX_FETCHED_BYTES;
    for &(number, row, chunk) in checks {
        let last = Address { position: chunk.end.saturating_sub(1), published_ms: *chunk.published_ms.end() };
        let wants_body = (1..=room).contains(&chunk.bytes)
            && node.cache.get(row.topic, last).is_none()
            && requested.insert((row.topic, chunk.end));
        room -= if wants_body { chunk.bytes } else { 0 };
        request.checks.push(sql::BatchCheck {
            row: number,
            topic: row.topic,
            end: chunk.end,
            earliest_ms: *chunk.published_ms.start(),
            latest_ms: *chunk.published_ms.end(),
            contents: &chunk.unverified,
            wants_body,
        });
    }
    request
}

/// Saves the leases that loaded these chunks a query each.
fn cache_fetched(node: &Node, result: sql::EntriesWritten, checks: &[Check]) {
    let contents = result.fetched_directories.into_iter().zip(result.fetched_bodies);
    for ((number, first_id), (directory, body)) in result.fetched.into_iter().zip(result.fetched_ids).zip(contents) {
        let Some((_, row, chunk)) = checks.get(number as usize - 1) else { continue };
        let stored = sql::StoredChunk { end_pos: chunk.end, published_ms: *chunk.published_ms.end(), first_id, directory, body };
        if let Ok(chunk) = Chunk::decode(stored) {
            node.cache.insert(row.topic, chunk);
        }
    }
}

/// What a statement wrote.
#[derive(Default)]
struct Written {
    /// The end position, first ID and publish time by topic.
    chunks: BTreeMap<u64, (u64, u64, u64)>,
    queues: Vec<u64>,
    /// The statement left the notification for its chunks.
    has_payload: bool,
}

async fn write(node: &Node, connection: &Connection, batch: &Writes, template: Option<&str>) -> Result<Written, EngineError> {
    let mut checks: Vec<Check> = Vec::new();
    for (number, (row, _)) in (1..).zip(&batch.entries) {
        checks.extend(row.assumptions.iter().map(|chunk| (number, &**row, chunk)));
    }

    let chunks = chunk_request(node, batch, template);
    let entries = entry_request(node, batch, &checks);
    let result = if batch.entries.is_empty() {
        connection.call(chunks).optional().await?.map(|chunks| (chunks, sql::EntriesWritten::default()))
    } else if batch.chunks.is_empty() {
        connection.call(entries).optional().await?.map(|entries| (sql::ChunksAppended::default(), entries))
    } else {
        connection.call(sql::WriteBatch { chunks, entries }).optional().await?
    };
    let Some((chunks, mut entries)) = result else { return Ok(Written::default()) };
    add(&node.counters.batches, 1);

    let queues = std::mem::take(&mut entries.written);
    cache_fetched(node, entries, &checks);
    let placements = chunks.ends.into_iter().zip(chunks.first_ids).zip(chunks.times).map(|((end, id), time)| (end, id, time));
    Ok(Written {
        chunks: chunks.appended.into_iter().zip(placements).collect(),
        queues,
        has_payload: chunks.has_payload.unwrap_or_default(),
    })
}

/// A chunk that the other nodes must hear of.
struct Appended {
    topic: u64,
    end: u64,
    hint: Option<Hint>,
}

/// Responds to each item of a batch.
fn respond(batch: Writes, result: &Result<Written, EngineError>) -> Vec<Appended> {
    let mut appended = Vec::new();
    for (NewChunk { topic, messages, hint, .. }, response) in batch.chunks {
        let placement = result.as_ref().map_err(Clone::clone).map(|written| {
            let &(end, first_id, published_ms) = written.chunks.get(&topic)?;
            appended.push(Appended { topic, end, hint: hint.map(|hint| Hint { published_ms, ..hint }) });
            Some(Placement { first_position: end - messages, first_id, published_ms })
        });
        let _ = response.send(placement);
    }
    for (row, response) in batch.entries {
        let _ =
            response.send(result.as_ref().map(|written| written.queues.contains(&row.queue).then_some(())).map_err(Clone::clone));
    }
    appended
}

/// Writes a batch, responds to each of its items, and notifies the other nodes of its chunks.
pub(super) async fn execute(node: &Node, batch: Writes, share: OwnedSemaphorePermit) {
    let connection = match node.database.get_with(share).await {
        Ok(connection) => connection,
        Err(error) => {
            respond(batch, &Err(error));
            return;
        }
    };
    let hints = batch.chunks.iter().map(|(chunk, _)| (chunk.topic, chunk.hint.as_ref()));
    let template = node.notifications.template(hints).filter(|_| connection.has_session());
    let commit = async {
        let result = write(node, &connection, &batch, template.as_deref()).await;
        let appended = respond(batch, &result);
        (appended, result.is_ok_and(|written| written.has_payload))
    };
    let notify = async { template.is_some() && connection.notify_pending().await.is_ok() };
    // `join` polls in order, so the server notifies as soon as it has committed.
    let ((appended, has_payload), is_sent) = futures::future::join(commit, notify).await;
    if !(has_payload && is_sent) {
        for Appended { topic, end, hint } in appended {
            node.notifications.post(Subject::Topic(topic), end, hint.as_ref());
        }
    }
}
