//! Publishing with group commit. A topic commits one transaction at a time, so everything that arrives meanwhile shares the next.

mod import;

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
    time::Instant,
};

use parking_lot::Mutex;
use tokio::sync::oneshot;

pub use self::import::Importer;
use super::{
    cache::Chunk,
    connection::{Connection, Param, unsigned},
    database::closed,
    hints::{Hint, MAX_HINTED_MESSAGES},
    journal::encode,
    log::{Directory, SEAL_BYTES},
    node::Node,
    notifications::Subject,
    writer::{MAX_ITEM_BYTES, NewChunk, Placement},
};
use crate::{
    broker::{Append, Appended, BrokerError},
    model::{EncodedMessage, meter::add},
};

/// A chunk is read as a whole, so these bound the cost of redelivering one message.
const CHUNK_BYTES: usize = 256 << 10;
const CHUNK_MESSAGES: usize = 1000;
const BATCH_BYTES: usize = 8 << 20;
/// Estimates for the size limit: a row's header, columns and index entry, and the share that TOAST adds to a body.
const ROW_OVERHEAD_BYTES: usize = 128;
const TOAST_OVERHEAD_DIVISOR: usize = 20;

/// Queue, end of the chunk, excluded bytes and bitmap.
type ExclusionColumns<'a> = (Vec<i64>, Vec<i64>, Vec<i64>, Vec<&'a [u8]>);
type Response = oneshot::Sender<Result<Appended, BrokerError>>;

/// Waiting publishes by topic. A topic has an entry exactly while a task is writing for it.
#[derive(Default)]
pub struct Batches(Mutex<HashMap<u64, VecDeque<(Append, Response)>>>);

impl Batches {
    /// Returns whether the topic needs a task.
    fn push(&self, append: Append, response: Response) -> bool {
        let mut topics = self.0.lock();
        let idle = !topics.contains_key(&append.topic.incarnation);
        topics.entry(append.topic.incarnation).or_default().push_back((append, response));
        idle
    }

    /// The next publishes that used the same route.
    fn next(&self, topic: u64) -> Option<(Vec<Append>, Vec<Response>)> {
        let mut topics = self.0.lock();
        let waiting = topics.get_mut(&topic)?;
        waiting.retain(|(_, response)| !response.is_closed());
        let Some(route_version) = waiting.front().map(|(first, _)| first.route_version) else {
            topics.remove(&topic);
            return None;
        };
        let mut bytes = 0;
        let batch = waiting.iter().take_while(|(append, _)| {
            let fits = bytes < BATCH_BYTES && append.route_version == route_version;
            bytes += append.messages.iter().map(|message| message.wire().len()).sum::<usize>();
            fits
        });
        let count = batch.count();
        Some(waiting.drain(..count).unzip())
    }
}

pub async fn submit(node: &Arc<Node>, append: Append) -> Result<Appended, BrokerError> {
    let (topic, (sender, response)) = (append.topic.incarnation, oneshot::channel());
    if node.batches.push(append, sender) {
        node.spawn(write_batches(node.clone(), topic));
    }
    response.await.map_err(|_| closed())?
}

async fn write_batches(node: Arc<Node>, topic: u64) {
    let mut shares = true;
    while let Some((appends, responses)) = node.batches.next(topic) {
        let result = write_shared(&node, &appends, &mut shares).await;
        let mut offset = 0;
        for (append, response) in appends.iter().zip(responses) {
            let ids = offset..offset + append.messages.len() as u64;
            offset = ids.end;
            let appended = |stored: &Stored| Appended {
                message_ids: ids.map(|id| stored.placement.first_id + id).collect(),
                publish_time_ms: stored.placement.published_ms,
            };
            let _ = response.send(result.as_ref().map(appended).map_err(Clone::clone));
        }
        if let Ok(stored) = result {
            stored.announce(&node);
        }
    }
}

