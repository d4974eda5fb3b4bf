//! Publishing with group commit. A topic commits one transaction at a time, so everything that arrives meanwhile shares the next.

mod draft;
mod import;
mod once;

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use tokio_postgres::Row;

use self::draft::{Draft, drafts};
pub use self::{import::Importer, once::write};
use crate::{
    broker::{
        Append, Appended, EngineError,
        batcher::Turn,
        deduplication::Deduplicated,
        matches::Matches,
        merging::Merger,
        postgres::{
            database::{
                Purpose,
                connection::{Connection, Param, unsigned},
            },
            encoding::encode,
            log::{cache::Chunk, hints::Hint},
            node::{
                MatchedPublish, Node,
                notifications::Subject,
                write_queue::{MAX_ITEM_BYTES, NewChunk, Placement},
            },
        },
    },
    model::{budget::Reservation, meter::add},
};

const BATCH_BYTES: usize = 8 << 20;

/// Queue, end of the chunk, excluded bytes and bitmap.
type ExclusionColumns<'a> = (Vec<i64>, Vec<i64>, Vec<i64>, Vec<&'a [u8]>);

pub async fn submit(
    node: &Arc<Node>,
    publish: MatchedPublish,
    reservation: Option<Arc<Reservation>>,
) -> Result<Deduplicated, EngineError> {
    let ((append, _), _) = &publish;
    let topic = append.topic.incarnation;
    let (ticket, turn) = {
        let mut topics = node.publishes.lock();
        topics.entry(topic).or_default().push_reserved(publish, reservation)
    };
    if let Some(turn) = turn {
        node.spawn(write_batches(node.clone(), topic, turn));
    }
    ticket.await
}

async fn write_batches(node: Arc<Node>, topic: u64, mut turn: Turn<MatchedPublish, Deduplicated>) {
    let mut shares = true;
    loop {
        let mut merger = Merger::new(usize::MAX, BATCH_BYTES);
        let Some(batch) = turn.next_batch(|(publish, _)| merger.accepts(publish)) else { break };
        let (publishes, replies): (Vec<_>, Vec<_>) = batch.into_iter().map(|entry| (entry.item, entry.reply)).unzip();
        match write_batch(&node, publishes, &mut shares).await {
            Ok((results, stored)) => {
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

/// The result of each publish, and what was stored unless all messages were duplicates.
type Written = (Vec<Deduplicated>, Option<Stored>);

async fn write_batch(node: &Node, publishes: Vec<MatchedPublish>, shares: &mut bool) -> Result<Written, EngineError> {
    node.usage.check_reserve()?;
    if publishes.iter().any(|((_, keys), _)| keys.is_some()) {
        return write(node, &*node.database.get_for(Purpose::KeyedPublish).await?, &publishes).await;
    }
    let appends: Vec<_> = publishes.into_iter().map(|((append, _), matches)| (append, matches)).collect();
    let stored = write_shared(node, &appends, shares).await?;
    let mut ids = stored.placement.first_id..;
    let appended = |(append, _): &(Append, Matches)| Appended {
        message_ids: ids.by_ref().take(append.messages.len()).collect(),
        publish_time_ms: stored.placement.published_ms,
    };
    Ok((appends.iter().map(appended).map(Deduplicated::from).collect(), Some(stored)))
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
async fn write_shared(node: &Node, appends: &[(Append, Matches)], shares: &mut bool) -> Result<Stored, EngineError> {
    let (first, matches) = appends.first().ok_or(EngineError::Gone)?;
    let drafts = drafts(appends);
    if let [draft] = drafts.as_slice()
        && *shares
        && matches.filtered.as_ref().is_none_or(|filtered| filtered.is_stored.load(Relaxed))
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
            is_sparse: matches.filtered.is_some(),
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
    let row = call(node, &connection, first, matches, &drafts, &[]).await?;
    Ok(Stored::new(node, first.topic.incarnation, placement(&row)?, drafts, started))
}

/// Calls `append`, or `append_once` if there are parameters for keys.
async fn call(
    node: &Node,
    connection: &Connection,
    first: &Append,
    matches: &Matches,
    drafts: &[Draft],
    key_params: &[&dyn Param],
) -> Result<Row, EngineError> {
    let column = |value: fn(&Draft) -> usize| drafts.iter().map(|draft| value(draft) as i64).collect::<Vec<_>>();
    let directories = drafts.iter().map(|draft| encode(&draft.directory)).collect::<Result<Vec<_>, _>>()?;
    let bodies: Vec<&[u8]> = drafts.iter().map(|draft| draft.body.as_slice()).collect();
    let mut excluded = ExclusionColumns::default();
    for draft in drafts {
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
    let sql = if key_params.is_empty() {
        "SELECT * FROM landline.append($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14)"
    } else {
        "SELECT * FROM landline.append_once($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17, $18, $19)"
    };

    // The filtered queues are sent once for each route. If the database loses them, it reports the route as stale.
    let filtered: Option<Vec<i64>> = matches.filtered.as_ref().map(|filtered| {
        let unsent = if filtered.is_stored.load(Relaxed) { &[][..] } else { &filtered.queues };
        unsent.iter().map(|queue| queue.incarnation.cast_signed()).collect()
    });
    let row = connection.row(sql, &[&params, key_params, &[&filtered]].concat()).await?;
    if let Some(filtered) = matches.filtered.as_ref().filter(|_| placement(&row).is_ok()) {
        filtered.is_stored.store(true, Relaxed);
    }
    Ok(row)
}

fn placement(row: &Row) -> Result<Placement, EngineError> {
    match row.try_get("outcome")? {
        "ok" => Ok(Placement {
            first_position: unsigned(row, "first_pos")?,
            first_id: unsigned(row, "first_id")?,
            published_ms: unsigned(row, "at_ms")?,
        }),
        "stale" => Err(EngineError::Stale),
        _ => Err(EngineError::Gone),
    }
}
