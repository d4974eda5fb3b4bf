//! Frees the space of messages that nothing needs while an older one keeps trimming from reaching them.
//!
//! A pass takes a ticket for a topic, asks its queues and snapshots what they need, and rewrites the log in batches. What is
//! needed can only shrink meanwhile, except through a seek, a crash or a failover, and each of those voids the ticket.
//!
//! The database decides which topics are due, by their traffic. It does not notice a dropped snapshot, so the node that has dropped
//! one makes a pass itself.

mod plan;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tracing::Instrument;

use self::plan::{Exclusion, Needs, Piece, Plan, StoredChunk};
use super::{duty::Duty, maintenance::EXPIRY_LAG_MS};
use crate::{
    broker::{
        EngineError, QueueRef,
        postgres::{
            database::Purpose,
            encoding::decode,
            log::{self, Directory, Tally, verdicts},
            node::Node,
            queue::calls::Call,
            sql,
        },
        queue::SeqSet,
    },
    model::meter::add,
};

const INTERVAL: Duration = Duration::from_secs(2);
/// Passes per node, so that a large topic does not hold up the others.
const MAX_PASSES: usize = 3;
/// A topic's passes after dropped snapshots are this many times their duration apart, because snapshots can expire continuously.
const IDLE_FACTOR: u32 = 10;
/// A batch is tried this often while the trim lock is busy or the floor is rising.
const MAX_TRIES: u32 = 8;
/// A ticket that was not renewed for this long belongs to a node that has stopped. The schema's own limit is a minute.
const TICKET_TIMEOUT: Duration = Duration::from_secs(20);

/// Which topics are due: the arguments of `landline.compactable`.
#[derive(Clone, Copy)]
struct Criteria {
    min_bytes: i64,
    /// Younger messages are probably about to be acknowledged and trimmed.
    min_age_ms: u64,
    interval_ms: i64,
}

const USUAL: Criteria = Criteria { min_bytes: 256 << 10, min_age_ms: 10_000, interval_ms: 300_000 };
const NEARLY_FULL: Criteria = Criteria { min_bytes: 16 << 10, min_age_ms: 2000, interval_ms: 20_000 };

pub async fn run(node: Arc<Node>) {
    let slots = Arc::new(Semaphore::new(MAX_PASSES));
    let mut duty = Duty::new();
    let resting_until = Arc::new(Mutex::new(BTreeMap::<i64, Instant>::new()));
    loop {
        tokio::time::sleep(INTERVAL).await;
        let mut due = BTreeMap::new();
        if duty.claim(node.is_leader()) || node.usage.is_nearly_full() {
            due = due_topics(&node, criteria(&node)).await.unwrap_or_default();
        }

        resting_until.lock().retain(|_, until| *until > Instant::now() && !node.usage.is_nearly_full());
        let resting = resting_until.lock().keys().copied().collect();
        let released = released_topics(&node, &resting).await;
        due.extend(&released);

        for (topic, progress) in due {
            let (node, Ok(slot)) = (node.clone(), slots.clone().acquire_owned().await) else { return };
            let is_released = released.contains_key(&topic);
            let resting_until = resting_until.clone();
            let pass = node.stop.clone().run_until_cancelled_owned(async move {
                let started = Instant::now();
                let result = compact(&node, topic, progress).await;
                if let Err(error) = &result {
                    tracing::warn!(%error, topic, "a topic could not be compacted; retrying");
                }

                if is_released {
                    resting_until.lock().insert(topic, Instant::now() + started.elapsed() * IDLE_FACTOR);
                }

                // The pass that has kept this one from running may have seen the snapshot.
                if is_released && result != Ok(true) {
                    node.released_topics.lock().insert(topic);
                }
                drop(slot);
            });
            crate::util::task::spawn(pass.in_current_span());
        }
    }
}

fn criteria(node: &Node) -> Criteria {
    if node.usage.is_nearly_full() { NEARLY_FULL } else { USUAL }
}

