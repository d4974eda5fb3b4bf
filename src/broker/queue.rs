//! One subscription's queue: a deterministic state machine over its topic's index. Time is an argument, nothing waits and
//! nothing is read or written here, so the same code serves live calls, recovery from the log and the property tests.
//!
//! A message of the queue is in exactly one place: acknowledged; fresh (not looked at yet, at or after `cursor`); leased;
//! ready or delayed for redelivery; deferred until its time; parked in the line of its ordering key; or dead, waiting to be forwarded.
//!
//! Fresh messages are ranges in a [`SeqSet`] and take no memory of their own. With [`Packing`], neither do most of those that wait
//! behind a key or for redelivery. Every operation is preceded by [`Queue::prepare`], which tells the engine which blocks of the
//! index to load.

mod backlog;
mod credits;
mod dead;
mod deferring;
mod delay;
mod due;
pub mod format1;
mod history;
mod holdings;
mod late_acks;
pub mod leases;
mod leasing;
mod location;
mod ordering;
mod outages;
mod packed;
mod peek;
mod prepare;
mod seek;
mod seq_map;
mod settling;
mod spill;
mod stored;
pub mod topic_log;
mod transfer;
mod unread;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
};

use serde::{Deserialize, Serialize};

use self::{
    bits::block_of,
    late_acks::LateAcks,
    leases::{Lease, Leases},
    seq_map::SeqMap,
    topic_log::TopicLog,
};
use crate::broker::{
    Demand, KeyWindows, LeaseToken, QueueConfig, QueueStats,
    common::{cooldown::Cooldown, fair_share::FairShare},
};
pub(crate) use crate::broker::{SeqSet, common::bits};
pub use deferring::{Deferred, StoredDeferred};
pub use delay::Schedule;
pub use history::lease_number_at;
pub use holdings::Holdings;
use leasing::Pick;
pub use location::Location;
use ordering::Keys;
pub use ordering::{EARLY_ACKS, Preempted, early_ack_deadline_ms};
use packed::Packed;
pub use packed::Packing;
pub use peek::Seen;
pub use prepare::Need;
pub use seek::SnapshotState;
pub use spill::Redelivery;
pub use stored::{StoredPacked, StoredQueue};
pub use transfer::TRANSFER;

/// How long, and for how many messages, the lease that acknowledged a redelivered message is remembered, so that a repeated
/// exactly-once acknowledgement is told from a stale one. Clients repeat an acknowledgement for up to 10 minutes.
const SETTLED_MS: u64 = 600_000;
const MAX_SETTLED: usize = 100_000;

// Estimated heap bytes, including the spare capacity of collections, of a lease, a message awaiting redelivery, an ordering key
// in use and a message parked behind its key.
const LEASE_BYTES: u64 = 128;
const RETRY_BYTES: u64 = 144;
const KEY_BYTES: u64 = 320;
const PARKED_BYTES: u64 = 16;

/// What a call did to others: budgets freed, sessions to wake.
#[derive(Debug, Default)]
pub struct Effects {
    /// (session, messages, bytes) no longer outstanding.
    pub credits: Vec<(u64, usize, u64)>,
    /// Sessions that have an ordering key's next messages to themselves.
    pub wake: Vec<u64>,
    /// There may be something for any session.
    pub available: bool,
    /// There are dead letters to forward.
    pub dead: bool,
    /// Messages that a seek added and the queue did not have. The engine must apply the queue's filter to them.
    pub adopted: SeqSet,
    /// A lease call stopped at a block that is not loaded, or after parking many messages.
    pub stalled: bool,
}

impl Effects {
    fn credit(&mut self, session: u64, bytes: u64) {
        match self.credits.last_mut() {
            Some(last) if last.0 == session => {
                last.1 += 1;
                last.2 += bytes;
            }
            _ => self.credits.push((session, 1, bytes)),
        }
    }
}

/// Where a message that was delivered before, or was given back, is now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Place {
    Leased,
    /// Waiting its turn, at this position of `ready`.
    Ready(i64),
    /// Waiting for its backoff to end.
    Delayed(u64),
    /// In the line of its ordering key.
    Line,
    Dead,
}

