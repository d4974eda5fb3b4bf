//! Publishing with group commit. A topic commits one transaction at a time, so everything that arrives meanwhile shares the next.

mod draft;
mod import;
mod once;

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use self::draft::{Draft, drafts};
pub use self::{import::Importer, once::write};
use crate::{
    broker::{
        Append, Appended, EngineError,
        common::{batcher::Turn, merging::Merger},
        postgres::{
            database::{Purpose, connection::Connection},
            encoding::encode,
            log::{cache::Chunk, hints::Hint},
            node::{
                Node,
                notifications::Subject,
                write_queue::{MAX_ITEM_BYTES, NewChunk},
            },
            sql::{self, Placement},
        },
    },
    model::meter::add,
};

const BATCH_BYTES: usize = 8 << 20;

pub async fn submit(node: &Arc<Node>, mut publish: Append) -> Result<Appended, EngineError> {
    let reservation = publish.reservation.take();
    let topic = publish.topic.incarnation;
    let (ticket, turn) = {
        let mut topics = node.publishes.lock();
        topics.entry(topic).or_default().push_reserved(publish, reservation)
    };
    if let Some(turn) = turn {
        node.spawn(write_batches(node.clone(), topic, turn));
    }
    ticket.await
}

async fn write_batches(node: Arc<Node>, topic: u64, mut turn: Turn<Append, Appended>) {
    let mut shares = true;
    loop {
        let mut merger = Merger::new(usize::MAX, BATCH_BYTES);
        let Some(batch) = turn.next_batch(|publish| merger.accepts(publish)) else { break };
        let (publishes, replies): (Vec<_>, Vec<_>) = batch.into_iter().map(|entry| (entry.item, entry.reply)).unzip();
        match write_batch(&node, publishes, &mut shares).await {
            Ok(Written { results, stored }) => {
                replies.into_iter().zip(results).for_each(|(reply, result)| reply.send(Ok(result)));
                stored.into_iter().for_each(|stored| stored.announce(&node));
            }
            Err(error) => replies.into_iter().for_each(|reply| reply.send(Err(error.clone()))),
        }
    }
    let mut topics = node.publishes.lock();
    if topics.get(&topic).is_some_and(|batcher| !batcher.is_busy()) {
        topics.remove(&topic);
    }
}

pub struct Written {
    /// One for each publish.
    pub results: Vec<Appended>,
    /// `None` if all messages were duplicates.
    pub stored: Option<Stored>,
}

async fn write_batch(node: &Node, publishes: Vec<Append>, shares: &mut bool) -> Result<Written, EngineError> {
    node.usage.check_reserve()?;
    if publishes.iter().any(|publish| publish.keys.is_some()) {
        return write(node, &*node.database.get_for(Purpose::KeyedPublish).await?, &publishes).await;
    }

    let stored = write_shared(node, &publishes, shares).await?;
    let mut ids = stored.placement.first_id..;
    let appended =
        |publish: &Append| Appended::new(ids.by_ref().take(publish.messages.len()).collect(), stored.placement.published_ms);
    Ok(Written { results: publishes.iter().map(appended).collect(), stored: Some(stored) })
}

/// A committed batch.
pub struct Stored {
    topic: u64,
    placement: Placement,
    drafts: Vec<Draft>,
    /// The node's writer stored it, and notifies the other nodes itself.
    is_from_writer: bool,
}

impl Stored {
    fn new(node: &Node, topic: u64, placement: Placement, drafts: Vec<Draft>, started: Instant) -> Self {
        node.counters.committed(&node.counters.publish_commits, started);
        add(&node.usage.stored_bytes, drafts.iter().map(Draft::disk_bytes).sum::<usize>() as u64);
        Self { topic, placement, drafts, is_from_writer: false }
    }

