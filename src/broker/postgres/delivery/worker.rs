//! The task that serves one queue on one node. It keeps one transaction in flight; calls that arrive meanwhile share the next.
//!
//! A node that is alone on a queue decides first and writes on the condition that the journal has not moved. Once it reads
//! another node's entry it takes the queue's lock before deciding, so competing nodes take turns instead of retrying. A replica
//! whose write failed or has an unknown outcome is discarded and loaded again.
//!
//! A stream usually needs no read: new chunks are known from [hints](crate::broker::postgres::log::hints), other nodes' short entries arrive in
//! notifications, and the write verifies both. Nodes with waiting consumers take [turns], so they seldom compete.

mod contention;
mod log_end;
mod remote_acks;
mod turns;

use std::{
    collections::VecDeque,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::{sync::mpsc::UnboundedReceiver, time::Instant};

use self::{
    contention::Contention,
    log_end::LogEnd,
    remote_acks::RemoteAcks,
    turns::{Turn, Turns},
};
use crate::{
    broker::{
        Effect, EngineError, Event, QueueRef,
        postgres::{
            catalog,
            database::{Purpose, connection::Connection},
            log::{END, Header, hints::Hints},
            node::Node,
            queue::{
                calls::{Call, Mailbox, Message},
                journal::{self, NewRow, Revision},
                replica::Replica,
                step::{self, Step},
            },
            sql, writer,
        },
        sessions::Sessions,
    },
    model::meter::add,
};

const MAX_CALLS_PER_STEP: usize = 256;
/// For this long after a step, the replica is assumed to be current.
const FRESHNESS: Duration = Duration::from_millis(250);
/// How long calls that delay no delivery wait for others to share their entry.
const GATHERING: Duration = Duration::from_millis(3);
/// The pause before work that no caller waits for is retried.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// A worker without sessions, leases or calls ends after this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

pub struct Worker {
    node: Arc<Node>,
    queue: QueueRef,
    mailbox: Mailbox,
    replica: Option<Box<Replica>>,
    sessions: Sessions,
    pending: Pending,
    log_end: LogEnd,
    contention: Contention,
    turns: Turns,
    /// Set once a read has found another node's acks for the sessions here.
    remote_acks: Option<RemoteAcks>,
    after_step: AfterStep,
    activity: Activity,
}

/// The work for the next step.
#[derive(Default)]
struct Pending {
    calls: VecDeque<Call>,
    /// Leases to release, as (session, lease number).
    undelivered: Vec<(u64, u64)>,
    /// The journal probably has entries that the replica lacks.
    is_behind: bool,
}

/// What the sessions must be told once the current step has committed.
#[derive(Default)]
struct AfterStep {
    /// The replica was loaded from a checkpoint, so their outstanding messages must be counted again.
    recount: bool,
    /// Waiting sessions may find messages.
    offer: bool,
}

struct Activity {
    /// When the queue was last used, by the database's clock.
    used_ms: u64,
    expired_leases: u64,
    /// The last lease call came from a stream.
    is_streaming: bool,
    last_step: Instant,
    /// When a read or a write last showed that the replica was current.
    last_verified: Instant,
    /// When the pending calls last stopped being empty.
    last_call: Instant,
}

impl Worker {
    pub fn new(node: Arc<Node>, queue: QueueRef, mailbox: Mailbox) -> Self {
        let now = Instant::now();
        Self {
            turns: Turns::new(node.notifications.sender, Duration::from_millis(node.takeover_ms.load(Relaxed))),
            node,
            queue,
            mailbox,
            replica: None,
            sessions: Sessions::default(),
            pending: Pending::default(),
            log_end: LogEnd::default(),
            contention: Contention::new(),
            remote_acks: None,
            after_step: AfterStep::default(),
            activity: Activity {
                used_ms: 0,
                expired_leases: 0,
                is_streaming: false,
                last_step: now,
                last_verified: now,
                last_call: now,
            },
        }
    }

    pub async fn run(mut self, mut inbox: UnboundedReceiver<Message>) {
        let node = self.node.clone();
        let id = self.queue.incarnation;
        self.activity.expired_leases = node.workers.expired_leases(id);
        // Registering these anew for every message would cost more than most messages do.
        let mut timer = pin!(tokio::time::sleep(IDLE_TIMEOUT));
        let mut stopped = pin!(node.stop.cancelled());
        let mut times_takeover = false;
        loop {
            while let Ok(message) = inbox.try_recv() {
                self.receive(message);
            }
            self.update_turns();
            let wait = self.time_to_next_step();
            if wait.is_zero() && !self.pending.calls.is_empty() && self.can_wait(&self.pending.calls) {
                Box::pin(self.deferrable_step(&mut inbox)).await;
            } else if wait.is_zero() {
                // Boxed, so that an idle worker stays small.
                Box::pin(self.step()).await;
            } else if node.stop.is_cancelled() || (self.is_idle() && node.workers.retire(id, &inbox)) {
                return;
            } else {
                let due = Instant::now() + wait.min(IDLE_TIMEOUT);
                let takeover = self.turns.deadline();
                let due = takeover.map_or(due, |takeover| takeover.min(due));
                // Nearly every takeover is cancelled, and its timer would wake each node for each message.
                if std::mem::replace(&mut times_takeover, takeover.is_some()) || timer.is_elapsed() || due < timer.deadline() {
                    timer.as_mut().reset(due);
                }
                tokio::select! {
                    biased;
                    Some(message) = inbox.recv() => self.receive(message),
                    () = &mut timer => {}
                    () = &mut stopped => {}
                }
            }
        }
    }

    /// Takes over a turn that another node has let pass, and tells the others whether consumers wait here.
    fn update_turns(&mut self) {
        if self.turns.deadline().is_some_and(|deadline| deadline <= Instant::now()) {
            self.wake_sessions();
        }

        let notifications = &self.node.notifications;
        if self.sessions.is_empty() {
            self.turns.set_listed(false);
        } else if !self.turns.is_listed() && self.sessions.waiting() > 0 {
            // Each Pull is announced anew, which is worthwhile only if another node uses the queue.
            self.turns.set_listed((self.activity.is_streaming || self.contention.is_shared()) && notifications.has_peers());
        }
        if let Some(presence) = self.turns.take_announcement() {
            notifications.post_presence(self.queue.incarnation, presence);
        }
    }

    /// `None` unless messages are waiting for acks that no notification will announce.
    fn time_to_remote_acks(&self) -> Option<Duration> {
        let acks = self.remote_acks.as_ref().filter(|_| !self.node.notifications.arrive())?;
        let is_drained = self.replica.as_ref()?.is_drained(self.log_end.known());
        if is_drained || self.sessions.iter().all(|session| session.outstanding_messages() == 0) {
            return None;
        }

        let (poll_interval, _) = self.node.poll_pace();
        acks.next_read(poll_interval).map(|at| at.saturating_duration_since(Instant::now()))
    }

    fn time_to_next_step(&mut self) -> Duration {
        let remote_acks = self.time_to_remote_acks();
        let has_work = !self.pending.undelivered.is_empty() || (self.pending.is_behind && !self.sessions.is_empty());
        match &self.replica {
            _ if !self.pending.calls.is_empty() && self.can_wait(&self.pending.calls) => {
                GATHERING.saturating_sub(self.activity.last_call.elapsed())
            }
            _ if !self.pending.calls.is_empty() => Duration::ZERO,
            Some(_) if has_work => Duration::ZERO,
            Some(replica) => {
                let reload_ms = replica.next_reload_ms().filter(|_| !self.sessions.is_empty());
                let reload = reload_ms.map(|due_ms| self.node.clock.until(due_ms));
                let expiry = replica.window.next_due_ms().map(|due_ms| match self.node.clock.until(due_ms) {
                    Duration::ZERO => self.turns.expiry_delay(due_ms),
                    wait => wait,
                });
                reload.into_iter().chain(expiry).chain(remote_acks).min().unwrap_or(Duration::MAX)
            }
            None if has_work => RETRY_DELAY.saturating_sub(self.activity.last_step.elapsed()),
            None => Duration::MAX,
        }
    }

    fn can_wait<'c>(&self, calls: impl IntoIterator<Item = &'c Call>) -> bool {
        calls.into_iter().all(Call::can_wait) && !self.node.stop.is_cancelled()
    }

    fn is_idle(&self) -> bool {
        // An expiring lease may produce a dead letter, which some node has to notice.
        let has_leases = || self.replica.as_ref().is_some_and(|replica| replica.window.stats().outstanding_messages > 0);
        self.sessions.is_empty() && self.activity.last_call.elapsed() >= IDLE_TIMEOUT && !has_leases()
    }

    fn receive(&mut self, message: Message) {
        match message {
            Message::Call(call) => {
                if self.pending.calls.is_empty() {
                    self.activity.last_call = Instant::now();
                }
                self.pending.calls.push_back(*call);
            }
            Message::Attach(session) => {
                let id = session.id;
                self.sessions.attach(session);
                self.session_changed(id, true);
            }
            Message::Detach { session, at_ms } => {
                self.activity.used_ms = at_ms;
                self.sessions.detach(session);
                self.remote_acks.take_if(|_| self.sessions.is_empty());
                self.session_changed(session, false);
                // It may have been woken for messages that it will not fetch.
                self.turns.finish(false);
                self.wake_sessions();
            }
            Message::Rest(session) => {
                self.sessions.stop_waiting(session);
                self.turns.finish(false);
                self.wake_sessions();
            }
            Message::Undelivered { session, lease } => self.pending.undelivered.push((session, lease)),
            Message::Wait(session) if self.replica.is_none() => session.wake(),
            Message::Wait(session) => {
                self.sessions.wait(session.id);
                self.wake_sessions();
            }
            Message::Head(head, None) if head == self.log_end.read => {}
            Message::Head(head, hint) => {
                match hint {
                    Some(hint) => self.log_end.hints.insert(self.queue.incarnation, head, &hint),
                    // A failover may have shortened the log.
                    None => self.log_end.has_all_hints &= head >= self.log_end.read,
                }
                self.log_end.hinted = self.log_end.hinted.max(head);
                self.wake_sessions();
            }
            Message::Journal(stamp) => {
                self.pending.is_behind |= stamp != self.replica.as_ref().map(|replica| replica.revision.stamp)
            }
            Message::Entry(revision, entry) => self.follow(revision, &entry),
            Message::Presence(node, presence) => {
                self.contention.note_sharing();
                self.turns.hear(node, presence);
                if self.turns.deadline().is_some() {
                    self.wake_sessions();
                }
            }
            Message::Polled { head, last_match, stamp, sent } => {
                // A poll that overlapped a step may be older than the replica, and would then cause a needless read.
                let is_current = sent >= self.activity.last_verified;
                if is_current {
                    self.receive(Message::Journal(stamp));
                }
                let cursor = self.replica.as_ref().map_or(0, |replica| replica.state.backlog.cursor());
                if (is_current || head > self.log_end.read) && self.log_end.note_poll(head, last_match, cursor) {
                    self.receive(Message::Head(head, None));
                }
            }
        }
    }

    /// Replays an entry from a notification if it is the next one. Otherwise the journal must be read.
    fn follow(&mut self, revision: Revision, entry: &[u8]) {
        let Some(replica) = self.replica.as_mut().filter(|_| !self.sessions.is_empty()) else {
            return self.receive(Message::Journal(Some(revision.stamp)));
        };
        // A read has overtaken the notification. If a failover has shortened the journal instead, a poll finds that.
        if revision.version < replica.revision.version || revision == replica.revision {
            return;
        }

        let was_full = replica.window.is_full();
        if replica.revision.followed_by(entry) != Some(revision) || replica.replay(entry).is_err() {
            self.pending.is_behind = true;
            return;
        }
        replica.revision = revision;
        replica.window.effects.wake.extend(replica.window.queue.sessions_with_offers());
        replica.wants_reload = replica.can_reload(self.node.spill_limits());
        self.activity.last_verified = Instant::now();

        let cursor = replica.state.backlog.cursor();
        self.log_end.hints.discard_to(cursor);
        if cursor != END {
            self.log_end.read = self.log_end.read.max(cursor);
        }

        if self.pending.calls.is_empty() {
            self.contention.note_sharing();
        } else {
            self.contention.note_other_writer();
        }
        self.after_step.offer |= was_full || replica.wants_reload;
        self.committed(&[]);
    }

    fn session_changed(&mut self, session: u64, attached: bool) {
        if let Some(replica) = &mut self.replica {
            replica.window.queue.session(session, attached);
        }
        self.update_watch();
    }

    fn update_watch(&mut self) {
        let topic = self.replica.as_ref().map(|replica| replica.state.config.topic.incarnation);
        let topic = topic.filter(|_| !self.sessions.is_empty());
        if std::mem::replace(&mut self.log_end.watched_topic, topic) != topic {
            self.node.workers.watch(self.queue.incarnation, topic);
            self.log_end.has_all_hints = false;
        }
    }

    fn wake_sessions(&mut self) {
        let replica = self.replica.as_deref();
        let available = replica.map_or(0, |replica| replica.available(self.log_end.known()));
        let turn = replica.filter(|_| available > 0).map(Turn::of);
        self.turns.retain(|node| self.node.notifications.hears(*node));
        if self.turns.claim(turn, self.sessions.waiting() > 0) {
            self.sessions.offer(available);
        }
    }

    fn next_calls(&mut self) -> Vec<Call> {
        let shared = self.pending.calls.iter().take(MAX_CALLS_PER_STEP).take_while(|call| !call.is_exclusive()).count();
        let mut calls: Vec<Call> = self.pending.calls.drain(..shared.max(1).min(self.pending.calls.len())).collect();
        calls.retain(|call| !matches!(call, Call::Lease(_, reply) if reply.is_abandoned()));
        // Acks make room for leases, and statistics reflect both.
        calls.sort_by_key(|call| (!matches!(call, Call::Settle(..)), matches!(call, Call::Stats(_))));
        calls
    }

    /// A step whose write may wait for a batch. It stops waiting when something urgent queues up behind it.
    async fn deferrable_step(&mut self, inbox: &mut UnboundedReceiver<Message>) {
        let node = self.node.clone();
        let queue = self.queue.incarnation;
        let mut arrived = Vec::new();
        let watch = async {
            while let Some(message) = inbox.recv().await {
                if message.is_urgent() {
                    node.writes.hurry(queue);
                }
                arrived.push(message);
            }
        };
        tokio::select! {
            biased;
            () = self.step() => {}
            () = watch => unreachable!("the worker has its own mailbox"),
        }
        arrived.into_iter().for_each(|message| self.receive(message));
    }

    async fn step(&mut self) {
        let mut calls = self.next_calls();
        let seen = self.version();
        let mut result = self.attempt(&mut calls).await;
        if result == Err(EngineError::Stale) {
            add(&self.node.counters.conflicts, 1);
            self.discard_replica();
            self.contention.lock_for_a_while();
            let retried_at = Instant::now();
            result = self.attempt(&mut calls).await;
            // The retry accounts for one entry.
            if self.version() > seen + 1 {
                self.contention.note_conflict(retried_at.elapsed(), self.turns.has_others());
            }
        }
        self.activity.last_step = Instant::now();
        match &result {
            Ok(()) => self.committed(&calls),
            Err(error) => self.failed(error),
        }
        for mut call in calls {
            if let Call::Lease(_, reply) = &mut call
                && let Ok(grant) = &mut reply.value
            {
                grant.mailbox = Some(self.mailbox.clone());
            }
            call.finish(result.clone());
        }
    }

    fn version(&self) -> u64 {
        self.replica.as_ref().map_or(0, |replica| replica.revision.version)
    }

    fn discard_replica(&mut self) {
        self.replica = None;
        self.log_end.hints = Hints::default();
    }

    /// Fails with [`EngineError::Stale`] if the attempt must be repeated under the queue's lock.
    async fn attempt(&mut self, calls: &mut [Call]) -> Result<(), EngineError> {
        let node = self.node.clone();
        let contended = self.contention.needs_lock();
        let limits = node.spill_limits();
        if self.replica.as_ref().is_some_and(|replica| replica.is_crowded(limits)) {
            node.activation.request(&node.database).await;
        }
        let connection =
            node.database.lazy(if matches!(calls, [Call::Change(..)]) { Purpose::Change } else { Purpose::Delivery });
        let is_full = self.replica.as_ref().is_some_and(|replica| replica.window.is_full());
        self.after_step.offer |= is_full && calls.iter().all(|call| !matches!(call, Call::Lease(..)));
        let headers = match calls {
            [Call::Change(change, _, reply)] => {
                let written = catalog::begin_change(connection.get().await?, change).await;
                reply.value = written.as_ref().map(|written| written.version).map_err(Clone::clone);
                let Ok(written) = written else { return Ok(()) };
                if let (Some(start), Effect::OpenQueue(config)) = (written.queue_start, &change.effect) {
                    self.log_end.read = start.messages.cast_unsigned();
                    self.install(Replica::new(config.clone(), written.version, start, node.clock.now_ms()));
                    Vec::new()
                } else {
                    self.read(connection.get().await?, 0, true).await?
                }
            }
            [Call::Seek(..) | Call::Discard(..)] => {
                connection.get().await?.begin(sql::LOCK_TRIMMING).await?;
                self.read(connection.get().await?, 0, true).await?
            }
            _ => match self.known_headers(calls).filter(|_| !contended) {
                Some(headers) => {
                    self.log_end.read =
                        headers.last().map_or(self.log_end.read, |last| last.positions.end.max(self.log_end.read));
                    headers
                }
                None => self.catch_up(connection.get().await?, calls, contended).await?,
            },
        };
        let replica = self.replica.as_deref_mut().ok_or(EngineError::Gone)?;
        let now_ms = node.clock.now_ms();
        // Setting a queue's time back shortens its leases, so it takes a reading that was made under the lock.
        if step::sets_back(replica, now_ms) && connection.transaction().is_none() {
            return Err(EngineError::Stale);
        }
        if calls.iter().any(Call::is_use) || !self.sessions.is_empty() {
            self.activity.used_ms = now_ms;
        }
        let mut step = Step::new(replica, &connection, self.log_end.read, headers, now_ms, limits);
        step.may_spill = node.activation.is_active();
        step.release(&self.pending.undelivered);
        step.decide(calls, self.sessions.waiting(), self.activity.used_ms, self.activity.expired_leases).await?;
        let head = step.head();
        let expired_leases = step.expired_leases;
        let started = Instant::now();
        let row = step.finish(self.activity.used_ms)?;
        replica.wants_reload = replica.can_reload(limits);
        self.after_step.offer |= replica.wants_reload;
        self.log_end.hints.discard_to(replica.state.backlog.cursor());
        let known_head = head.max(self.log_end.hinted);
        // The other nodes find any other entry with their next poll.
        let concerns_others = self.sessions.is_empty()
            || self.contention.is_shared()
            || self.turns.has_others()
            || replica.available(known_head) > 0
            || calls.iter().any(Call::is_exclusive);
        let revision = row.as_ref().map(NewRow::revision);
        let is_replayable = concerns_others && !calls.iter().any(Call::is_exclusive);
        let entry = row.as_ref().filter(|_| is_replayable).and_then(NewRow::notified_entry);
        match (connection.transaction(), row) {
            (Some(transaction), Some(row)) => journal::write(transaction, &row, None).await?,
            (Some(transaction), None) => transaction.commit().await?,
            (None, Some(row)) => {
                // The writer needs a connection too.
                drop(connection);
                // An entry that waits would lose to the lease of the node whose turn is next.
                let may_wait = !calls.is_empty() && self.can_wait(&*calls) && !self.turns.has_others();
                writer::write_row(&node, row, may_wait).await?;
            }
            (None, None) => {}
        }
        if let Some(revision) = revision {
            node.counters.committed(&node.counters.journal_commits, started.into_std());
            self.activity.last_verified = Instant::now();
            if concerns_others {
                node.notifications.post_entry(self.queue.incarnation, revision, entry.as_deref());
                self.turns.repeat_announcement();
            }
        }
        self.after_step.offer |= self.log_end.set_read(head);
        if expired_leases > 0 {
            self.activity.expired_leases += expired_leases;
            node.workers.set_expired_leases(self.queue.incarnation, self.activity.expired_leases);
        }
        self.pending.undelivered.clear();
        Ok(())
    }

    /// The chunks at the start of the backlog, if the calls can be decided without a read.
    fn known_headers(&self, calls: &[Call]) -> Option<Vec<Header>> {
        let replica = self.replica.as_ref().filter(|_| !self.pending.is_behind)?;
        let settles = |call: &Call| matches!(call, Call::Settle(..));
        if calls.iter().all(settles) {
            // Settling writes unless it cannot matter, and the write verifies that the replica was current.
            let writes = !calls.is_empty() || !self.pending.undelivered.is_empty();
            let is_timer = calls.is_empty() && replica.is_due(self.node.clock.now_ms());
            return (writes
                && !is_timer
                && (self.log_end.watched_topic.is_some() || self.activity.last_step.elapsed() < FRESHNESS))
                .then(Vec::new);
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

    /// Updates the replica as far as ordinary calls require, taking the lock if another node is likely to write.
    async fn catch_up(&mut self, connection: &Connection, calls: &[Call], contended: bool) -> Result<Vec<Header>, EngineError> {
        let Some(replica) = &self.replica else { return self.read(connection, step::wanted_messages(calls), contended).await };
        let seen = replica.revision;
        let wanted = step::wanted_messages(calls).saturating_sub(replica.window.fresh());
        // Every node's timer fires at the same moment. One without sessions has had no hints, and is probably just behind.
        let timer = calls.is_empty() && !self.sessions.is_empty() && replica.is_due(self.node.clock.now_ms());
        // Statistics seldom write, and the lock would make the writes of the node that delivers fail.
        let only_counts = calls.iter().all(|call| matches!(call, Call::Stats(_) | Call::ScheduleStats(..)));
        let may_write = !only_counts || !self.pending.undelivered.is_empty();
        if timer || (contended && may_write) {
            return self.read(connection, wanted, true).await;
        }
        let headers = self.read(connection, wanted, false).await?;
        let now_ms = self.node.clock.now_ms();
        let may_conflict = |replica: &Replica| if may_write { replica.revision != seen } else { replica.is_due(now_ms) };
        if self.replica.as_deref().is_some_and(may_conflict) { self.read(connection, wanted, true).await } else { Ok(headers) }
    }

    /// Replays what other nodes wrote, and returns the headers of about `wanted` messages of the backlog.
    async fn read(&mut self, connection: &Connection, wanted: u64, lock: bool) -> Result<Vec<Header>, EngineError> {
        let known = self.replica.as_ref().map(|replica| (replica.revision, replica.state.backlog.cursor()));
        let (seen, cursor) = known.unwrap_or_default();
        let sent = Instant::now();
        let update = journal::read(connection, self.queue.incarnation, seen, cursor, wanted, lock).await?;
        self.node.clock.observe(update.clock_ms, sent.into_std());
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
            if known.is_some() {
                self.contention.note_other_writer();
            } else if replica.window.stats().outstanding_messages > 0 {
                self.contention.note_sharing();
            }
        }
        self.after_step.offer |= self.log_end.set_read(update.head);
        self.activity.used_ms = self.activity.used_ms.max(update.streaming_ms);
        Ok(update.headers)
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

    /// Tells the sessions what the step changed for them.
    fn committed(&mut self, calls: &[Call]) {
        let Some(replica) = &mut self.replica else { return };
        let mut effects = std::mem::take(&mut replica.window.effects);
        let is_drained = replica.is_drained(self.log_end.known()) && self.log_end.has_all_hints;
        for call in calls {
            let Call::Lease(demand, reply) = call else { continue };
            let Ok(grant) = &reply.value else { continue };
            self.activity.is_streaming = demand.is_streaming();
            self.turns.finish(!grant.selection.messages.is_empty());
            match grant.selection.messages.len() {
                // The caller continues its search.
                0 if grant.incomplete => {}
                0 => self.sessions.wait(grant.session),
                count => {
                    demand.session.charge(count, grant.selection.bytes);
                    self.sessions.stop_waiting(grant.session);
                    if let Some(acks) = &mut self.remote_acks {
                        acks.note_lease(Instant::now());
                    }
                    self.after_step.offer = true;
                }
            }
            if is_drained && !grant.incomplete {
                demand.session.set_drained();
            }
        }
        if std::mem::take(&mut self.after_step.recount) {
            effects.credits.clear();
            effects.dead = replica.window.stats().dead_letters > 0;
            self.sessions.recount(Some(&replica.window.queue));
        }
        self.sessions.apply(&effects);
        if std::mem::take(&mut self.after_step.offer) || effects.available || self.turns.deadline().is_some() {
            self.wake_sessions();
        }
        if effects.dead {
            self.node.emit(Event::DeadLetters(self.queue.clone()));
        }
    }

    fn failed(&mut self, error: &EngineError) {
        self.discard_replica();
        self.pending.is_behind = *error != EngineError::Gone;
        if self.pending.is_behind {
            tracing::debug!(queue = &*self.queue.channel, %error, "a step failed");
            self.contention.note_failure();
        } else {
            self.pending.undelivered.clear();
            self.node.workers.set_expired_leases(self.queue.incarnation, 0);
            self.sessions.recount(None);
            self.sessions.offer(u64::MAX);
        }
    }
}
