//! Appending: small publishes that arrive while another is under way go out together as one chunk.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures::future::{join, join_all};
use redis::{Cmd, Value, cmd};

use super::{
    codec::{Part, Reader, encode_chunk},
    connection::{Failure, Request},
    deduplication::{Obstacle, encode_targets},
    library::{function, function_over},
    node::{Node, array, bytes},
    queue::{QueueView, queue_key, topic_key},
    records::CATALOG,
    slots::slot_of,
};
use crate::broker::{
    Append, Appended, EngineError, Target,
    batcher::{Batcher, Entry, Reply, Turn},
    deduplication::{Deduplicated, Keys},
    merging::{Merger, Publish},
};

/// Messages gathered into one chunk: the most one publish may bring, and few enough for a message that stays behind not to
/// hold much memory.
const MAX_GATHERED: usize = 1000;
/// Bytes gathered into one chunk.
const MAX_GATHERED_BYTES: usize = 1 << 20;
/// In a Cluster, a topic reserves IDs for this many publishes like the current one, and at least `MIN_BLOCK`.
const PUBLISHES_PER_BLOCK: usize = 64;
const MIN_BLOCK: usize = 4096;
const RESERVATION_ATTEMPTS: usize = 8;
const RETRY_FOR: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A topic's publishes from this node, one call at a time: their order is kept, and those that wait form a batch.
pub struct Publisher {
    pub key: Arc<str>,
    slot: u16,
    batcher: Arc<Batcher<Publish, Deduplicated>>,
}

/// Several publishes as one.
struct Batch {
    /// The number of messages of each publish.
    appends: Vec<(usize, Reply<Deduplicated>)>,
    append: Append,
    keys: Option<Keys>,
}

/// One request to a topic to store messages.
pub struct Attempt<'a> {
    /// The topic remembers this node's last one, so that it can be asked about it.
    pub number: u64,
    pub append: &'a Append,
    /// Encoded keys for duplicate detection.
    pub keys: Option<Vec<u8>>,
}

/// What a topic assigned to a publish.
pub struct Receipt {
    pub first_id: u64,
    pub ms: u64,
    /// The topic's log keeps the messages.
    pub logged: bool,
    /// Unexpired keys that the limit has displaced.
    pub forgotten: u64,
    /// If the topic has stored the publish as unfinished: an ID before which all are finished.
    pub oldest_unfinished: Option<u64>,
}

impl Batch {
    fn next(turn: &mut Turn<Publish, Deduplicated>) -> Option<Self> {
        let mut merger = Merger::new(MAX_GATHERED, MAX_GATHERED_BYTES);
        let mut entries = turn.next_batch(|publish| merger.accepts(publish))?.into_iter();
        let Entry { item: (mut append, mut keys), reply, .. } = entries.next()?;
        let mut appends = vec![(append.messages.len(), reply)];
        for Entry { item: (next, next_keys), reply, .. } in entries {
            if let (Some(keys), Some(next)) = (&mut keys, next_keys) {
                keys.hashes.extend(next.hashes);
            }
            let shift = append.messages.len() as u32;
            appends.push((next.messages.len(), reply));
            append.messages.extend(next.messages);
            for (into, from) in append.targets.iter_mut().zip(next.targets) {
                into.filtered.extend(from.filtered.into_iter().map(|index| index + shift));
            }
        }
        Some(Self { appends, append, keys })
    }

    fn settle(self, mut result: Result<Deduplicated, EngineError>) {
        let mut from = 0;
        for (count, reply) in self.appends {
            let own = result.as_mut().map_err(|error| error.clone()).map(|all| Deduplicated {
                appended: Appended {
                    message_ids: all.appended.message_ids[from..from + count].to_vec(),
                    publish_time_ms: all.appended.publish_time_ms,
                },
                duplicates: all
                    .duplicates
                    .iter()
                    .filter_map(|at| at.checked_sub(from as u32))
                    .filter(|at| *at < count as u32)
                    .collect(),
                forgotten: std::mem::take(&mut all.forgotten),
            });
            reply.send(own);
            from += count;
        }
    }
}

