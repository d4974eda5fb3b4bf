//! Counts the due and the scheduled messages of a delayed subscription, and finds the one that has been due longest.
//!
//! The engine counts the messages that are deferred. The times of the others are known only from their attributes, so a census
//! reads them, without leasing. Its cost therefore follows the backlog, and not the number of scheduled messages.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use bytes::Bytes;

use crate::{
    broker::{
        DeliveryState, Engine, EngineError, Listing, Peek, PeekRequest, Peeked, QueueRef, ScheduleStats,
        engine::room::{Cost, Fetched, Room},
    },
    budget::{Account, Permit},
    connector::SubscriptionEntry,
    rules::delay::{Due, Timetable},
};

const PAGE_MESSAGES: u64 = 1000;
const PAGE_BYTES: u64 = 1 << 20;
const COST: Cost = Cost { copies: 1, per_message: 256 };
const MEMORY_TIMEOUT: Duration = Duration::from_secs(5);
/// The messages of any further ordering keys count by their own times.
const MAX_KEYS: usize = 200_000;
/// A snapshot reads this much to find the oldest due message. Missing it only lengthens the snapshot's life.
const OLDEST_SEARCH_BYTES: usize = 16 << 20;
/// Stands for the time of a key that waits.
const WAITING: u64 = u64::MAX;

pub(in crate::connector) struct Census<'a> {
    pub broker: &'a dyn Engine,
    pub entry: &'a SubscriptionEntry,
    pub timetable: &'a Timetable,
    pub memory: &'a Account,
    /// Chooses the time that counts where a due time is not known exactly.
    pub pick_ms: fn(Due) -> u64,
}

#[derive(Default)]
pub(in crate::connector) struct Counts {
    /// What the engine reported at the start.
    pub engine: ScheduleStats,
    pub due: u64,
    /// Scheduled messages among those that were read.
    pub early: u64,
    /// Those of them that a lease would add to the deferred ones.
    pub deferrable: u64,
    /// Messages that a lease would drop, because they have expired or are not for the subscription.
    pub dropped: u64,
    pub oldest_due_ms: Option<u64>,
    /// The earliest time that one of the scheduled messages that were read waits for.
    pub next_due_ms: Option<u64>,
    /// The memory that all messages that were read would take together.
    pub read_bytes: usize,
    /// Of the last message that was read.
    published_ms: u64,
    /// The latest time of each key so far.
    keys: HashMap<u64, u64>,
    /// The keys whose unlisted messages may be due.
    open_keys: HashSet<u64>,
}

impl Counts {
    pub fn of(engine: ScheduleStats) -> Self {
        Self { engine, ..Self::default() }
    }

    /// Whether no further message can have been due longer, or enough have been read in search of one.
    pub fn has_oldest(&self) -> bool {
        self.oldest_due_ms.is_some_and(|oldest_ms| oldest_ms <= self.published_ms || self.read_bytes > OLDEST_SEARCH_BYTES)
    }

    fn add(&mut self, peeked: &Peeked, census: &Census<'_>, now_ms: u64) {
        let timetable = census.timetable;
        let timing = timetable.timing_of_stored(&peeked.message, now_ms);
        self.published_ms = timing.published_ms;
        if !census.entry.accepts_stored(&peeked.message) || timetable.has_expired(&timing, now_ms) {
            self.dropped += 1;
            return;
        }

        let key = timing.key.filter(|key| self.keys.len() < MAX_KEYS || self.keys.contains_key(key));
        let key = key.filter(|_| peeked.standing != DeliveryState::Dead);
        let ahead_ms = key.and_then(|key| self.keys.get(&key).copied());
        let waits = match peeked.standing {
            DeliveryState::Leased { .. } | DeliveryState::Dead => false,
            DeliveryState::Delayed { .. } if peeked.failures > 0 => false,
            // The message ahead of it was not listed, so that is deferred.
            DeliveryState::InLine if key.is_some() && ahead_ms.is_none() && self.engine.unlisted > 0 => true,
            _ => timing.wait_until_ms > now_ms || ahead_ms == Some(WAITING),
        };

        if waits {
            if let Some(key) = key.filter(|_| peeked.sequence < self.engine.cursor) {
                self.open_keys.remove(&key);
            }
            self.keys.extend(key.map(|key| (key, WAITING)));
            self.early += 1;
            self.next_due_ms = self.next_due_ms.into_iter().chain([timing.wait_until_ms]).filter(|ms| *ms > now_ms).min();
            self.deferrable += u64::from(ahead_ms.is_none());
            return;
        }

        let due_ms = (census.pick_ms)(timetable.history.key_waits.due(&timing)).max(ahead_ms.unwrap_or(0)).min(now_ms);
        self.keys.extend(key.map(|key| (key, due_ms)));
        self.due += 1;
        self.oldest_due_ms = Some(self.oldest_due_ms.map_or(due_ms, |oldest_ms| oldest_ms.min(due_ms)));
    }
}

