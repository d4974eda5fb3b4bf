//! The events of a step: bringing the replica up to date, deciding the calls, and writing the result.
//!
//! A node that is alone on a queue decides first and writes on the condition that the journal has not moved. Once it reads
//! another node's entry it takes the queue's lock before deciding, so competing nodes take turns instead of retrying. A replica
//! whose write failed or has an unknown outcome is discarded and loaded again.
//!
//! A stream usually needs no read: new chunks are known from hints, other nodes' short entries arrive in
//! notifications, and the write verifies both. Nodes with waiting consumers take turns, so they seldom compete.

use std::time::Duration;

use tokio::time::Instant;

use super::{AfterStep, Host, Output, RemoteAcks, State};
use crate::broker::{
    Change, Effect, EngineError,
    postgres::{
        catalog,
        delivery::worker::decision::{Decided, Decision},
        log::Header,
        queue::{
            calls::Call,
            journal::{NewRow, Revision, Update},
            replica::Replica,
            step,
        },
    },
};

const MAX_CALLS_PER_STEP: usize = 256;
/// For this long after a step, the replica is assumed to be current.
const FRESHNESS: Duration = Duration::from_millis(250);

/// The calls of a step, and how far it has come.
pub struct Batch {
    calls: Vec<Call>,
    /// The replica's version before the first attempt.
    seen: u64,
    retried_at: Option<Instant>,
    /// The current attempt has opened a transaction.
    in_transaction: bool,
}

impl Batch {
    pub fn change(&self) -> Option<&Change> {
        if let [Call::Change(change, ..)] = self.calls.as_slice() { Some(change) } else { None }
    }

    pub fn is_only_stats(&self) -> bool {
        !self.calls.is_empty() && self.calls.iter().all(|call| matches!(call, Call::Stats(_)))
    }
}

/// What the worker must do to continue an attempt. An error ends the attempt.
#[allow(clippy::large_enum_variant, reason = "never stored, and a box would cost an allocation for each write")]
pub enum Action {
    /// Write the record of the batch's change, then call [`State::change_begun`].
    BeginChange,
    /// Take the trim lock, then read.
    LockTrimming(Read),
    /// Then call [`State::journal_read`].
    Read(Read),
    /// Run the [`State::decision`] with these chunks, then call [`State::decided`].
    Decide(Vec<Header>),
    /// Then call [`State::written`].
    Write(Write, Receipt),
    Finish,
}

/// A read of the entries after `seen`, and of the headers of about `wanted` messages.
pub struct Read {
    pub seen: Revision,
    pub cursor: u64,
    pub wanted: u64,
    /// The queue's lock is taken first.
    pub locks: bool,
}

pub enum Write {
    /// Ends the attempt's transaction.
    Commit(Option<NewRow>),
    /// Succeeds only if the journal has not moved. `may_wait` says that no delivery depends on it.
    Conditional {
        row: NewRow,
        may_wait: bool,
    },
    Nothing,
}

/// What takes effect once a write has succeeded.
pub struct Receipt {
    has_entry: bool,
    notification: Option<Output>,
    head: u64,
    expired_leases: u64,
}

impl<H: Host> State<H> {
    pub fn next_batch(&mut self) -> Batch {
        let shared = self.pending.calls.iter().take(MAX_CALLS_PER_STEP).take_while(|call| !call.is_exclusive()).count();
        let mut calls: Vec<Call> = self.pending.calls.drain(..shared.max(1).min(self.pending.calls.len())).collect();
        calls.retain(|call| !matches!(call, Call::Lease(_, reply) if reply.is_abandoned()));
        // Acks make room for leases, and statistics reflect both.
        calls.sort_by_key(|call| (!matches!(call, Call::Settle(..)), matches!(call, Call::Stats(_))));

        Batch { calls, seen: self.version(), retried_at: None, in_transaction: false }
    }

