//! A Redis stream as a sink: appends a subscription's messages in backlog order, and acknowledges them once they are durable.
//!
//! Leasing alone does not give that order: a failed node's messages stay leased for a while, and the broker then interleaves them
//! with newer ones. The sink therefore keeps messages until a peek shows that they are the oldest of the backlog.

use std::{
    cmp::Reverse,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    BATCH_BYTES, BATCH_MESSAGES, entry,
    lock::{Halt, LockedStream},
};
use crate::{
    broker::{
        DeliveryState, Leased, PeekRequest, Peeked,
        engine::{
            room::{Cost, Room},
            streams::Direction,
        },
    },
    connector::{
        ConnectorConfig, SubscriptionEntry,
        delivery::{
            Delivery,
            batch::{LeaseBatch, Verdict},
            consumer::Wanted,
            profile::Profile,
            sink::{Limits, SerialSink, Supply},
            subscription_state::SubscriptionState,
        },
        observer::meters::DeliveryType,
    },
    rules::flow_control::fitting,
};

/// Used instead of the subscription's ack deadline, because a takeover waits for it.
const LEASE_MS: u64 = 10_000;
/// How often an idle stream is trimmed and its lock renewed.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// Only a backlog that earlier subscribers have shuffled can reach these limits. It is then appended in per-key order.
const MAX_KEPT_MESSAGES: usize = 20_000;
const MAX_KEPT_BYTES: usize = 64 << 20;

pub(super) struct Outbound {
    delivery: Arc<Delivery>,
    target: LockedStream,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// How many entries the next append may add.
    capacity: usize,
    /// The end of the delay after a delivery that moved nothing.
    not_before: Option<Instant>,
}

fn is_full(kept: &LeaseBatch) -> bool {
    kept.messages.len() >= MAX_KEPT_MESSAGES || kept.bytes() >= MAX_KEPT_BYTES
}

fn is_leased(peeked: &Peeked) -> bool {
    matches!(peeked.standing, DeliveryState::Leased { .. })
}

impl SerialSink for Outbound {
    /// A message is in memory as it was read, as an entry, and in the command that appends it.
    const PROFILE: &'static Profile = &Profile::delivering(DeliveryType::RedisStream, Cost { copies: 3, per_message: 512 });

    fn serves(options: &ConnectorConfig, entry: &SubscriptionEntry) -> bool {
        options.is_bridged(&entry.subscription)
    }

    async fn limits(&self, entry: &SubscriptionEntry, kept: &mut LeaseBatch) -> Limits {
        let not_before = self.state.lock().not_before.filter(|at| *at > Instant::now());
        let (deliveries, messages, recheck_at) = match not_before {
            Some(at) => (0, 0, at),
            None => match self.messages_to_lease(entry, kept).await {
                Ok(messages) => (1, messages, Instant::now() + IDLE_INTERVAL),
                Err(halt) => (0, 0, self.halt(&halt, kept)),
            },
        };
        // A lower in-flight limit could be reached before the oldest message is leased.
        let wanted =
            Wanted { messages, bytes: BATCH_BYTES as u64, deadline_ms: LEASE_MS, max_inflight: 2 * MAX_KEPT_MESSAGES as u64 };
        Limits { deliveries, wanted, recheck_at: Some(recheck_at) }
    }

    async fn deliver(&self, entry: &SubscriptionEntry, batch: &mut LeaseBatch, supply: Supply) -> Vec<Verdict> {
        // After a seek a message can be here twice, and only its later lease is valid.
        batch.messages.sort_by_key(|leased| (leased.token.sequence, Reverse(leased.token.lease)));
        batch.messages.dedup_by_key(|leased| leased.token.sequence);
        self.append_oldest(entry, batch, supply).await.unwrap_or_else(|halt| {
            self.halt(&halt, batch);
            vec![Verdict::Keep; batch.messages.len()]
        })
    }

    async fn close(&self) {
        self.target.unlock().await;
    }
}

