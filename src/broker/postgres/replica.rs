//! A node's copy of a subscription's state: the last checkpoint with the later journal entries applied.

use serde::{Deserialize, Serialize};

use super::{
    backlog::{Backlog, END},
    journal::{Entry, NewRow, Op, Revision, decode, encode},
    log::Tally,
    window::{StoredWindow, Window},
};
use crate::broker::{BrokerError, QueueConfig, queue::SeqSet};

/// A checkpoint is written once the entries since the last one outweigh both this and that checkpoint.
const MIN_JOURNAL_BYTES: u64 = 64 << 10;
const ROW_BYTES: u64 = 160;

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
}

impl Replica {
    pub fn new(config: QueueConfig, record_version: u64, start: Tally, now_ms: u64) -> Self {
        let (window, backlog) = (Window::new(&config, now_ms), Backlog::starting_at(start, config.retain_acked));
        let state = State { config, record_version, filtered_from: backlog.cursor(), active_ms: now_ms, backlog };
        Self { state, window, revision: Revision::default(), checkpoint_in: 0 }
    }

    pub fn restore(checkpoint: &[u8]) -> Result<Self, BrokerError> {
        let (state, window): (State, StoredWindow) = decode(checkpoint)?;
        let window = Window::restore(&state.config, window);
        Ok(Self { state, window, revision: Revision::default(), checkpoint_in: MIN_JOURNAL_BYTES.max(checkpoint.len() as u64) })
    }

    pub fn checkpoint(&mut self) -> Result<Vec<u8>, BrokerError> {
        encode(&(&self.state, self.window.store()))
    }

    pub fn replay(&mut self, bytes: &[u8]) -> Result<(), BrokerError> {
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
                (self.state.config, self.state.record_version) = (config.clone(), *record_version);
            }
            Op::SetBack(by_ms) => self.window.queue.set_back(*by_ms),
        }
        self.window.advance(self.window.now_ms);
    }

    pub fn needs_checkpoint(&self) -> bool {
        self.checkpoint_in == 0
    }

    /// The journal row for operations that have been applied.
    pub fn row(&mut self, ops: Vec<Op>) -> Result<NewRow, BrokerError> {
        let checkpoint = self.needs_checkpoint().then(|| self.checkpoint()).transpose()?;
        let checkpoint_bytes = checkpoint.as_ref().map(|bytes| bytes.len() as u64);
        let entry = Entry { now_ms: self.window.now_ms, active_ms: self.state.active_ms, checkpoint_bytes, ops };
        let bytes = encode(&entry)?;
        self.count(&entry, &bytes);
        let (backlog, loaded) = (&self.state.backlog, self.window.stats());
        let first_unacked = self.window.addresses().next().map_or(backlog.cursor(), |address| address.position);
        Ok(NewRow {
            topic: self.state.config.topic.incarnation,
            queue: self.state.config.queue.incarnation,
            seen: self.revision,
            stamp: rand::random(),
            cursor: backlog.cursor(),
            first_unacked,
            first_needed: first_unacked.min(backlog.retained.next(0).unwrap_or(END)),
            settled: backlog.passed
                - Tally { messages: loaded.undelivered_messages.cast_signed(), bytes: loaded.backlog_bytes.cast_signed() },
            in_flight: loaded.outstanding_messages,
            active_ms: self.state.active_ms,
            quiet: loaded.outstanding_messages + loaded.delayed_messages + loaded.dead_letters == 0
                && backlog.retained.len() <= backlog.pending.len() + loaded.undelivered_messages,
            entry: bytes,
            checkpoint,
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
        self.window.queue.next_due_ms().is_some_and(|due_ms| due_ms <= now_ms)
    }

    /// Whether every unacknowledged message is outstanding, if the log ends at `head`.
    pub fn is_drained(&self, head: u64) -> bool {
        self.window.waiting() == 0 && self.state.backlog.cursor() >= head
    }

    /// Roughly how many messages consumers could get if the log ends at `head`.
    pub fn available(&self, head: u64) -> u64 {
        self.window.available() + if self.window.is_full() { 0 } else { head.saturating_sub(self.state.backlog.cursor()) }
    }
}