/// What is remembered of a message beyond the bitmaps; only redelivered or returned messages have one.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Retry {
    /// Failed deliveries, for the backoff.
    failures: u32,
    /// Failed deliveries while there was a dead-letter policy.
    counted: u32,
    place: Place,
    /// The lease that ended only because an earlier message of the key failed; 0 for none.
    taken_back: u64,
    /// The lease that was nacked last, or 0. A nack may be repeated: its answer was lost, or told of a failure after it had been
    /// carried out.
    nacked: u64,
}

impl Retry {
    fn at(place: Place) -> Self {
        Self { failures: 0, counted: 0, place, taken_back: 0, nacked: 0 }
    }
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct Dead {
    lease: u64,
    held_until_ms: u64,
    /// As [`Lease::key`].
    key: u64,
}

/// A message picked for delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Picked {
    pub token: LeaseToken,
    pub delivery_attempt: u32,
    pub location: Location,
}

/// Messages that were acknowledged or forwarded as dead letters, for the engine to record.
#[derive(Debug, Default)]
pub struct Removed {
    pub sequences: Vec<u64>,
    /// (sequence, lease) pairs to remember for repeated exactly-once acks. The lease of a dead letter is 0, and that of a
    /// [postponed removal](late_acks) is [`late_acks::POSTPONED`].
    pub settled: Vec<(u64, u64)>,
    /// (sequence, lease) pairs of messages that stay, because they were [acknowledged early](EARLY_ACKS).
    pub early: Vec<(u64, u64)>,
}

impl Removed {
    /// Takes the early acks, as the sequences of each lease number. They must be recorded before the removals.
    pub fn take_early(&mut self) -> BTreeMap<u64, Vec<u64>> {
        let mut by_lease: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for (sequence, lease) in std::mem::take(&mut self.early) {
            by_lease.entry(lease).or_default().push(sequence);
        }
        by_lease
    }
}

/// The part of a [`Demand`] that [`Queue::lease`] needs. It is unrelated to the memory budget.
#[derive(Debug, Clone, Copy)]
pub struct Budget<'a> {
    pub session: u64,
    pub max_messages: usize,
    pub max_bytes: u64,
    pub max_inflight: u64,
    pub deadline_ms: u64,
    pub fair_share: Option<FairShare>,
    pub max_per_line: Option<usize>,
    pub run_length: Option<usize>,
    pub max_per_key: usize,
    pub key_windows: KeyWindows,
    pub cooldown: &'a Cooldown,
    /// The lowest number that the lease may get.
    pub min_lease: u64,
}

impl<'a> Budget<'a> {
    /// The limits of a request from one of several `consumers`, reduced to its share of what is [available](Queue::available).
    pub fn new(request: &'a Demand, available: u64, consumers: usize) -> Self {
        // One entry among the free keys may stand for many messages, and the keys that a session holds are not counted. A share
        // would therefore only split its batch, unless there are several consumers and several entries to divide.
        let share = if consumers > 1 && available > 1 { available.div_ceil(consumers as u64) } else { u64::MAX };
        Self {
            session: request.session.id,
            max_messages: share.min(request.max_messages as u64) as usize,
            max_bytes: request.max_bytes,
            max_inflight: request.max_inflight,
            deadline_ms: request.deadline_ms,
            fair_share: request.fair_share(),
            max_per_line: request.run_length.into_iter().chain(request.max_per_line).min(),
            run_length: request.run_length,
            max_per_key: request.key_limit().unwrap_or(usize::MAX),
            key_windows: request.key_windows,
            cooldown: &request.cooldown,
            min_lease: 0,
        }
    }
}