/// A chunk that has no position yet.
struct Draft {
    /// Index of its first message in the batch.
    start: usize,
    directory: Directory,
    body: Vec<u8>,
    /// By queue: the bitmap of the messages that its filter rejected, and their bytes.
    exclusions: BTreeMap<u64, (Vec<u8>, i64)>,
}

impl Draft {
    fn new(start: usize, messages: &[&EncodedMessage]) -> Self {
        let wires: Vec<&[u8]> = messages.iter().map(|message| &message.wire()[..]).collect();
        let mut keys: Vec<u64> = messages.iter().map(|message| message.ordering_key_hash()).collect();
        if keys.iter().all(|key| *key == 0) {
            keys.clear();
        }
        let lengths = wires.iter().map(|wire| wire.len() as u32).collect();
        Self { start, directory: Directory { lengths, keys }, body: wires.concat(), exclusions: BTreeMap::new() }
    }

    fn count(&self) -> usize {
        self.directory.lengths.len()
    }

    fn end(&self) -> usize {
        self.start + self.count()
    }

    fn exclude(&mut self, queue: u64, index_in_batch: usize) {
        let (index, count) = (index_in_batch - self.start, self.count());
        let (bitmap, bytes) = self.exclusions.entry(queue).or_insert_with(|| (vec![0; count.div_ceil(8)], 0));
        bitmap[index / 8] |= 1 << (index % 8);
        *bytes += i64::from(self.directory.lengths[index] + SEAL_BYTES);
    }

    /// As counted in backlogs.
    fn bytes(&self) -> usize {
        self.body.len() + self.count() * SEAL_BYTES as usize
    }

    fn hint(&self, published_ms: u64) -> Option<Hint> {
        let exclusions = self.exclusions.iter().map(|(queue, (bitmap, _))| (*queue, bitmap.clone())).collect();
        Some(Hint { published_ms, directory: encode(&self.directory).ok()?, exclusions })
    }

    fn disk_bytes(&self) -> usize {
        let data = self.body.len() + size_of_val(self.directory.keys.as_slice()) + 2 * self.count();
        data + data / TOAST_OVERHEAD_DIVISOR + (1 + self.exclusions.len()) * (ROW_OVERHEAD_BYTES + self.count() / 8)
    }
}

fn drafts(appends: &[Append]) -> Vec<Draft> {
    let messages: Vec<&EncodedMessage> = appends.iter().flat_map(|append| &append.messages).collect();
    let (mut drafts, mut start, mut bytes) = (Vec::new(), 0, 0);
    for (end, message) in (1..).zip(&messages) {
        bytes += message.wire().len();
        if bytes >= CHUNK_BYTES || end - start == CHUNK_MESSAGES || end == messages.len() {
            drafts.push(Draft::new(start, &messages[start..end]));
            (start, bytes) = (end, 0);
        }
    }
    let mut offset = 0;
    for append in appends {
        for target in &append.targets {
            for index in target.filtered.iter().map(|index| offset + *index as usize) {
                let at = drafts.partition_point(|draft| draft.end() <= index);
                drafts[at].exclude(target.queue.incarnation, index);
            }
        }
        offset += append.messages.len();
    }
    drafts
}

/// A committed batch.
pub struct Stored {
    topic: u64,
    pub placement: Placement,
    drafts: Vec<Draft>,
}

impl Stored {
    fn new(node: &Node, topic: u64, placement: Placement, drafts: Vec<Draft>, started: Instant) -> Self {
        node.counters.committed(&node.counters.publish_commits, started);
        add(&node.usage.stored_bytes, drafts.iter().map(Draft::disk_bytes).sum::<usize>() as u64);
        Self { topic, placement, drafts }
    }