/// The topic's log keeps which queues left out which messages, for seeking: count, then incarnation, count and indexes each.
fn left_out(targets: &[Target]) -> Vec<u8> {
    let mut out = Vec::new();
    for target in targets.iter().filter(|t| !t.filtered.is_empty()) {
        out.extend_from_slice(&target.queue.incarnation.to_le_bytes());
        out.extend_from_slice(&(target.filtered.len() as u16).to_le_bytes());
        for index in &target.filtered {
            out.extend_from_slice(&(*index as u16).to_le_bytes());
        }
    }
    out
}

/// Which snapshots the last publish of a lane came too late for, where it is this one; `landline_put` says how it is noted.
fn late_for(last: &Value, number: u64) -> Option<Vec<String>> {
    let Value::BulkString(last) = last else { return None };
    let mut words = std::str::from_utf8(last).ok()?.split(' ').map(str::to_string);
    (words.next()? == number.to_string()).then(|| words.collect())
}

fn whole_chunk(id: u64, append: &Append) -> Result<Part, EngineError> {
    encode_chunk(id, &append.messages, &[]).ok_or_else(|| EngineError::Damaged("an empty publish".into()))
}

fn set(key: &str, id: u64, part: &Part) -> Cmd {
    let mut set = cmd("SET");
    set.arg(format!("{key}:p:{id:016x}")).arg(part.payload.as_slice());
    set
}

impl Node {
    /// Appends, together with others where it can.
    ///
    /// # Errors
    /// What the port says.
    pub async fn append(self: &Arc<Self>, append: Append, keys: Option<Keys>) -> Result<Deduplicated, EngineError> {
        let key: Arc<str> = topic_key(&append.topic).into();
        let publisher = {
            let mut publishers = self.publishers.lock();
            let new = || Arc::new(Publisher { slot: slot_of(&key), key: key.clone(), batcher: Arc::default() });
            publishers.entry(key.clone()).or_insert_with(new).clone()
        };
        let (ticket, turn) = publisher.batcher.push((append, keys));
        if let Some(mut turn) = turn {
            let node = self.clone();
            tokio::spawn(async move {
                while let Some(batch) = Batch::next(&mut turn) {
                    let result = match &batch.keys {
                        Some(keys) => Box::pin(node.publish_once(&publisher, &batch.append, keys)).await,
                        None => node.publish_all(&publisher, &batch.append).await,
                    };
                    batch.settle(result);
                }
            });
        }
        match ticket.await {
            Err(EngineError::Full(reason)) => Err(Box::pin(self.explain_full(reason)).await),
            result => result,
        }
    }

    async fn publish_all(&self, publisher: &Publisher, append: &Append) -> Result<Deduplicated, EngineError> {
        let published = self.publish(publisher, &Attempt { number: self.publish_number(), append, keys: None }).await?;
        let receipt = published.map_err(|_| EngineError::Damaged("unexpected response to a publish".into()))?;
        let message_ids = (receipt.first_id..).take(append.messages.len()).collect();
        Ok(Appended { message_ids, publish_time_ms: receipt.ms }.into())
    }

    /// Returns once the messages, or what the obstacle reports, are durable.
    pub(super) async fn publish(
        &self,
        publisher: &Publisher,
        attempt: &Attempt<'_>,
    ) -> Result<Result<Receipt, Obstacle>, EngineError> {
        let published = if self.shards.is_cluster() {
            self.publish_in_steps(publisher, attempt).await
        } else {
            self.publish_at_once(publisher, attempt).await
        };
        match published {
            // It has other versions of its route now.
            Err(EngineError::Gone) if self.reopen_here(&publisher.key).await? => Err(EngineError::Stale),
            published => published,
        }
    }

    fn read_receipt(
        &self,
        publisher: &Publisher,
        attempt: &Attempt,
        (head, rest): &(Bytes, Vec<Value>),
    ) -> Result<Result<Receipt, Obstacle>, EngineError> {
        if head.is_empty() {
            return Obstacle::read(&publisher.key, rest).map(Err);
        }
        let mut from = Reader(head);
        let (first_id, ms) = (from.u64()?, from.u64()?);
        self.observe(from.u64()?);
        let (logged, forgotten, oldest) = (from.u8()? == 1, from.u64()?, from.u64()?);
        let oldest_unfinished = (attempt.keys.is_some() && self.shards.is_cluster()).then_some(oldest);
        Ok(Ok(Receipt { first_id, ms, logged, forgotten, oldest_unfinished }))
    }