/// A queue.
#[derive(Debug, Clone)]
pub struct Queue {
    pub config: QueueConfig,
    /// The version of the record that last changed `config`, if the engine notes it here. It is not stored.
    pub record_version: u64,
    pub detached: bool,
    unacked: SeqSet,
    /// With `retain_acked`, every message that a seek can reach, acknowledged or not. Otherwise empty.
    retained: SeqSet,
    /// Bytes of the unacknowledged messages outside the `unmeasured` blocks.
    unacked_bytes: u64,
    /// Blocks whose bytes have not been counted since the last seek.
    unmeasured: Range<u64>,
    /// A lower bound on the publish times of the queue's messages.
    oldest_ms: u64,
    cursor: u64,
    /// Unacknowledged messages before the cursor, for the memory estimate.
    passed: u64,
    memory_limit: u64,
    sleeping_limit: u64,
    packing: Option<Packing>,
    leases: Leases,
    retries: SeqMap<Retry>,
    late_acks: LateAcks,
    ready: BTreeMap<i64, u64>,
    ready_front: i64,
    ready_back: i64,
    delayed: BTreeSet<(u64, u64)>,
    packed: Packed,
    schedule: Schedule,
    dead: BTreeMap<u64, Dead>,
    /// When dead letters that were taken and not settled are offered again.
    dead_due_ms: Option<u64>,
    keys: Keys,
    next_lease: u64,
    /// Tokens with a smaller lease number are from before the last seek and settle nothing.
    barrier: u64,
    /// When the queue was last used.
    pub active_ms: u64,
    /// When a record of the log last told so; 0 when none of this process has.
    use_logged_ms: u64,
    settled: SeqMap<u64>,
    settled_order: VecDeque<(u64, u64)>,
    /// Leases that ran out since the store was opened.
    expired_leases: u64,
    counts_from_ms: u64,
    /// The last lease call got less than it asked for, because of the in-flight limit or the memory limit.
    capped: bool,
    /// The last lease call began with a redelivered message, so the next begins with a fresh one.
    redelivered_last: bool,
}

/// Subscriptions live on for a day after their last use at least; an hour of it may be forgotten.
const USE_LOGGED_MS: u64 = 3_600_000;

impl Queue {
    /// Whether a record is due that tells of the queue's use; true once for each time it is.
    pub fn is_use_to_log(&mut self, now_ms: u64) -> bool {
        let due = now_ms.saturating_sub(self.use_logged_ms) >= USE_LOGGED_MS;
        if due {
            self.use_logged_ms = now_ms;
        }
        due
    }

    /// A queue that takes the messages its topic gets from now on.
    pub fn new(config: QueueConfig, topic: &TopicLog) -> Self {
        Self::starting_at(config, topic.next_sequence())
    }

    fn starting_at(config: QueueConfig, cursor: u64) -> Self {
        Self {
            config,
            record_version: 0,
            detached: false,
            unacked: SeqSet::default(),
            retained: SeqSet::default(),
            unacked_bytes: 0,
            unmeasured: 0..0,
            oldest_ms: 0,
            cursor,
            passed: 0,
            memory_limit: u64::MAX,
            sleeping_limit: u64::MAX,
            packing: None,
            leases: Leases::default(),
            retries: SeqMap::default(),
            late_acks: LateAcks::default(),
            ready: BTreeMap::new(),
            ready_front: 0,
            ready_back: 0,
            delayed: BTreeSet::new(),
            packed: Packed::default(),
            schedule: Schedule::default(),
            dead: BTreeMap::new(),
            dead_due_ms: None,
            keys: Keys::default(),
            next_lease: 1,
            barrier: 0,
            active_ms: 0,
            use_logged_ms: 0,
            settled: SeqMap::default(),
            settled_order: VecDeque::new(),
            expired_leases: 0,
            counts_from_ms: 0,
            capped: false,
            redelivered_last: false,
        }
    }

    /// Applies changed settings.
    pub fn configure(&mut self, config: QueueConfig, fx: &mut Effects) {
        if config.retain_acked != self.config.retain_acked {
            self.retained = if config.retain_acked { self.unacked.clone() } else { SeqSet::default() };
        }
        if self.config.retry.is_some() && config.retry.is_none() {
            self.end_backoffs(u64::MAX, fx);
        }
        // In a log or journal from release 0.4.0, this is the only record that a delay has changed.
        if config.retention_ms != self.config.retention_ms {
            self.wake_deferred(fx);
        }
        self.config = config;
        if self.config.max_delivery_attempts.is_none() {
            let dead: Vec<u64> = self.dead.keys().copied().collect();
            self.revive_dead(dead, fx);
            // Attempts count only while there is a policy.
            self.retries.values_mut().for_each(|retry| retry.counted = 0);
            self.packed.reset_counted();
        }
    }

    /// Leaves out lease numbers.
    pub fn skip_leases(&mut self, count: u64) {
        self.next_lease += count;
    }