    /// Wakes the consumers on all nodes.
    pub fn announce(self, node: &Node) {
        let Placement { first_position, first_id, published_ms } = self.placement;
        let head = first_position + self.drafts.last().map_or(0, Draft::end) as u64;
        let hint = match self.drafts.as_slice() {
            [draft] if draft.count() <= MAX_HINTED_MESSAGES => draft.hint(published_ms).map(Arc::new),
            _ => None,
        };
        node.notifications.post(Subject::Topic(self.topic), head, hint.as_deref());
        if node.workers.serves(self.topic) {
            for draft in self.drafts {
                let (end, first_id) = (first_position + draft.end() as u64, first_id + draft.start as u64);
                node.cache.insert(self.topic, Chunk::new(end, published_ms, first_id, &draft.directory.lengths, draft.body));
            }
            node.workers.appended(self.topic, head, hint.as_ref());
        }
    }
}

/// Appends publishes of one topic and route, in a commit with other topics if they are small. `shares` becomes false if that
/// did not work, usually because another node publishes to the topic too.
async fn write_shared(node: &Node, appends: &[Append], shares: &mut bool) -> Result<Stored, BrokerError> {
    node.usage.check_reserve()?;
    let (first, drafts) = (appends.first().ok_or(BrokerError::Gone)?, drafts(appends));
    if let [draft] = drafts.as_slice()
        && *shares
        && draft.body.len() <= MAX_ITEM_BYTES
    {
        let (topic, started) = (first.topic.incarnation, Instant::now());
        let chunk = NewChunk {
            topic,
            route_version: first.route_version,
            messages: draft.count() as u64,
            bytes: draft.bytes() as u64,
            disk_bytes: draft.disk_bytes() as u64,
            directory: encode(&draft.directory)?,
            body: draft.body.clone(),
            exclusions: draft.exclusions.clone(),
        };
        match node.writer.append(chunk).await? {
            Some(placement) => return Ok(Stored::new(node, topic, placement, drafts, started)),
            None => *shares = false,
        }
    }
    write_drafts(node, &*node.database.get().await?, first, drafts).await
}

/// Appends publishes of one topic and route, and commits.
pub async fn write(node: &Node, connection: &Connection, appends: &[Append]) -> Result<Stored, BrokerError> {
    node.usage.check_reserve()?;
    write_drafts(node, connection, appends.first().ok_or(BrokerError::Gone)?, drafts(appends)).await
}

async fn write_drafts(node: &Node, connection: &Connection, first: &Append, drafts: Vec<Draft>) -> Result<Stored, BrokerError> {
    let column = |value: fn(&Draft) -> usize| drafts.iter().map(|draft| value(draft) as i64).collect::<Vec<_>>();
    let directories = drafts.iter().map(|draft| encode(&draft.directory)).collect::<Result<Vec<_>, _>>()?;
    let bodies: Vec<&[u8]> = drafts.iter().map(|draft| draft.body.as_slice()).collect();
    let mut excluded = ExclusionColumns::default();
    for draft in &drafts {
        let end = draft.end() as i64;
        excluded.extend(
            draft.exclusions.iter().map(|(queue, (bitmap, bytes))| (queue.cast_signed(), end, *bytes, bitmap.as_slice())),
        );
    }
    let params: [&dyn Param; 13] = [
        &connection.durability(),
        &first.topic.incarnation.cast_signed(),
        &first.route_version.cast_signed(),
        &node.clock.manual_ms(),
        &column(Draft::count),
        &column(Draft::bytes),
        &column(Draft::disk_bytes),
        &directories,
        &bodies,
        &excluded.0,
        &excluded.1,
        &excluded.2,
        &excluded.3,
    ];
    let started = Instant::now();
    let row =
        connection.row("SELECT * FROM landline.append($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13)", &params).await?;
    match row.try_get("outcome")? {
        "ok" => connection.commit().await?,
        "stale" => return Err(BrokerError::Stale),
        _ => return Err(BrokerError::Gone),
    }
    let placement = Placement {
        first_position: unsigned(&row, "first_pos")?,
        first_id: unsigned(&row, "first_id")?,
        published_ms: unsigned(&row, "at_ms")?,
    };
    Ok(Stored::new(node, first.topic.incarnation, placement, drafts, started))
}