    /// All keys are on one server: one transaction writes the payload and takes it into every queue.
    async fn publish_at_once(
        &self,
        publisher: &Publisher,
        attempt: &Attempt<'_>,
    ) -> Result<Result<Receipt, Obstacle>, EngineError> {
        let append = attempt.append;
        let mark = self.shards.mark_publish(publisher.slot, &publisher.key).await?;
        let id = self.payload_id();
        let whole = whole_chunk(id, append)?;
        let mut commands = vec![set(&publisher.key, id, &whole)];
        let keys: Vec<String> = append.targets.iter().map(|t| queue_key(&t.queue)).collect();
        let mut names = vec![&*publisher.key];
        names.extend(keys.iter().map(String::as_str));
        let mut call = function_over("landline_publish", &names);
        call.arg(self.header(0)).arg(append.route_version).arg(append.messages.len()).arg(self.node_hex()).arg(attempt.number);
        call.arg(whole.description.as_slice()).arg(left_out(&append.targets));
        let mut takers = (append.targets.iter().filter(|t| t.filtered.is_empty()).count() as u32).to_le_bytes().to_vec();
        append.targets.iter().for_each(|target| takers.extend(self.queue(&target.queue).seen().to_le_bytes()));
        call.arg(takers);
        for (target, key) in append.targets.iter().zip(&keys) {
            if target.filtered.is_empty() {
                call.arg("");
                continue;
            }
            let id = self.payload_id();
            match encode_chunk(id, &append.messages, &target.filtered) {
                Some(part) => {
                    commands.push(set(key, id, &part));
                    call.arg(part.description.as_slice());
                }
                None => {
                    call.arg("-");
                }
            }
        }
        call.arg(&attempt.keys);
        commands.push(call);
        let request = Request::Atomic(commands);
        let answer = self.send_once(publisher, attempt.number, &request).await?;
        let receipt = self.read_receipt(publisher, attempt, &answer)?;
        for (target, head) in append.targets.iter().zip(&answer.1).filter(|_| receipt.is_ok()) {
            let head = bytes(head)?;
            if !head.is_empty() {
                self.take_short_head(&self.queue(&target.queue), head)?;
            }
        }
        self.barrier(publisher.slot, &publisher.key, mark).await?;
        Ok(receipt)
    }