/// Returns each topic with its progress.
async fn due_topics(node: &Node, criteria: Criteria) -> Result<BTreeMap<i64, i64>, EngineError> {
    let Criteria { min_bytes, min_age_ms, interval_ms } = criteria;
    if !node.usage.stores_at_least(min_bytes.cast_unsigned()) {
        return Ok(BTreeMap::new());
    }

    let request = sql::Compactable { min_bytes, before_ms: node.clock.now_ms().saturating_sub(min_age_ms), interval_ms };
    let due = async { node.database.get_for(Purpose::Cleanup).await?.call(request).all().await }.await;
    let due = due.inspect_err(|error| tracing::debug!(%error, "compaction could not start"))?;
    Ok(due.into_iter().map(|topic| (topic.id, topic.progress)).collect())
}

/// The topics that have lost a snapshot and are large enough for a pass, except those that are `resting` after their last one.
async fn released_topics(node: &Node, resting: &BTreeSet<i64>) -> BTreeMap<i64, i64> {
    let released = &*node.released_topics.lock() - resting;
    node.released_topics.lock().retain(|topic| !released.contains(topic));
    if released.is_empty() {
        return BTreeMap::new();
    }

    match due_topics(node, Criteria { min_age_ms: 0, interval_ms: i64::MIN, ..criteria(node) }).await {
        Ok(large) => large.into_iter().filter(|(topic, _)| released.contains(topic)).collect(),
        Err(_) => {
            node.released_topics.lock().extend(released);
            BTreeMap::new()
        }
    }
}

/// Makes one pass over a topic. Returns whether the pass was complete.
pub async fn compact(node: &Arc<Node>, topic: i64, progress: i64) -> Result<bool, EngineError> {
    let Some(pass) = Pass::begin(node, topic).await? else { return Ok(false) };
    let result = async { pass.rewrite(&pass.needs().await?).await }.await;
    let began_at = (result == Ok(true)).then_some(progress);
    let request = sql::EndCompaction { topic, ticket: pass.ticket, began_at };
    node.database.get_for(Purpose::Cleanup).await?.call(request).run().await?;
    result
}

pub struct Pass<'n> {
    node: &'n Arc<Node>,
    topic: i64,
    ticket: i64,
    low: u64,
    high: u64,
}

impl<'n> Pass<'n> {
    pub async fn begin(node: &'n Arc<Node>, topic: i64) -> Result<Option<Self>, EngineError> {
        let connection = node.database.get_for(Purpose::Cleanup).await?;
        let ticket = rand::random::<i64>();
        let cleanup_ms = node.clock.cleanup_ms(&connection).await?;
        // The database's clock has jumped, and reading a queue would expire its messages by the new time.
        if cleanup_ms + EXPIRY_LAG_MS < node.clock.now_ms() {
            return Ok(None);
        }

        connection.call(sql::ExpireTicket { topic, timeout_ms: TICKET_TIMEOUT.as_millis() as u64 }).run().await?;

        let at_ms = cleanup_ms.saturating_sub(EXPIRY_LAG_MS);
        let Some(row) = connection.call(sql::BeginCompaction { topic, ticket, at_ms }).optional().await? else { return Ok(None) };
        Ok(Some(Self { node, topic, ticket, low: row.low, high: row.high }))
    }

    pub async fn needs(&self) -> Result<Needs, EngineError> {
        let mut needs = Needs::default();
        if self.low >= self.high {
            return Ok(needs);
        }
        let request = sql::ListAttachedQueues { topic: self.topic, high: self.high };
        let queues = self.node.database.get_for(Purpose::Cleanup).await?.call(request).all().await?;
        let mut renewed_at = Instant::now();
        for row in queues {
            if renewed_at.elapsed() > TICKET_TIMEOUT / 4 {
                self.write(&Plan::default()).await?;
                renewed_at = Instant::now();
            }

            let channel = row.name.trim_start_matches("projects/").replacen("/subscriptions/", "/", 1);
            let queue = QueueRef { channel: channel.into(), incarnation: row.id };
            match self.node.call(&queue, Call::Needed).await {
                Ok(needed) if row.filtered => _ = needs.filtered.insert(queue.incarnation, needed),
                Ok(needed) => needs.certain.insert_all(&needed),
                Err(EngineError::Gone) => {}
                Err(error) => return Err(error),
            }
        }
        if !needs.filtered.is_empty() {
            let connection = self.node.database.get().await?;
            needs.sparse_from = verdicts::sparse_from(&connection, &needs.filtered_queues(), &(self.low..self.high)).await?;
        }
        // A snapshot that is taken from now on holds nothing that its queue did not need above.
        let request = sql::ListSnapshots { topic: self.topic };
        let snapshots = self.node.database.get_for(Purpose::Cleanup).await?.call(request).all().await?;
        for unacked in snapshots {
            needs.certain.insert_all(&decode(&unacked)?);
        }
        Ok(needs)
    }