    /// Wakes the consumers on all nodes.
    pub fn announce(self, node: &Node) {
        let Placement { first_position, first_id, published_ms } = self.placement;
        let head = first_position + self.drafts.last().map_or(0, Draft::end) as u64;
        let hint = match self.drafts.as_slice() {
            [draft] => draft.hint(published_ms).map(Arc::new),
            drafts => {
                let recipients = drafts.iter().map(|draft| draft.recipients.as_ref()).collect::<Option<Vec<_>>>();
                recipients.map(|sets| Arc::new(Hint::only_recipients(sets.into_iter().flatten().copied().collect())))
            }
        };
        if !self.is_from_writer {
            node.notifications.post(Subject::Topic(self.topic), head, hint.as_deref());
        }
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
async fn write_shared(node: &Node, publishes: &[Append], shares: &mut bool) -> Result<Stored, EngineError> {
    let first = publishes.first().ok_or(EngineError::Gone)?;
    let drafts = drafts(publishes);
    if let [draft] = drafts.as_slice()
        && *shares
        && first.matches.filtered.as_ref().is_none_or(|filtered| filtered.is_stored.load(Relaxed))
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
            is_sparse: first.matches.filtered.is_some(),
            hint: if node.notifications.has_peers() { draft.hint(0) } else { None },
        };
        match node.writes.append(chunk).await? {
            Some(placement) => {
                return Ok(Stored { is_from_writer: true, ..Stored::new(node, topic, placement, drafts, started) });
            }
            None => *shares = false,
        }
    }
    let (connection, started) = (node.database.get_for(Purpose::Publish).await?, Instant::now());
    let (sql::Appended::Stored(placement), _) = call(node, &connection, first, &drafts, Vec::new()).await? else {
        return Err(EngineError::Gone);
    };
    Ok(Stored::new(node, first.topic.incarnation, placement, drafts, started))
}

/// Stores the chunks of a batch that begins with `first`, unless the topic has some of the `keys`.
async fn call(
    node: &Node,
    connection: &Connection,
    first: &Append,
    drafts: &[Draft],
    keys: Vec<sql::PublishKey>,
) -> Result<(sql::Appended, sql::Duplicates), EngineError> {
    // The filtered queues are sent once for each route. If the database loses them, it reports the route as stale.
    let filtered = first.matches.filtered.as_ref().map(|filtered| {
        let unsent = if filtered.is_stored.load(Relaxed) { &[][..] } else { &filtered.queues };
        unsent.iter().map(|queue| queue.incarnation.cast_signed()).collect()
    });

    let directories = drafts.iter().map(|draft| encode(&draft.directory)).collect::<Result<Vec<_>, _>>()?;
    let mut append = sql::Append {
        durability: connection.durability(),
        topic: first.topic.incarnation,
        route_version: first.route_version,
        manual_ms: node.clock.manual_ms(),
        chunks: Vec::new(),
        exclusions: Vec::new(),
        filtered,
    };
    for (draft, directory) in drafts.iter().zip(&directories) {
        append.chunks.push(sql::AppendedChunk {
            messages: draft.count() as u64,
            bytes: draft.bytes() as u64,
            disk_bytes: draft.disk_bytes() as u64,
            directory,
            body: &draft.body,
        });
        for (&queue, (bitmap, bytes)) in &draft.exclusions {
            append.exclusions.push(sql::AppendedExclusion { queue, end: draft.end() as u64, bytes: *bytes, bitmap });
        }
    }

    let (appended, duplicates) = match &first.keys {
        Some(settings) if !keys.is_empty() => {
            let request = sql::AppendOnce { append, keys, window_ms: settings.window_ms, max_keys: settings.limit };
            connection.call(request).one().await?
        }
        _ => (connection.call(append).one().await?, sql::Duplicates::default()),
    };
    if let (sql::Appended::Stored(_), Some(filtered)) = (&appended, &first.matches.filtered) {
        filtered.is_stored.store(true, Relaxed);
    }
    Ok((appended, duplicates))
}