    pub fn begin_attempt(&mut self, batch: &mut Batch) -> Action {
        batch.in_transaction = false;
        let calls = batch.calls.as_slice();
        let is_full = self.replica.as_ref().is_some_and(|replica| replica.window.is_full());
        self.after_step.offer |= is_full && calls.iter().all(|call| !matches!(call, Call::Lease(..)));

        match calls {
            [Call::Change(..)] => Action::BeginChange,
            [Call::Seek(..) | Call::Discard(..)] => Action::LockTrimming(self.read(0, true)),
            _ => match self.known_headers(calls).filter(|_| !self.contention.needs_lock()) {
                Some(headers) => {
                    self.log_end.read = self.log_end.read.max(headers.last().map_or(0, |last| last.positions.end));
                    Action::Decide(headers)
                }
                None => Action::Read(self.catch_up(calls)),
            },
        }
    }

    pub fn change_begun(&mut self, batch: &mut Batch, written: Result<catalog::Written, EngineError>) -> Action {
        let [Call::Change(change, _, reply)] = batch.calls.as_mut_slice() else { return Action::Finish };
        reply.value = written.as_ref().map(|written| written.version).map_err(Clone::clone);
        let Ok(written) = written else { return Action::Finish };
        batch.in_transaction = true;

        let (Some(start), Effect::OpenQueue(config)) = (written.queue_start, &change.effect) else {
            return Action::Read(self.read(0, true));
        };
        self.log_end.read = start.messages.cast_unsigned();
        self.install(Replica::new(config.clone(), written.version, start, self.host.now_ms()));
        Action::Decide(Vec::new())
    }

    /// Reads again under the lock if the result shows that another node is likely to write.
    pub fn journal_read(&mut self, batch: &mut Batch, read: &Read, sent: Instant, update: Update) -> Result<Action, EngineError> {
        batch.in_transaction |= read.locks;
        let had_replica = self.replica.is_some();
        self.replay(&update, read.seen, sent)?;

        let may_conflict = if self.may_write(&batch.calls) { update.revision != read.seen } else { self.is_due() };
        if had_replica && !read.locks && may_conflict {
            return Ok(Action::Read(self.read(read.wanted, true)));
        }
        Ok(Action::Decide(update.headers))
    }

    pub fn decision<'s>(&'s mut self, batch: &'s mut Batch, headers: Vec<Header>) -> Result<Decision<'s>, EngineError> {
        let replica = self.replica.as_deref_mut().ok_or(EngineError::Gone)?;
        let now_ms = self.host.now_ms();
        // Setting a queue's time back shortens its leases, so it takes a reading that was made under the lock.
        if step::sets_back(replica, now_ms) && !batch.in_transaction {
            return Err(EngineError::Stale);
        }
        let has_spared = replica.spare_leases(now_ms, self.host.outages())?;
        let preempted = replica.preempt_expiry(now_ms);
        if (has_spared || preempted.is_some()) && !batch.in_transaction {
            return Err(EngineError::Stale);
        }
        if batch.calls.iter().any(Call::is_use) || !self.sessions.is_empty() {
            self.activity.used_ms = now_ms;
        }

        Ok(Decision {
            replica,
            calls: &mut batch.calls,
            undelivered: &self.pending.undelivered,
            head: self.log_end.read,
            headers,
            now_ms,
            has_spared,
            preempted,
            used_ms: self.activity.used_ms,
            waiting_sessions: self.sessions.waiting(),
            expired_before: self.activity.expired_leases,
            limits: self.host.limits(),
        })
    }