    /// Sends a publish; when its answer is lost, asks whether it happened before it is sent again.
    async fn send_once(&self, publisher: &Publisher, number: u64, request: &Request) -> Result<(Bytes, Vec<Value>), Failure> {
        let started = tokio::time::Instant::now();
        let malformed = |error: EngineError| Failure::Lost(error.to_string());
        let mut lost = false;
        loop {
            if lost {
                let mut asked = function("landline_published", &[&publisher.key]);
                asked.arg(self.header(0)).arg(self.node_hex()).arg(number);
                match self.shards.call(publisher.slot, &Request::One(asked)).await {
                    Ok(values) => {
                        let found = values.first().map(bytes).transpose().map_err(malformed)?.unwrap_or_default();
                        if !found.is_empty() {
                            return Ok((Bytes::copy_from_slice(found), Vec::new()));
                        }
                    }
                    Err(Failure::Lost(text) | Failure::Unsent(text)) if started.elapsed() >= RETRY_FOR => {
                        return Err(Failure::Lost(text));
                    }
                    Err(Failure::Lost(_) | Failure::Unsent(_)) => {
                        tokio::time::sleep(RETRY_PAUSE).await;
                        continue;
                    }
                    Err(failure) => return Err(failure),
                }
            }
            match self.shards.call(publisher.slot, request).await {
                Ok(values) => {
                    let list = array(values).map_err(malformed)?;
                    let head = list.first().map(bytes).transpose().map_err(malformed)?.unwrap_or_default();
                    return Ok((Bytes::copy_from_slice(head), list.into_iter().skip(1).collect()));
                }
                Err(Failure::Lost(text)) if started.elapsed() >= RETRY_FOR => return Err(Failure::Lost(text)),
                Err(Failure::Lost(_)) => lost = true,
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Gets IDs and a publish time from the topic, reserving a new block of IDs if it needs one. See `lua/ids.lua`.
    async fn begin_publish(&self, publisher: &Publisher, attempt: &Attempt<'_>) -> Result<(Bytes, Vec<Value>), EngineError> {
        let (append, count) = (attempt.append, attempt.append.messages.len());
        let (mut first, mut size) = (0, 0);
        for _ in 0..RESERVATION_ATTEMPTS {
            let mut call = function("landline_begin_publish", &[&publisher.key]);
            call.arg(self.header(0)).arg(append.route_version).arg(count).arg(self.node_hex()).arg(attempt.number);
            call.arg(first).arg(size);
            let request = if let Some(keys) = &attempt.keys {
                let id = self.payload_id();
                let mut store = cmd("HSET");
                store.arg(format!("{}:di", publisher.key)).arg(format!("p:{id:016x}")).arg(whole_chunk(id, append)?.payload);
                call.arg(keys).arg(&id.to_be_bytes()[..]).arg(encode_targets(append)?);
                Request::Atomic(vec![store, call])
            } else {
                Request::One(call)
            };
            match self.send_once(publisher, attempt.number, &request).await {
                Err(Failure::Refused(code, last_id)) if code == "LLIDS" => {
                    // Nodes of release 0.1.0 take IDs from the clock, and can overtake a small block before it arrives.
                    size = (count * PUBLISHES_PER_BLOCK).max(MIN_BLOCK).max(size * 4);
                    first = self.reserve_ids(&last_id, size).await?;
                }
                response => return Ok(response?),
            }
        }
        Err(EngineError::Unavailable(format!("cannot reserve message IDs for {}", publisher.key)))
    }

    async fn reserve_ids(&self, last_id: &str, size: usize) -> Result<i64, EngineError> {
        let mark = self.mark(slot_of(CATALOG)).await?;
        let mut call = function("landline_reserve_ids", &[CATALOG]);
        call.arg(self.header(0)).arg(last_id).arg(size);
        let Some(Value::Int(first)) = self.catalog(call).await?.pop() else {
            return Err(EngineError::Damaged("unexpected response to a reservation of message IDs".into()));
        };
        self.barrier(slot_of(CATALOG), CATALOG, mark).await?;
        Ok(first)
    }

    /// Publishes in a Cluster: the topic assigns IDs and a time, and then each queue gets its copy.
    async fn publish_in_steps(
        &self,
        publisher: &Publisher,
        attempt: &Attempt<'_>,
    ) -> Result<Result<Receipt, Obstacle>, EngineError> {
        let mut mark = self.shards.mark_publish(publisher.slot, &publisher.key).await?;
        let receipt = self.read_receipt(publisher, attempt, &self.begin_publish(publisher, attempt).await?)?;
        if attempt.keys.is_some() {
            // If a failover lost the keys after a queue had got its copy, a retry would add another.
            self.barrier(publisher.slot, &publisher.key, mark.take()).await?;
        }
        if let Ok(receipt) = &receipt {
            self.distribute(publisher, attempt.append, attempt.number, receipt).await?;
        }
        self.barrier(publisher.slot, &publisher.key, mark).await?;
        Ok(receipt)
    }

    /// Gives each queue of a Cluster, and the topic's log, its copy.
    ///
    /// The publish fails if any queue does, and the client's retry has new IDs. So that retries do not pile copies into the healthy
    /// queues, a queue that failed last time gets its copy first, and the others only if that succeeds.
    pub(super) async fn distribute(
        &self,
        publisher: &Publisher,
        append: &Append,
        number: u64,
        receipt: &Receipt,
    ) -> Result<(), EngineError> {
        let (mut first, mut rest) = (Vec::new(), Vec::new());
        for target in &append.targets {
            let (id, queue) = (self.payload_id(), self.queue(&target.queue));
            if let Some(part) = encode_chunk(id, &append.messages, &target.filtered) {
                let steps = if queue.put_failed.load(Ordering::Relaxed) { &mut first } else { &mut rest };
                steps.push(async move {
                    let put = self.put(publisher, &queue, (id, part), number, receipt).await;
                    queue.put_failed.store(put.is_err(), Ordering::Relaxed);
                    put
                });
            }
        }
        join_all(first).await.into_iter().collect::<Result<(), _>>()?;
        let puts = async { join_all(rest).await.into_iter().collect::<Result<(), _>>() };
        if receipt.oldest_unfinished.is_none() {
            let (puts, log) = join(puts, self.end_publish(publisher, append, receipt)).await;
            return puts.and(log);
        }
        puts.await?;
        // Without a log entry this step need not be durable: at worst, the publish is finished once more.
        let mark = if receipt.logged { self.mark(publisher.slot).await? } else { None };
        self.end_publish(publisher, append, receipt).await?;
        self.barrier(publisher.slot, &publisher.key, mark).await
    }

    /// Adds a publish to the topic's log if that keeps it, and ends it if it is unfinished.
    async fn end_publish(&self, publisher: &Publisher, append: &Append, receipt: &Receipt) -> Result<(), EngineError> {
        let is_unfinished = receipt.oldest_unfinished.is_some();
        let request = if receipt.logged {
            let id = self.payload_id();
            let whole = whole_chunk(id, append)?;
            let mut call = function("landline_put_log", &[&publisher.key]);
            call.arg(self.header(0)).arg(receipt.first_id).arg(receipt.ms).arg(whole.description.as_slice());
            call.arg(left_out(&append.targets)).arg(is_unfinished);
            Request::Atomic(vec![set(&publisher.key, id, &whole), call])
        } else if is_unfinished {
            let mut call = function("landline_finish_publish", &[&publisher.key]);
            call.arg(self.header(0)).arg(receipt.first_id);
            Request::One(call)
        } else {
            return Ok(());
        };
        self.shards.call(publisher.slot, &request).await?;
        Ok(())
    }

    /// Puts a chunk, which is named by its payload, into a queue.
    async fn put(
        &self,
        publisher: &Publisher,
        queue: &QueueView,
        (id, mut part): (u64, Part),
        number: u64,
        receipt: &Receipt,
    ) -> Result<(), EngineError> {
        let mark = self.shards.mark_publish(queue.slot, &queue.key).await?;
        let lane = self.node_hex();
        let mut call = function("landline_put", &[&queue.key]);
        call.arg(self.header(queue.seen())).arg(&lane).arg(number).arg(receipt.first_id).arg(receipt.ms);
        call.arg(part.description.as_slice()).arg(receipt.oldest_unfinished);
        let request = Request::Atomic(vec![set(&queue.key, id, &part), call]);
        let started = tokio::time::Instant::now();
        let (mut lost, mut reopened) = (false, false);
        let snapshots = loop {
            if lost {
                let mut asked = cmd("HGET");
                asked.arg(format!("{}:w", queue.key)).arg(&lane);
                if let Ok(values) = self.shards.call(queue.slot, &Request::One(asked)).await
                    && let Some(snapshots) = values.first().and_then(|last| late_for(last, number))
                {
                    break snapshots;
                }
            }
            match self.shards.call(queue.slot, &request).await {
                Ok(values) => {
                    let list = array(values)?;
                    self.take_head(queue, &list)?;
                    let unknown = || EngineError::Damaged("unexpected response to a put request".into());
                    break list.get(3).and_then(|last| late_for(last, number)).ok_or_else(unknown)?;
                }
                // A queue that was deleted meanwhile takes nothing.
                Err(Failure::Refused(code, _)) if code == "LLGONE" => {
                    if reopened || !self.reopen_here(&queue.key).await? {
                        return Ok(());
                    }
                    reopened = true;
                }
                Err(Failure::Lost(_)) if started.elapsed() < RETRY_FOR => {
                    lost = true;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(failure) => return Err(failure.into()),
            }
        };
        for snapshot in snapshots {
            let id = self.payload_id();
            part.rename(id);
            let mut call = function("landline_put_snapshot", &[&publisher.key]);
            call.arg(self.header(0)).arg(receipt.first_id).arg(receipt.ms).arg(part.description.as_slice()).arg(snapshot);
            call.arg(receipt.oldest_unfinished.is_some());
            self.shards.call(publisher.slot, &Request::Atomic(vec![set(&publisher.key, id, &part), call])).await?;
        }
        self.barrier(queue.slot, &queue.key, mark).await
    }

    /// Forgets the publishers of topics nobody publishes to.
    pub fn forget_idle_publishers(&self) {
        self.publishers.lock().retain(|_, p| Arc::strong_count(p) > 1 || p.batcher.is_busy());
    }
}