impl Outbound {
    pub fn open(delivery: Arc<Delivery>, subscription: &SubscriptionState) -> Option<Self> {
        let stream = delivery.node.broker.redis_extras()?.native_stream(Direction::Outbound, &subscription.queue.channel)?;
        Some(Self {
            delivery,
            target: LockedStream::new(stream, subscription.meter.redis_stream.clone()),
            state: Mutex::default(),
        })
    }

    /// Returns when to try again.
    fn halt(&self, halt: &Halt, kept: &mut LeaseBatch) -> Instant {
        if matches!(halt, Halt::Standby) {
            kept.release();
        }
        *self.state.lock().not_before.insert(Instant::now() + self.target.halted(halt))
    }

    async fn messages_to_lease(&self, entry: &SubscriptionEntry, kept: &LeaseBatch) -> Result<usize, Halt> {
        let capacity = self.delivery.node.options.redis_streams_max_length.saturating_sub(self.target.lock().await?);
        self.target.meter.paused.store(u64::from(capacity == 0), Relaxed);
        let capacity = capacity.min(BATCH_MESSAGES as u64) as usize;
        self.state.lock().capacity = capacity;
        if capacity == 0 {
            return Err(Halt::Blocked);
        }
        if entry.controls.delay.is_some() {
            return Ok(if kept.is_empty() { capacity } else { 0 });
        }
        let is_kept = |oldest: &Peeked| kept.messages.iter().any(|leased| leased.token.sequence == oldest.sequence);
        match self.peek(entry, 1).await?.first() {
            Some(oldest) if is_leased(oldest) && is_kept(oldest) => Ok(0),
            Some(oldest) if !matches!(oldest.standing, DeliveryState::Waiting | DeliveryState::InLine) => {
                // Unlike a peek, this processes expired leases and backoffs.
                self.delivery.node.broker.stats(&entry.queue).await?;
                Err(Halt::Blocked)
            }
            _ => Ok(if is_full(kept) { 0 } else { capacity }),
        }
    }

    /// `batch` is sorted by sequence.
    async fn append_oldest(
        &self,
        entry: &SubscriptionEntry,
        batch: &mut LeaseBatch,
        supply: Supply,
    ) -> Result<Vec<Verdict>, Halt> {
        let capacity = self.state.lock().capacity;
        // With delayed delivery, the entries are in the order in which their messages became due.
        let is_delayed = entry.controls.delay.is_some();
        let oldest = if is_delayed { Vec::new() } else { self.peek(entry, batch.messages.len().min(capacity)).await? };
        // A seek or retention has removed the earlier ones.
        let is_removed = |kept: &Leased| !is_delayed && oldest.first().is_none_or(|first| kept.token.sequence < first.sequence);
        let removed = batch.messages.partition_point(is_removed);
        let rest = &batch.messages[removed..];
        let mut count =
            oldest.iter().zip(rest).take_while(|(old, kept)| is_leased(old) && old.sequence == kept.token.sequence).count();
        if count == 0 && (is_delayed || is_full(batch) || supply == Supply::Blocked) {
            count = fitting(rest.iter().take(capacity).map(|kept| kept.message.len()), BATCH_BYTES as u64);
        } else if count == 0 && supply == Supply::Exhausted {
            // The oldest message may be waiting for kept messages with its ordering key.
            self.halt(&Halt::Blocked, batch);
            return Ok(Vec::new());
        }
        let entries: Vec<_> = rest[..count].iter().map(|kept| entry::from_message(&kept.message)).collect::<Result<_, _>>()?;
        if count > 0 {
            self.target.stream.append(&entries).await?.then_some(()).ok_or(Halt::Standby)?;
            self.target.transferred(count);
        }
        Ok([vec![Verdict::Release; removed], vec![Verdict::Ack; count], vec![Verdict::Keep; rest.len() - count]].concat())
    }

    async fn peek(&self, entry: &SubscriptionEntry, max_messages: usize) -> Result<Vec<Peeked>, Halt> {
        let request = PeekRequest { queue: entry.queue.clone(), from: 0, max_messages, max_bytes: 2 * BATCH_BYTES as u64 };
        Ok(self.delivery.node.broker.peek(request, Room::without_contents()).await?.value.messages)
    }
}
