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
            database::connection::{Connection, PAYLOAD_SETTING, Param},
            log::{Address, Directory, cache::Chunk, hints::Hint},
            node::{
                Node,
                notifications::Subject,
                write_queue::{NewChunk, Placement, Writes},
            },
            queue::journal::{Assumption, NewRow},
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
    more_columns: String,
    functions: String,
    params: Vec<Box<dyn Param + 'b>>,
}

impl<'b> Statement<'b> {
    /// Returns the parameter's number.
    fn bind(&mut self, param: Box<dyn Param + 'b>) -> usize {
        self.params.push(param);
        self.params.len()
    }

    fn call(&mut self, function: &str, params: Vec<Box<dyn Param + 'b>>) {
        let _ = write!(self.functions, "{} landline.{function}", if self.functions.is_empty() { "" } else { "," });
        for (index, param) in params.into_iter().enumerate() {
            let number = self.bind(param);
            let _ = write!(self.functions, "{}${number}", if index == 0 { '(' } else { ',' });
        }
        self.functions.push(')');
    }

    /// If there is a template and all chunks are appended, leaves their notification for [`Connection::notify_pending`].
    fn leave_notification(&mut self, chunks: &[&NewChunk], template: Option<&'b str>) {
        let topics = self.bind(numbers(chunks, |chunk| chunk.topic));
        let template = self.bind(Box::new(template));
        self.more_columns = format!(
            ", CASE WHEN ${template} IS NOT NULL AND appended = ${topics} \
               THEN set_config('{PAYLOAD_SETTING}', format(${template}, VARIADIC ends || times), false) <> '' END AS has_payload"
        );
    }

    fn sql(&self) -> String {
        format!("SELECT *{} FROM{}", self.more_columns, self.functions)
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
        column(chunks, |chunk| chunk.is_sparse),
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
    let chunks: Vec<&NewChunk> = batch.chunks.iter().map(|(chunk, _)| chunk).collect();
    let rows: Vec<&NewRow> = batch.entries.iter().map(|(row, _)| &**row).collect();
    let mut checks: Vec<Check> = Vec::new();
    for (number, row) in (1..).zip(&rows) {
        checks.extend(row.assumptions.iter().map(|chunk| (number, *row, chunk)));
    }
    let mut statement = Statement::default();
    if !chunks.is_empty() {
        statement.call("append_chunks", chunk_params(node, &chunks));
        statement.leave_notification(&chunks, template);
    }
    if !rows.is_empty() {
        statement.call("write_entries", entry_params(node, &rows, &checks));
    }
    let params: Vec<&dyn Param> = statement.params.iter().map(Box::as_ref).collect();
    let mut written = Written::default();
    let Some(result) = connection.row_unless_raised(&statement.sql(), &params).await? else { return Ok(written) };
    add(&node.counters.batches, 1);
    if !chunks.is_empty() {
        let [topics, ends, ids, times] = ["appended", "ends", "first_ids", "times"].map(|name| array(&result, name));
        let placements = ends?.into_iter().zip(ids?).zip(times?).map(|((end, id), time)| (end, id, time));
        written.chunks = topics?.into_iter().zip(placements).collect();
        written.has_payload = result.try_get::<_, Option<bool>>("has_payload")?.unwrap_or_default();
    }
    if !rows.is_empty() {
        cache_fetched(node, &result, &checks)?;
        written.queues = array(&result, "written")?;
    }
    Ok(written)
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
pub(super) async fn execute(node: &Node, batch: Writes) {
    let connection = match node.database.get().await {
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
