//! The statement that writes a batch, and the result of each item.

use std::{
    collections::{BTreeMap, HashSet},
    fmt::Write,
};

use tokio_postgres::Row;

use crate::{
    broker::{
        EngineError,
        postgres::{
            cache::Chunk,
            connection::Param,
            journal::{Assumption, NewRow},
            log::{Address, Directory},
            node::Node,
            write_queue::{NewChunk, Placement, Writes},
        },
    },
    model::meter::add,
};

/// The bodies that one batch may return. They must fit into the socket's buffers, because the database sends them while it holds
/// the batch's locks, and this node may freeze.
const MAX_FETCHED_BYTES: u64 = 32 << 10;

/// Selects from one or more functions.
#[derive(Default)]
struct Statement<'b> {
    sql: String,
    params: Vec<Box<dyn Param + 'b>>,
}

impl<'b> Statement<'b> {
    fn call(&mut self, function: &str, params: Vec<Box<dyn Param + 'b>>) {
        let _ = write!(self.sql, "{} landline.{function}", if self.sql.is_empty() { "SELECT * FROM" } else { "," });
        for (index, param) in params.into_iter().enumerate() {
            self.params.push(param);
            let _ = write!(self.sql, "{}${}", if index == 0 { '(' } else { ',' }, self.params.len());
        }
        self.sql.push(')');
    }
}

fn column<'b, T: Copy, V>(items: &[T], value: impl FnMut(T) -> V) -> Box<dyn Param + 'b>
where
    Vec<V>: Param + 'b,
{
    Box::new(items.iter().copied().map(value).collect::<Vec<V>>())
}

fn numbers<'b, T: Copy>(items: &[T], value: impl Fn(T) -> u64) -> Box<dyn Param + 'b> {
    column(items, |item| value(item).cast_signed())
}

/// An array that the function left NULL is empty.
fn array(row: &Row, name: &str) -> Result<Vec<u64>, EngineError> {
    Ok(row.try_get::<_, Option<Vec<i64>>>(name)?.unwrap_or_default().into_iter().map(i64::cast_unsigned).collect())
}

/// An assumption, with its row and that row's number in the batch.
type Check<'b> = (u64, &'b NewRow, &'b Assumption);

fn chunk_params<'b>(node: &Node, chunks: &[&'b NewChunk]) -> Vec<Box<dyn Param + 'b>> {
    let exclusions: Vec<_> = chunks.iter().flat_map(|chunk| chunk.exclusions.iter().map(|found| (chunk.topic, found))).collect();
    vec![
        Box::new(node.database.server.durability.argument()),
        Box::new(node.clock.manual_ms()),
        numbers(chunks, |chunk| chunk.topic),
        numbers(chunks, |chunk| chunk.route_version),
        numbers(chunks, |chunk| chunk.messages),
        numbers(chunks, |chunk| chunk.bytes),
        numbers(chunks, |chunk| chunk.disk_bytes),
        column(chunks, |chunk| chunk.directory.as_slice()),
        column(chunks, |chunk| chunk.body.as_slice()),
        numbers(&exclusions, |(topic, _)| topic),
        numbers(&exclusions, |(_, (queue, _))| *queue),
        column(&exclusions, |(_, (_, (_, bytes)))| *bytes),
        column(&exclusions, |(_, (_, (bitmap, _)))| bitmap.as_slice()),
    ]
}

