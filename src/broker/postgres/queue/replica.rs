//! A node's copy of a subscription's state: the last checkpoint with the later journal entries applied.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    backlog::Backlog,
    journal::{Entry, NewRow, Op, Revision, SpillOp},
    spill::{Limits, Resume, Spill},
    window::{StoredWindow, Traces, Window},
};
use crate::broker::{
    EngineError, QueueConfig,
    common::outages::Knowledge,
    engine::bulk::Attempts,
    postgres::{
        encoding::{decode, encode, encode_format_2, encode_format_3, is_format_2, is_format_3},
        log::{END, Tally},
    },
    queue::{Deferred, Schedule, SeqSet, StoredDeferred},
};

/// A checkpoint is written once the entries since the last one outweigh both this and that checkpoint.
const MIN_JOURNAL_BYTES: u64 = 64 << 10;
const ROW_BYTES: u64 = 160;
/// The leases that are due this soon are spared together, which limits the checkpoints after an outage to one a second.
const SPARE_AHEAD_MS: u64 = 1000;

/// The part of the state that is stored as it is.
#[derive(Clone, Serialize, Deserialize)]
pub struct State {
    pub config: QueueConfig,
    pub record_version: u64,
    /// The queue's filter was applied at publish time from this position on.
    pub filtered_from: u64,
    pub active_ms: u64,
    pub backlog: Backlog,
}

pub struct Replica {
    pub state: State,
    pub window: Window,
    pub revision: Revision,
    /// Journal bytes until the next checkpoint.
    checkpoint_in: u64,
    /// The waiting messages that this node's last attempt to spill left in the window.
    pub unspillable: u64,
    /// Whether spilled messages were due to return at the end of the last step.
    pub wants_reload: bool,
}

impl Replica {
    pub fn new(config: QueueConfig, record_version: u64, start: Tally, now_ms: u64) -> Self {
        let (window, backlog) = (Window::new(&config, now_ms), Backlog::starting_at(start, config.retain_acked));
        let state = State { config, record_version, filtered_from: backlog.cursor(), active_ms: now_ms, backlog };
        Self { state, window, revision: Revision::default(), checkpoint_in: 0, unspillable: 0, wants_reload: false }
    }

    pub fn restore(checkpoint: &[u8]) -> Result<Self, EngineError> {
        let mut deferred = <(Schedule, StoredDeferred)>::default();
        let (mut state, window, spill, traces): (State, StoredWindow, Spill, Traces) = if is_format_3(checkpoint) {
            let earlier_parts;
            (earlier_parts, deferred) = decode(checkpoint)?;
            earlier_parts
        } else if is_format_2(checkpoint) {
            decode(checkpoint)?
        } else {
            decode(checkpoint).map(|(state, window)| (state, window, Spill::default(), Traces::default()))?
        };
        let (schedule, deferred_keys) = deferred;
        let mut window = Window::restore(&state.config, window, deferred_keys);
        state.backlog.spill = Spill { schedule, ..spill };
        window.traces = traces;
        let checkpoint_in = MIN_JOURNAL_BYTES.max(checkpoint.len() as u64);
        Ok(Self { state, window, revision: Revision::default(), checkpoint_in, unspillable: 0, wants_reload: false })
    }

    pub fn checkpoint(&mut self) -> Result<Vec<u8>, EngineError> {
        let window = self.window.store();
        let (spill, traces) = (&self.state.backlog.spill, &self.window.traces);
        let deferred_keys = self.window.queue.store_deferred();
        if deferred_keys.is_some() || !spill.schedule.is_empty() {
            encode_format_3(&((&self.state, window, spill, traces), (&spill.schedule, deferred_keys.unwrap_or_default())))
        } else if spill.is_empty() && traces.is_empty() {
            encode(&(&self.state, window))
        } else {
            encode_format_2(&(&self.state, window, spill, traces))
        }
    }

    pub fn replay(&mut self, bytes: &[u8]) -> Result<(), EngineError> {
        let entry: Entry = decode(bytes)?;
        self.window.advance(entry.now_ms);
        entry.ops.iter().for_each(|op| self.apply(op));
        self.state.active_ms = entry.active_ms;
        self.count(&entry, bytes);
        Ok(())
    }

