//! Publishing in a Redis Cluster, where a topic and its queues are in different slots and no call can write to all of them.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::future::{join, join_all};
use redis::{Value, cmd};

use super::{Attempt, Publisher, RETRY_FOR, RETRY_PAUSE, Receipt, left_out, set, whole_chunk};
use crate::broker::{
    Append, EngineError, Target,
    redis::{
        codec::{Part, encode_chunk},
        connection::{Failure, Request},
        deduplication::{Obstacle, encode_targets},
        library::function,
        node::{Node, array},
        queue::QueueView,
        records::CATALOG,
        slots::slot_of,
    },
};

/// In a Cluster, a topic reserves IDs for this many publishes like the current one, and at least `MIN_BLOCK`.
const PUBLISHES_PER_BLOCK: usize = 64;
const MIN_BLOCK: usize = 4096;
const RESERVATION_ATTEMPTS: usize = 8;
/// Each subscription gets a copy of the messages, and the memory budget counts only the request.
const COPIES_IN_FLIGHT_BYTES: usize = 4 << 20;

/// Which snapshots the last publish of a lane came too late for, where it is this one; `landline_put` says how it is noted.
fn late_for(last: &Value, number: u64) -> Option<Vec<String>> {
    let Value::BulkString(last) = last else { return None };
    let mut words = std::str::from_utf8(last).ok()?.split(' ').map(str::to_string);
    (words.next()? == number.to_string()).then(|| words.collect())
}

impl Node {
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
    pub(super) async fn publish_in_steps(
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
    pub(in crate::broker::redis) async fn distribute(
        &self,
        publisher: &Publisher,
        append: &Append,
        number: u64,
        receipt: &Receipt,
    ) -> Result<(), EngineError> {
        let has_failed = |target: &&Target| self.queue(&target.queue).put_failed.load(Ordering::Relaxed);
        let (first, rest): (Vec<_>, Vec<_>) = append.targets.iter().partition(has_failed);
        self.put_copies(publisher, append, &first, number, receipt).await?;
        let puts = self.put_copies(publisher, append, &rest, number, receipt);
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

    /// Writes as many copies at once as [`COPIES_IN_FLIGHT_BYTES`] allows.
    async fn put_copies(
        &self,
        publisher: &Publisher,
        append: &Append,
        targets: &[&Target],
        number: u64,
        receipt: &Receipt,
    ) -> Result<(), EngineError> {
        let mut puts = Vec::new();
        let mut bytes = 0;
        for target in targets {
            let id = self.payload_id();
            let Some(part) = encode_chunk(id, &append.messages, &target.filtered) else { continue };
            let queue = self.queue(&target.queue);
            bytes += part.payload.len();
            puts.push(async move {
                let put = self.put(publisher, &queue, (id, part), number, receipt).await;
                queue.put_failed.store(put.is_err(), Ordering::Relaxed);
                put
            });
            if bytes >= COPIES_IN_FLIGHT_BYTES {
                join_all(std::mem::take(&mut puts)).await.into_iter().collect::<Result<(), _>>()?;
                bytes = 0;
            }
        }
        join_all(puts).await.into_iter().collect()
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
}