    pub fn decided(&mut self, batch: &Batch, decided: Decided) -> Result<Action, EngineError> {
        let Decided { row, head, expired_leases } = decided;
        let replica = self.replica.as_deref_mut().ok_or(EngineError::Gone)?;
        replica.wants_reload = replica.can_reload(self.host.limits());
        self.after_step.offer |= replica.wants_reload;
        self.log_end.hints.discard_to(replica.state.backlog.cursor());

        // The other nodes find any other entry with their next poll.
        let is_exclusive = batch.calls.iter().any(Call::is_exclusive);
        let concerns_others = is_exclusive
            || self.sessions.is_empty()
            || self.contention.is_shared()
            || self.turns.has_others()
            || replica.available(head.max(self.log_end.hinted)) > 0;
        let announce = |row: &NewRow| Output::Entry(row.revision(), row.notified_entry().filter(|_| !is_exclusive));
        let notification = row.as_ref().filter(|_| concerns_others).map(announce);
        let receipt = Receipt { has_entry: row.is_some(), notification, head, expired_leases };

        // An entry that waits would lose to the lease of the node whose turn is next.
        let may_wait = !batch.calls.is_empty() && self.can_wait(&batch.calls) && !self.turns.has_others();
        let write = match row {
            row if batch.in_transaction => Write::Commit(row),
            Some(row) => Write::Conditional { row, may_wait },
            None => Write::Nothing,
        };
        Ok(Action::Write(write, receipt))
    }

    pub fn written(&mut self, receipt: Receipt) -> Action {
        if receipt.has_entry {
            self.activity.last_verified = Instant::now();
        }
        if let Some(notification) = receipt.notification {
            self.output(notification);
            self.turns.repeat_announcement();
        }
        if receipt.expired_leases > 0 {
            self.activity.expired_leases += receipt.expired_leases;
            self.output(Output::ExpiredLeases(self.activity.expired_leases));
        }

        self.after_step.offer |= self.log_end.set_read(receipt.head);
        self.pending.undelivered.clear();
        Action::Finish
    }

    /// Responds to the calls, or returns them if the attempt must be repeated under the queue's lock.
    pub fn end_attempt(&mut self, batch: Batch, result: &Result<(), EngineError>) -> Option<Batch> {
        match batch.retried_at {
            None if *result == Err(EngineError::Stale) => {
                self.discard_replica();
                self.contention.lock_for_a_while();
                return Some(Batch { retried_at: Some(Instant::now()), ..batch });
            }
            // The retry accounts for one entry.
            Some(at) if self.version() > batch.seen + 1 => self.contention.note_conflict(at.elapsed(), self.turns.has_others()),
            _ => {}
        }

        self.activity.last_step = Instant::now();
        self.activity.is_deleted = *result == Err(EngineError::Gone);
        match result {
            Ok(()) => self.committed(&batch.calls),
            Err(error) => self.failed(error),
        }

        for mut call in batch.calls {
            if let Call::Lease(_, reply) = &mut call
                && let Ok(grant) = &mut reply.value
            {
                grant.mailbox = Some(self.mailbox.clone());
            }
            call.finish(result.clone());
        }
        None
    }

    fn version(&self) -> u64 {
        self.replica.as_ref().map_or(0, |replica| replica.revision.version)
    }