    pub fn apply(&mut self, op: &Op) {
        match op {
            Op::Delivery(decision) => self.window.replay(decision),
            Op::Load { end, chunks } => {
                self.state.backlog.remove_loaded(*end, chunks);
                chunks.iter().for_each(|chunk| self.window.load(chunk));
            }
            Op::Expire { end, passed } => self.state.backlog.expire(*end, *passed),
            Op::Reset(backlog) => {
                self.window.clear();
                self.state.backlog = backlog.clone();
            }
            Op::Configure { config, record_version } => {
                if config.retain_acked != self.state.config.retain_acked {
                    self.state.backlog.retained = if config.retain_acked { self.unacked() } else { SeqSet::default() };
                }
                self.window.configure(config);
                self.state.backlog.spill.configure(&self.state.config, config);
                (self.state.config, self.state.record_version) = (config.clone(), *record_version);
            }
            Op::SetBack(by_ms) => {
                self.window.queue.set_back(*by_ms);
                self.state.backlog.spill.set_back(*by_ms);
            }
            Op::Spill(op) => self.apply_spill(op),
            Op::Defer(messages) => self.defer(messages),
        }
        self.window.advance(self.window.now_ms);
    }

    fn defer(&mut self, messages: &[Deferred]) {
        let backlog = &mut self.state.backlog;
        let leaving = self.window.defer(messages, &mut backlog.spill.schedule);
        if !leaving.is_empty() {
            let (positions, tally) = self.window.unload(&leaving);
            backlog.add_spilled(&positions, tally);
            backlog.passed = backlog.passed - tally;
        }
    }

    fn apply_spill(&mut self, op: &SpillOp) {
        let backlog = &mut self.state.backlog;
        match op {
            SpillOp::Unload(unload) => {
                let (positions, tally) = self.window.unload(&unload.sequences);
                backlog.add_spilled(&positions, tally);
                backlog.passed = backlog.passed - tally;
                backlog.spill.keys.extend(unload.keys.iter().copied());
                backlog.spill.failed.extend(&unload.failed);
                backlog.spill.retries.extend(&unload.retries);
            }
            SpillOp::Skip { positions, tally } => backlog.add_spilled(positions, *tally),
            SpillOp::Reload { chunks, keys } => {
                chunks.iter().for_each(|chunk| self.window.reload(chunk, &mut backlog.spill));
                for (key, resume) in keys {
                    match resume {
                        Some(resume) => backlog.spill.keys.insert(*key, *resume),
                        None => backlog.spill.keys.remove(key),
                    };
                }
                backlog.remove_spilled(chunks);
            }
            SpillOp::Expire { end, tally } => {
                backlog.spill.expire(*end, *tally);
                backlog.clear_empty_spill();
            }
        }
    }

    /// Moves the deadlines that [an outage spares](crate::broker::common::outages), and returns whether there were any. The journal must
    /// then be restarted, because a node that replays an entry first expires what is due by its time.
    pub fn spare_leases(&mut self, now_ms: u64, knowledge: Knowledge) -> Result<bool, EngineError> {
        let queue = &mut self.window.queue;
        let service = match knowledge {
            Knowledge::Known(service) => service,
            Knowledge::Pending if queue.first_due_deadline_ms(now_ms).is_some() => {
                return Err(EngineError::Unavailable("the node is starting".into()));
            }
            _ => return Ok(false),
        };

        let due_by_ms = service.due_by_ms(now_ms);
        if queue.spared(&service, now_ms, due_by_ms).is_empty() {
            return Ok(false);
        }
        for spared in queue.spared(&service, now_ms, due_by_ms.max(now_ms + SPARE_AHEAD_MS)) {
            queue.set_deadline(spared.token, spared.deadline_at_ms);
        }
        Ok(true)
    }

    /// [Preempts](crate::broker::queue::Queue::preempt_expiry) the expiry of ordered leases. If there were any, returns how many
    /// count as expired, and the journal must be restarted too.
    pub fn preempt_expiry(&mut self, now_ms: u64) -> Option<u64> {
        let Window { queue, effects, .. } = &mut self.window;
        queue.must_preempt_expiry(now_ms).then(|| queue.preempt_expiry(now_ms, effects).expired)
    }

    pub fn request_checkpoint(&mut self) {
        self.checkpoint_in = 0;
    }

    pub fn needs_checkpoint(&self) -> bool {
        self.checkpoint_in == 0
    }