fn entry_params<'b>(node: &Node, rows: &[&'b NewRow], checks: &[Check<'b>]) -> Vec<Box<dyn Param + 'b>> {
    let (mut requested, mut room) = (HashSet::new(), MAX_FETCHED_BYTES);
    let needs_body = |(_, row, chunk): Check| {
        let last = Address { position: chunk.end.saturating_sub(1), published_ms: *chunk.published_ms.end() };
        let is_needed = (1..=room).contains(&chunk.bytes)
            && node.cache.get(row.topic, last).is_none()
            && requested.insert((row.topic, chunk.end));
        room -= if is_needed { chunk.bytes } else { 0 };
        is_needed
    };
    vec![
        Box::new(node.database.server.durability.argument()),
        Box::new(node.clock.estimate_ms()),
        numbers(rows, |row| row.queue),
        numbers(rows, |row| row.seen.version),
        numbers(rows, |row| row.seen.stamp),
        numbers(rows, |row| row.stamp),
        numbers(rows, |row| row.cursor),
        numbers(rows, |row| row.first_unacked),
        numbers(rows, |row| row.first_needed),
        column(rows, |row| row.settled.messages),
        column(rows, |row| row.settled.bytes),
        numbers(rows, |row| row.in_flight),
        numbers(rows, |row| row.active_ms),
        column(rows, |row| row.quiet),
        column(rows, |row| row.entry.as_slice()),
        numbers(checks, |(number, ..)| number),
        numbers(checks, |(_, row, _)| row.topic),
        numbers(checks, |(.., chunk)| chunk.end),
        numbers(checks, |(.., chunk)| *chunk.published_ms.start()),
        numbers(checks, |(.., chunk)| *chunk.published_ms.end()),
        column(checks, |(.., chunk)| chunk.unverified.as_slice()),
        column(checks, needs_body),
    ]
}

/// Saves the leases that loaded these chunks a query each.
fn cache_fetched(node: &Node, result: &Row, checks: &[Check]) -> Result<(), EngineError> {
    let bytes = |name| result.try_get::<_, Option<Vec<&[u8]>>>(name).map(Option::unwrap_or_default);
    let contents = bytes("fetched_directories")?.into_iter().zip(bytes("fetched_bodies")?);
    for ((number, first_id), (directory, body)) in
        array(result, "fetched")?.into_iter().zip(array(result, "fetched_ids")?).zip(contents)
    {
        let Some((_, row, chunk)) = checks.get(number as usize - 1) else { continue };
        let Ok((Directory { lengths, .. }, _)) = Directory::decode(directory) else { continue };
        node.cache.insert(row.topic, Chunk::new(chunk.end, *chunk.published_ms.end(), first_id, &lengths, body.to_vec()));
    }
    Ok(())
}

/// The end position, first ID and publish time by topic, and the queues, that were written.
type Written = (BTreeMap<u64, (u64, u64, u64)>, Vec<u64>);

async fn write(node: &Node, batch: &Writes) -> Result<Written, EngineError> {
    let chunks: Vec<&NewChunk> = batch.chunks.iter().map(|(chunk, _)| chunk).collect();
    let rows: Vec<&NewRow> = batch.entries.iter().map(|(row, _)| &**row).collect();
    let mut checks: Vec<Check> = Vec::new();
    for (number, row) in (1..).zip(&rows) {
        checks.extend(row.assumptions.iter().map(|chunk| (number, *row, chunk)));
    }
    let (connection, mut statement, mut written) = (node.database.get().await?, Statement::default(), Written::default());
    if !chunks.is_empty() {
        statement.call("append_chunks", chunk_params(node, &chunks));
    }
    if !rows.is_empty() {
        statement.call("write_entries", entry_params(node, &rows, &checks));
    }
    let params: Vec<&dyn Param> = statement.params.iter().map(Box::as_ref).collect();
    let Some(result) = connection.row_unless_raised(&statement.sql, &params).await? else { return Ok(written) };
    add(&node.counters.batches, 1);
    if !chunks.is_empty() {
        let [topics, ends, ids, times] = ["appended", "ends", "first_ids", "times"].map(|name| array(&result, name));
        let placements = ends?.into_iter().zip(ids?).zip(times?).map(|((end, id), time)| (end, id, time));
        written.0 = topics?.into_iter().zip(placements).collect();
    }
    if !rows.is_empty() {
        cache_fetched(node, &result, &checks)?;
        written.1 = array(&result, "written")?;
    }
    Ok(written)
}

/// Writes a batch and responds to each of its items.
pub(super) async fn execute(node: &Node, batch: Writes) {
    let result = write(node, &batch).await;
    for (chunk, response) in batch.chunks {
        let placement = |&(end, first_id, published_ms): &(u64, u64, u64)| Placement {
            first_position: end - chunk.messages,
            first_id,
            published_ms,
        };
        let _ = response.send(result.as_ref().map(|(topics, _)| topics.get(&chunk.topic).map(placement)).map_err(Clone::clone));
    }
    for (row, response) in batch.entries {
        let _ = response.send(result.as_ref().map(|(_, queues)| queues.contains(&row.queue).then_some(())).map_err(Clone::clone));
    }
}