impl Census<'_> {
    /// Ends early, with partial counts, once `is_enough` holds.
    pub async fn take(&self, is_enough: fn(&Counts) -> bool) -> Result<Counts, EngineError> {
        let counts = self.read(self.broker.schedule_stats(&self.entry.queue, Listing::Heads).await?, is_enough).await?;
        if is_enough(&counts) || counts.open_keys.is_empty() {
            return Ok(counts);
        }
        drop(counts);

        let mut engine = self.broker.schedule_stats(&self.entry.queue, Listing::All).await?;
        if !engine.cut_keys.is_empty() {
            engine.list_everything();
        }
        self.read(engine, is_enough).await
    }

    async fn read(&self, mut engine: ScheduleStats, is_enough: fn(&Counts) -> bool) -> Result<Counts, EngineError> {
        let now_ms = self.broker.now_ms();
        let listed = std::mem::take(&mut engine.listed);
        // Publishers must not keep the census from ending.
        let mut left = engine.stats.undelivered_messages;
        let open_keys = engine.cut_keys.drain(..).collect();
        let mut counts = Counts { open_keys, ..Counts::of(engine) };

        let mut next = listed.next(0);
        while let Some(from) = next.filter(|_| left > 0 && !is_enough(&counts)) {
            let last = listed.iter_from(from).take_while(|offset| *offset < from + PAGE_MESSAGES).last().unwrap_or(from);
            let max_messages = (last - from + 1) as usize;
            let request = PeekRequest { queue: self.entry.queue.clone(), from, max_messages, max_bytes: PAGE_BYTES };
            let (page, _permit) = peek(self.broker, self.memory, request).await?;

            for peeked in &page.messages {
                counts.read_bytes += peeked.message.len() + COST.per_message;
                if left > 0 && listed.contains(peeked.sequence) {
                    counts.add(peeked, self, now_ms);
                    left -= 1;
                }
            }
            next = page.next.and_then(|next| listed.next(next));
            tokio::task::yield_now().await;
        }
        Ok(counts)
    }
}

async fn peek(broker: &dyn Engine, memory: &Account, request: PeekRequest) -> Result<(Peek, Option<Permit>), EngineError> {
    match broker.peek(request, Room::new(memory.permit(), COST, MEMORY_TIMEOUT)).await? {
        Fetched { value, memory: Ok(permit) } => Ok((value, permit)),
        _ => Err(EngineError::Unavailable("no memory to read the delivery times of the backlog".into())),
    }
}

/// Shows `visit` the unacknowledged messages in the order of publishing, until it returns false.
pub(super) async fn read_backlog(
    broker: &dyn Engine,
    memory: &Account,
    queue: &QueueRef,
    mut visit: impl FnMut(&Bytes) -> bool,
) -> Result<(), EngineError> {
    let mut next = Some(0);
    // The first message is often the only one needed.
    let mut max_messages = 1;
    while let Some(from) = next {
        let request = PeekRequest { queue: queue.clone(), from, max_messages, max_bytes: PAGE_BYTES };
        let (page, _permit) = peek(broker, memory, request).await?;
        if !page.messages.iter().all(|peeked| visit(&peeked.message)) {
            break;
        }

        if !page.messages.is_empty() {
            max_messages = PAGE_MESSAGES as usize;
        }
        next = page.next;
        tokio::task::yield_now().await;
    }
    Ok(())
}