    /// The journal row for operations that have been applied.
    pub fn row(&mut self, ops: Vec<Op>, may_checkpoint: bool) -> Result<NewRow, EngineError> {
        let checkpoint = (may_checkpoint && self.needs_checkpoint()).then(|| self.checkpoint()).transpose()?;
        let checkpoint_bytes = checkpoint.as_ref().map(|bytes| bytes.len() as u64);
        let entry = Entry { now_ms: self.window.now_ms, active_ms: self.state.active_ms, checkpoint_bytes, ops };
        let bytes = if entry.ops.iter().any(|op| matches!(op, Op::Defer(_))) {
            encode_format_3(&entry)
        } else if entry.ops.iter().any(|op| matches!(op, Op::Spill(_))) {
            encode_format_2(&entry)
        } else {
            encode(&entry)
        }?;
        self.count(&entry, &bytes);
        let (backlog, loaded) = (&self.state.backlog, self.window.stats());
        let first_unacked = self.window.oldest().map_or(END, |address| address.position).min(backlog.first());
        // A checkpoint can hold changes that its entry does not describe.
        let derived = self.revision.followed_by(&bytes).filter(|_| checkpoint.is_none());
        Ok(NewRow {
            topic: self.state.config.topic.incarnation,
            queue: self.state.config.queue.incarnation,
            seen: self.revision,
            stamp: derived.map_or_else(rand::random, |revision| revision.stamp),
            cursor: backlog.cursor(),
            first_unacked,
            first_needed: first_unacked.min(backlog.retained.next(0).unwrap_or(END)),
            settled: backlog.passed
                - Tally { messages: loaded.undelivered_messages.cast_signed(), bytes: loaded.backlog_bytes.cast_signed() },
            in_flight: loaded.outstanding_messages,
            active_ms: self.state.active_ms,
            quiet: loaded.outstanding_messages + loaded.delayed_messages + loaded.dead_letters == 0
                && backlog.spill.retries.is_empty()
                && backlog.retained.len() <= backlog.pending.len() + loaded.undelivered_messages,
            entry: bytes,
            checkpoint,
            restarts_journal: false,
            assumptions: Vec::new(),
        })
    }

    fn count(&mut self, entry: &Entry, bytes: &[u8]) {
        if entry.checkpoint_bytes.is_some() {
            self.window.queue.renew_offers(&mut self.window.effects);
        }
        self.checkpoint_in = match entry.checkpoint_bytes {
            Some(checkpoint_bytes) => MIN_JOURNAL_BYTES.max(checkpoint_bytes),
            None => self.checkpoint_in.saturating_sub(bytes.len() as u64 + ROW_BYTES),
        };
    }

    /// The positions of all unacknowledged messages, present and future.
    pub fn unacked(&self) -> SeqSet {
        let mut unacked = SeqSet::default();
        self.window.addresses().for_each(|address| unacked.insert(address.position));
        unacked.insert_all(&self.state.backlog.pending);
        unacked
    }

    pub fn is_due(&self, now_ms: u64) -> bool {
        self.window.next_due_ms().is_some_and(|due_ms| due_ms <= now_ms)
    }

    /// When the next spilled message is due.
    pub fn next_reload_ms(&self) -> Option<u64> {
        let spill = &self.state.backlog.spill;
        let retry_ms = spill.retries.after(self.window.now_ms).next().map(|(due_ms, _)| due_ms);
        retry_ms.into_iter().chain(spill.schedule.next_wake_ms()).min()
    }

    /// Failed deliveries by position.
    pub fn attempts(&self) -> BTreeMap<u64, Attempts> {
        let (spill, mut attempts) = (&self.state.backlog.spill, self.window.attempts());
        for (position, spilled) in spill.retries.iter().chain(spill.failed.iter()).filter(|(_, spilled)| spilled.failures > 0) {
            attempts.insert(position, Attempts { failures: spilled.failures, counted: spilled.counted, dead: false });
        }
        attempts
    }

    /// Whether the window should spill. An attempt takes time, so the next waits until more messages are waiting.
    pub fn is_crowded(&self, limits: Limits) -> bool {
        self.window.crowding() >= limits.threshold.max(self.unspillable + limits.tenth() as u64)
    }

    /// The spilled keys that are running out of messages in the window.
    pub fn hungry_keys(&self) -> impl Iterator<Item = (u64, Resume)> + '_ {
        let keys = self.state.backlog.spill.keys.iter().map(|(key, resume)| (*key, *resume));
        keys.filter(|(_, resume)| !self.window.queue.is_waiting(resume.low_water))
    }

    /// The positions of the spilled messages without a key that should return to the window now.
    pub fn due_retries(&self, limits: Limits) -> impl Iterator<Item = u64> + '_ {
        let count = if self.window.has_fresh_retries() { 0 } else { limits.page() };
        let spill = &self.state.backlog.spill;
        let due = spill.retries.iter().take_while(|(_, spilled)| spilled.due_ms <= self.window.now_ms);
        due.map(|(position, _)| position).chain(spill.schedule.woken().iter_from(0)).take(count)
    }

    pub fn can_reload(&self, limits: Limits) -> bool {
        self.due_retries(limits).next().is_some() || self.hungry_keys().next().is_some()
    }

    /// Whether every unacknowledged message is outstanding, if the log ends at `head`.
    pub fn is_drained(&self, head: u64) -> bool {
        self.window.waiting() == 0 && self.state.backlog.first() >= head
    }

    /// Roughly how many messages consumers could get if the log ends at `head`.
    pub fn available(&self, head: u64) -> u64 {
        let backlog = if self.window.is_full() { 0 } else { head.saturating_sub(self.state.backlog.cursor()) };
        self.window.available() + backlog + u64::from(self.wants_reload)
    }
}