    fn is_due(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.is_due(self.host.now_ms()))
    }

    /// Statistics seldom write, and the lock would make the writes of the node that delivers fail.
    fn may_write(&self, calls: &[Call]) -> bool {
        !calls.iter().all(Call::only_reads) || !self.pending.undelivered.is_empty()
    }

    /// The chunks at the start of the backlog, if the calls can be decided without a read.
    fn known_headers(&self, calls: &[Call]) -> Option<Vec<Header>> {
        let replica = self.replica.as_ref().filter(|_| !self.pending.is_behind)?;
        let settles = |call: &Call| matches!(call, Call::Settle(..));
        if calls.iter().all(settles) {
            // Settling writes unless it cannot matter, and the write verifies that the replica was current.
            let writes = !calls.is_empty() || !self.pending.undelivered.is_empty();
            let is_timer = calls.is_empty() && replica.is_due(self.host.now_ms());
            return (writes
                && !is_timer
                && (self.log_end.watched_topic.is_some() || self.activity.last_step.elapsed() < FRESHNESS))
                .then(Vec::new);
        }
        if self.serves_from_window(replica, calls) {
            return Some(Vec::new());
        }
        let streams = |call: &Call| matches!(call, Call::Lease(demand, _) if demand.is_streaming());
        let is_informed = self.log_end.watched_topic.is_some() && self.log_end.has_all_hints;
        // A step that relies on hints writes no checkpoint. Leases leave it to the next ack, which therefore must not use any.
        let writes_checkpoint = replica.needs_checkpoint() && calls.iter().any(settles);
        if !is_informed || writes_checkpoint || !calls.iter().all(|call| settles(call) || streams(call)) {
            return None;
        }
        self.log_end.hints.between(replica.state.backlog.cursor(), self.log_end.known())
    }

    /// Whether the calls only settle, or lease messages that are already loaded. Then the step writes, which verifies the replica.
    fn serves_from_window(&self, replica: &Replica, calls: &[Call]) -> bool {
        let wanted = step::wanted_messages(calls);
        let outstanding = replica.window.stats().outstanding_messages;
        let is_served = |call: &Call| match call {
            Call::Lease(demand, _) => outstanding + wanted <= demand.max_inflight,
            call => matches!(call, Call::Settle(..)),
        };

        let is_current = self.activity.last_step.elapsed() < FRESHNESS && !self.contention.is_shared();
        is_current && !replica.window.queue.config.ordered && replica.window.fresh() >= wanted && calls.iter().all(is_served)
    }

    /// The read that ordinary calls require. It takes the lock if another node is likely to write.
    fn catch_up(&self, calls: &[Call]) -> Read {
        let is_contended = self.contention.needs_lock();
        let wanted = step::wanted_messages(calls);
        let Some(replica) = &self.replica else { return self.read(wanted, is_contended) };

        // Every node's timer fires at the same moment. One without sessions has had no hints, and is probably just behind.
        let is_timer = calls.is_empty() && !self.sessions.is_empty() && self.is_due();
        self.read(wanted.saturating_sub(replica.window.fresh()), is_timer || (is_contended && self.may_write(calls)))
    }

    fn read(&self, wanted: u64, locks: bool) -> Read {
        let known = self.replica.as_ref().map(|replica| (replica.revision, replica.state.backlog.cursor()));
        let (seen, cursor) = known.unwrap_or_default();
        Read { seen, cursor, wanted, locks }
    }

    /// Applies what other nodes wrote after `seen`.
    fn replay(&mut self, update: &Update, seen: Revision, sent: Instant) -> Result<(), EngineError> {
        let had_replica = self.replica.is_some();
        self.activity.last_verified = Instant::now();
        self.pending.is_behind = false;
        self.log_end.has_all_hints = true;
        self.log_end.hinted = 0;

        if let Some(checkpoint) = &update.checkpoint {
            self.install(Replica::restore(checkpoint)?);
        }
        let replica = self.replica.as_mut().ok_or(EngineError::Gone)?;
        update.entries.iter().try_for_each(|entry| replica.replay(entry))?;
        replica.revision = update.revision;

        if let Some(acks) = &mut self.remote_acks {
            acks.note_read(Instant::now());
        } else if replica.window.effects.credits.iter().any(|(session, ..)| self.sessions.get(*session).is_some()) {
            self.remote_acks = Some(RemoteAcks::new(sent));
        }
        if update.revision != seen {
            replica.window.effects.wake.extend(replica.window.queue.sessions_with_offers());
            if had_replica {
                self.contention.note_other_writer();
            } else if replica.window.stats().outstanding_messages > 0 {
                self.contention.note_sharing();
            }
        }

        self.after_step.offer |= self.log_end.set_read(update.head);
        self.activity.used_ms = self.activity.used_ms.max(update.streaming_ms);
        Ok(())
    }

    fn install(&mut self, mut replica: Replica) {
        self.sessions.ids().for_each(|session| replica.window.queue.session(session, true));
        replica.window.queue.renew_offers(&mut replica.window.effects);
        self.replica = Some(Box::new(replica));
        self.after_step = AfterStep { recount: true, offer: true };
        // Hints start only now, so one more read covers what happened since this one.
        self.pending.is_behind = self.log_end.watched_topic.is_none() && !self.sessions.is_empty();
        self.update_watch();
    }
}