    /// Returns whether the pass was complete.
    pub async fn rewrite(&self, needs: &Needs) -> Result<bool, EngineError> {
        let mut candidates = SeqSet::default();
        candidates.insert_range(self.low..self.high);
        candidates.remove_all(&needs.certain);
        if !candidates.is_empty() {
            candidates.remove_all(&log::gaps(&*self.node.database.get_for(Purpose::Cleanup).await?, self.topic, self.low).await?);
        }
        let (mut next, mut tries) = (candidates.next(0), 0);
        while let Some(position) = next {
            let rows = self.list_chunks(position, needs).await?;
            let (plan, end) = (Plan::new(&rows, needs), rows.last().map_or(self.high, |last| last.positions.end));
            match self.write(&plan).await? {
                Some(true) => (next, tries) = (candidates.next(end.max(position + 1)), 0),
                None if tries < MAX_TRIES => tries += 1,
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    async fn list_chunks(&self, position: u64, needs: &Needs) -> Result<Vec<StoredChunk>, EngineError> {
        let (connection, mut chunks) = (self.node.database.get_for(Purpose::Cleanup).await?, Vec::new());
        for row in connection.call(sql::ListChunks { topic: self.topic, position, high: self.high }).all().await? {
            let (directory, count) = Directory::decode(&row.directory)?;
            chunks.push(StoredChunk {
                positions: row.end_pos - count..row.end_pos,
                end_bytes: row.end_bytes,
                end_size: row.end_size,
                size: row.size,
                first_id: row.first_id,
                published_ms: row.published_ms,
                directory,
                exclusions: BTreeMap::new(),
            });
        }
        if let (Some(first), Some(last), false) = (chunks.first(), chunks.last(), needs.filtered.is_empty()) {
            let request =
                sql::ListVerdicts { queues: needs.filtered_queues(), start: first.positions.start, end: last.positions.end };
            for row in connection.call(request).all().await? {
                let Ok(at) = chunks.binary_search_by_key(&row.end_pos, |chunk| chunk.positions.end) else {
                    continue;
                };
                let total = Tally { messages: row.end_messages, bytes: row.end_bytes };
                let exclusion = Exclusion { total, bitmap: row.bitmap, is_sparse: row.is_sparse };
                chunks[at].exclusions.insert(row.queue, exclusion);
            }
        }
        Ok(chunks)
    }

    /// Returns the result of `landline.compact`. An empty plan only renews the ticket.
    async fn write(&self, plan: &Plan) -> Result<Option<bool>, EngineError> {
        let directories = plan.pieces.iter().map(Piece::directory).collect::<Result<Vec<_>, _>>()?;
        let mut request = sql::Compact {
            topic: self.topic,
            ticket: self.ticket,
            ranges: plan.ranges.iter().map(|range| sql::ReplacedRange { start: range.start, end: range.end }).collect(),
            gain: plan.gain,
            pieces: Vec::new(),
            verdicts: Vec::new(),
        };
        for (piece, directory) in plan.pieces.iter().zip(&directories) {
            let end = piece.positions.end;
            let live = piece.live.as_ref();
            request.pieces.push(sql::NewPiece {
                end,
                end_bytes: piece.end_bytes,
                end_size: piece.end_size,
                first_id: live.map_or(-1, |live| live.first_id),
                published_ms: piece.published_ms,
                count: piece.count(),
                freed: piece.freed(),
                source: live.map_or(0, |live| live.source),
                offset: live.map_or(0, |live| live.body.start),
                length: live.map_or(0, |live| live.body.end - live.body.start),
                directory,
            });
            for (&queue, Exclusion { total, bitmap, .. }) in &piece.exclusions {
                request.verdicts.push(sql::PieceVerdict { queue, end, messages: total.messages, bytes: total.bytes, bitmap });
            }
        }

        let written = self.node.database.get_for(Purpose::Cleanup).await?.call(request).one().await?;
        if written == Some(true) {
            add(&self.node.counters.compacted_bytes, plan.gain.cast_unsigned());
        }
        Ok(written)
    }
}