    /// Drops everything the queue holds. It must not be used afterwards, except for settings.
    pub fn clear(&mut self, topic: &TopicLog, fx: &mut Effects) {
        self.drop_deliveries(fx);
        self.unacked = SeqSet::default();
        self.retained = SeqSet::default();
        self.unacked_bytes = 0;
        self.cursor = topic.next_sequence();
        self.barrier = self.next_lease;
    }

    fn slot(&self, sequence: u64) -> Option<u32> {
        self.leases.slot_of(sequence)
    }

    /// What is remembered of a message, whether it is packed or not.
    fn retry(&self, sequence: u64) -> Option<Retry> {
        self.retries.get(&sequence).copied().or_else(|| self.packed.get(sequence))
    }

    // ---- memory

    /// Estimated heap bytes of the per-message state: leases, redeliveries and ordering keys.
    pub fn memory_bytes(&self) -> u64 {
        self.leases.len() as u64 * LEASE_BYTES
            + self.retries.len() as u64 * RETRY_BYTES
            + self.keys.len() as u64 * KEY_BYTES
            + self.listed() * PARKED_BYTES
            + self.packed_memory_bytes()
    }

    /// The part of [`memory_bytes`](Self::memory_bytes) that holds the compact forms of [`Packing`].
    pub fn packed_memory_bytes(&self) -> u64 {
        self.packed.memory_bytes() + self.keys.overflowed.bytes
    }

    /// The unacknowledged messages before the cursor that are tracked individually.
    fn listed(&self) -> u64 {
        self.passed
            .saturating_sub(self.packed.len() + self.keys.overflowed.messages + self.schedule.len() + self.sleeping_messages())
    }

    /// Estimated heap bytes of the backlog.
    pub fn backlog_memory_bytes(&self) -> u64 {
        self.unacked.memory_bytes() + self.retained.memory_bytes() + self.schedule.memory_bytes()
    }

    /// Stops the cursor while [`memory_bytes`](Self::memory_bytes) exceeds a limit. Messages before it are still delivered.
    pub fn limit_memory(&mut self, bytes: u64) {
        self.memory_limit = bytes;
    }

    pub fn is_memory_limited(&self) -> bool {
        self.memory_bytes() > self.memory_limit || self.sleeping_bytes() > self.sleeping_limit
    }

    // ---- reading

    /// The outstanding deliveries, and the early acks.
    pub fn leases(&self) -> impl Iterator<Item = &Lease> {
        self.leases.iter()
    }

    /// Whether every message of the backlog is outstanding or acknowledged early.
    pub fn is_all_leased(&self) -> bool {
        self.unacked.len() <= self.leases.len() as u64
    }

    /// Roughly how many messages a session could get now.
    pub fn available(&self, topic: &TopicLog) -> u64 {
        let fresh = topic.visible_end.saturating_sub(self.cursor).min(self.unacked.len());
        fresh + self.ready.len() as u64 + self.packed.ready() + self.schedule.woken().len() + self.keys.free() as u64
    }

    /// Leases that ran out before this time are not counted.
    pub fn count_from(&mut self, now_ms: u64) {
        (self.expired_leases, self.counts_from_ms) = (0, now_ms);
    }

    pub fn stats(&self, topic: &TopicLog) -> QueueStats {
        let oldest_unacked_ms = self.unacked.next(0).and_then(|oldest| {
            let block_ms = topic.summary(block_of(oldest)).map(|summary| summary.first_ms);
            topic.entry(oldest).map(|entry| entry.published_ms).max(block_ms)
        });
        QueueStats {
            undelivered_messages: self.unacked.len(),
            backlog_bytes: self.unacked_bytes,
            oldest_unacked_ms,
            outstanding_messages: self.leases.outstanding() as u64,
            delayed_messages: (self.delayed.len() + self.keys.blocked()) as u64 + self.packed.len() - self.packed.ready(),
            blocked_ordering_keys: self.keys.blocked() as u64,
            dead_letters: self.dead.len() as u64,
            expired_leases: Some(self.expired_leases),
            last_active_ms: self.active_ms,
            retained_acked_messages: self.retained.len().saturating_sub(self.unacked.len()),
        }
    }
}
