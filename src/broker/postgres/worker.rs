//! The task that serves one queue on one node. It keeps one transaction in flight; calls that arrive meanwhile share the next.
//!
//! A node that is alone on a queue decides first and writes on the condition that the journal has not moved. Once it sees
//! another node's entry it takes the queue's lock before deciding, so competing nodes take turns instead of retrying. A replica
//! whose write failed or has an unknown outcome is discarded and loaded again.
//!
//! A stream on a queue that no other node uses needs no read: new chunks are known from [hints](super::hints), and the write
//! verifies them.

use std::{collections::VecDeque, pin::pin, sync::Arc, time::Duration};

use tokio::{sync::mpsc::UnboundedReceiver, time::Instant};

use super::{
    calls::{Call, Mailbox, Message},
    catalog,
    connection::Connection,
    database::Purpose,
    hints::Hints,
    journal,
    log::Header,
    node::Node,
    notifications::Subject,
    replica::Replica,
    step::{self, Step},
    writer,
};
use crate::{
    broker::{Effect, EngineError, Event, QueueRef, sessions::Sessions},
    model::meter::add,
};

const MAX_CALLS_PER_STEP: usize = 256;
/// How long a queue counts as contended after another node has written to it.
const CONTENTION: Duration = Duration::from_secs(2);
/// The same after a write has lost to another node, because the replica must then be loaded again.
const CONTENTION_AFTER_CONFLICT: Duration = Duration::from_secs(60);
/// Another node that has written to the queue is notified of every entry for this long, which covers its leases.
const SHARING: Duration = Duration::from_secs(900);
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
    calls: VecDeque<Call>,
    /// Leases to release, as (session, lease number).
    undelivered: Vec<(u64, u64)>,
    /// The topic that hints are requested for.
    watching: Option<u64>,
    /// The end of the topic's log at the last read.
    head: u64,
    /// The same according to hints since then.
    hinted_head: u64,
    hints: Hints,
    /// Hints may have been missed since the last read.
    head_unknown: bool,
    /// The journal probably has entries that the replica lacks.
    behind: bool,
    /// The replica was loaded from a checkpoint during this step.
    reloaded: bool,
    /// Waiting sessions may find messages once this step is over.
    offer: bool,
    active_ms: u64,
    expired_leases: u64,
    contended_until: Instant,
    shared_until: Instant,
    last_step: Instant,
    /// When `calls` last stopped being empty.
    last_call: Instant,
}

impl Worker {
    pub fn new(node: Arc<Node>, queue: QueueRef, mailbox: Mailbox) -> Self {
        let now = Instant::now();
        Self {
            node,
            queue,
            mailbox,
            replica: None,
            sessions: Sessions::default(),
            calls: VecDeque::new(),
            undelivered: Vec::new(),
            watching: None,
            head: 0,
            hinted_head: 0,
            hints: Hints::default(),
            head_unknown: true,
            behind: false,
            reloaded: false,
            offer: false,
            active_ms: 0,
            expired_leases: 0,
            contended_until: now,
            shared_until: now,
            last_step: now,
            last_call: now,
        }
    }

    pub async fn run(mut self, mut inbox: UnboundedReceiver<Message>) {
        let (node, id) = (self.node.clone(), self.queue.incarnation);
        self.expired_leases = node.workers.expired_leases(id);
        // Registering these anew for every message would cost more than most messages do.
        let (mut timer, mut stopped) = (pin!(tokio::time::sleep(IDLE_TIMEOUT)), pin!(node.stop.cancelled()));
        loop {
            while let Ok(message) = inbox.try_recv() {
                self.receive(message);
            }
            let wait = self.time_to_next_step();
            if wait.is_zero() {
                // Boxed, so that an idle worker stays small.
                Box::pin(self.step()).await;
            } else if node.stop.is_cancelled() || (self.is_idle() && node.workers.retire(id, &inbox)) {
                return;
            } else {
                let due = Instant::now() + wait.min(IDLE_TIMEOUT);
                if timer.is_elapsed() || due < timer.deadline() {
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

    fn time_to_next_step(&self) -> Duration {
        let has_work = !self.undelivered.is_empty() || (self.behind && !self.sessions.is_empty());
        match &self.replica {
            _ if !self.calls.is_empty() && self.can_wait(&self.calls) => GATHERING.saturating_sub(self.last_call.elapsed()),
            _ if !self.calls.is_empty() => Duration::ZERO,
            Some(_) if has_work => Duration::ZERO,
            Some(replica) => {
                let reload_ms = replica.next_reload_ms().filter(|_| !self.sessions.is_empty());
                let due_ms = replica.window.next_due_ms().into_iter().chain(reload_ms).min();
                due_ms.map_or(Duration::MAX, |due_ms| self.node.clock.until(due_ms))
            }
            None if has_work => RETRY_DELAY.saturating_sub(self.last_step.elapsed()),
            None => Duration::MAX,
        }
    }

    fn can_wait<'c>(&self, calls: impl IntoIterator<Item = &'c Call>) -> bool {
        calls.into_iter().all(Call::can_wait) && !self.node.stop.is_cancelled()
    }

    fn is_idle(&self) -> bool {
        // An expiring lease may produce a dead letter, which some node has to notice.
        let has_leases = || self.replica.as_ref().is_some_and(|replica| replica.window.stats().outstanding_messages > 0);
        self.sessions.is_empty() && self.last_call.elapsed() >= IDLE_TIMEOUT && !has_leases()
    }

    fn receive(&mut self, message: Message) {
        match message {
            Message::Call(call) => {
                if self.calls.is_empty() {
                    self.last_call = Instant::now();
                }
                self.calls.push_back(*call);
            }
            Message::Attach(session) => {
                let id = session.id;
                self.sessions.attach(session);
                self.session_changed(id, true);
            }
            Message::Detach { session, at_ms } => {
                self.active_ms = at_ms;
                self.sessions.detach(session);
                self.session_changed(session, false);
                // It may have been woken for messages that it will not fetch.
                self.wake_sessions();
            }
            Message::Rest(session) => {
                self.sessions.stop_waiting(session);
                self.wake_sessions();
            }
            Message::Undelivered { session, lease } => self.undelivered.push((session, lease)),
            Message::Wait(session) if self.replica.is_none() => session.wake(),
            Message::Wait(session) => {
                self.sessions.wait(session.id);
                self.wake_sessions();
            }
            Message::Head(head, None) if head == self.head => {}
            Message::Head(head, hint) => {
                match hint {
                    Some(hint) => self.hints.insert(self.queue.incarnation, head, &hint),
                    // A failover may have shortened the log.
                    None => self.head_unknown |= head < self.head,
                }
                self.hinted_head = self.hinted_head.max(head);
                self.wake_sessions();
            }
            Message::Journal(stamp) => self.behind |= stamp != self.replica.as_ref().map(|replica| replica.revision.stamp),
        }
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
        if std::mem::replace(&mut self.watching, topic) != topic {
            self.node.workers.watch(self.queue.incarnation, topic);
            self.head_unknown = true;
        }
    }

    fn wake_sessions(&mut self) {
        if let Some(replica) = &self.replica {
            self.sessions.offer(replica.available(self.head.max(self.hinted_head)));
        }
    }

    fn next_calls(&mut self) -> Vec<Call> {
        let shared = self.calls.iter().take(MAX_CALLS_PER_STEP).take_while(|call| !call.is_exclusive()).count();
        let mut calls: Vec<Call> = self.calls.drain(..shared.max(1).min(self.calls.len())).collect();
        calls.retain(|call| !matches!(call, Call::Lease(_, reply) if reply.is_abandoned()));
        // Acks make room for leases, and statistics reflect both.
        calls.sort_by_key(|call| (!matches!(call, Call::Settle(..)), matches!(call, Call::Stats(_))));
        calls
    }

    async fn step(&mut self) {
        let mut calls = self.next_calls();
        let (seen, mut result) = (self.version(), self.attempt(&mut calls).await);
        if result == Err(EngineError::Stale) {
            add(&self.node.counters.conflicts, 1);
            (self.replica, self.hints) = (None, Hints::default());
            self.contended_until = self.contended_until.max(Instant::now() + CONTENTION);
            result = self.attempt(&mut calls).await;
            // The retry accounts for one entry.
            if self.version() > seen + 1 {
                self.note_other_writer(CONTENTION_AFTER_CONFLICT);
            }
        }
        self.last_step = Instant::now();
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

    fn note_other_writer(&mut self, contention: Duration) {
        let now = Instant::now();
        (self.contended_until, self.shared_until) = (self.contended_until.max(now + contention), now + SHARING);
    }

    /// Fails with [`EngineError::Stale`] if the attempt must be repeated under the queue's lock.
    async fn attempt(&mut self, calls: &mut [Call]) -> Result<(), EngineError> {
        let node = self.node.clone();
        let contended = self.contended_until > Instant::now();
        let limits = node.spill_limits();
        if self.replica.as_ref().is_some_and(|replica| replica.is_crowded(limits)) {
            node.activation.request(&node.database).await;
        }
        let connection =
            node.database.lazy(if matches!(calls, [Call::Change(..)]) { Purpose::Change } else { Purpose::Delivery });
        let is_full = self.replica.as_ref().is_some_and(|replica| replica.window.is_full());
        self.offer |= is_full && calls.iter().all(|call| !matches!(call, Call::Lease(..)));
        let headers = match calls {
            [Call::Change(change, reply)] => {
                let written = catalog::begin_change(connection.get().await?, change).await;
                reply.value = written.as_ref().map(|written| written.version).map_err(Clone::clone);
                let Ok(written) = written else { return Ok(()) };
                if let (Some(start), Effect::OpenQueue(config)) = (written.queue_start, &change.effect) {
                    self.head = start.messages.cast_unsigned();
                    self.install(Replica::new(config.clone(), written.version, start, node.clock.now_ms()));
                    Vec::new()
                } else {
                    self.read(connection.get().await?, 0, true).await?
                }
            }
            [Call::Seek(..)] => {
                connection.get().await?.begin("SELECT pg_advisory_xact_lock_shared(landline.lock_key('trim', 0))").await?;
                self.read(connection.get().await?, 0, true).await?
            }
            _ => match self.known_headers(calls).filter(|_| !contended) {
                Some(headers) => {
                    self.head = headers.last().map_or(self.head, |last| last.positions.end.max(self.head));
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
            self.active_ms = now_ms;
        }
        let mut step = Step::new(replica, &connection, self.head, headers, now_ms, limits);
        step.may_spill = node.activation.is_active();
        step.release(&self.undelivered);
        step.decide(calls, self.sessions.waiting(), self.active_ms, self.expired_leases).await?;
        let (head, expired_leases, started) = (step.head(), step.expired_leases, Instant::now());
        let row = step.finish(self.active_ms)?;
        replica.wants_reload = replica.can_reload(limits);
        self.offer |= replica.wants_reload;
        self.hints.discard_to(replica.state.backlog.cursor());
        let known_head = head.max(self.hinted_head);
        // The other nodes find any other entry with their next poll.
        let concerns_others = self.sessions.is_empty()
            || self.shared_until > started
            || replica.available(known_head) > 0
            || calls.iter().any(Call::is_exclusive);
        let stamp = row.as_ref().map(|row| row.stamp);
        match (connection.transaction(), row) {
            (Some(transaction), Some(row)) => journal::write(transaction, &row, None).await?,
            (Some(transaction), None) => transaction.commit().await?,
            (None, Some(row)) => {
                // The writer needs a connection too.
                drop(connection);
                writer::write_row(&node, row, !calls.is_empty() && self.can_wait(&*calls)).await?;
            }
            (None, None) => {}
        }
        if let Some(stamp) = stamp {
            node.counters.committed(&node.counters.journal_commits, started.into_std());
            if concerns_others {
                node.notifications.post(Subject::Queue(self.queue.incarnation), stamp, None);
            }
        }
        self.offer |= std::mem::replace(&mut self.head, head) != head;
        if expired_leases > 0 {
            self.expired_leases += expired_leases;
            node.workers.set_expired_leases(self.queue.incarnation, self.expired_leases);
        }
        self.undelivered.clear();
        Ok(())
    }

    /// The chunks at the start of the backlog, if the calls can be decided without a read.
    fn known_headers(&self, calls: &[Call]) -> Option<Vec<Header>> {
        let replica = self.replica.as_ref().filter(|_| !self.behind)?;
        let settles = |call: &Call| matches!(call, Call::Settle(..));
        if calls.iter().all(settles) {
            // Settling writes unless it cannot matter, and the write verifies that the replica was current.
            let writes = !calls.is_empty() || !self.undelivered.is_empty();
            let is_timer = calls.is_empty() && replica.is_due(self.node.clock.now_ms());
            return (writes && !is_timer && (self.watching.is_some() || self.last_step.elapsed() < FRESHNESS)).then(Vec::new);
        }
        let streams = |call: &Call| matches!(call, Call::Lease(request, _) if request.is_streaming());
        let is_informed = self.watching.is_some() && !self.head_unknown && !replica.needs_checkpoint();
        if !is_informed || !calls.iter().all(|call| settles(call) || streams(call)) {
            return None;
        }
        self.hints.between(replica.state.backlog.cursor(), self.head.max(self.hinted_head))
    }

    /// Updates the replica as far as ordinary calls require, taking the lock if another node is likely to write.
    async fn catch_up(&mut self, connection: &Connection, calls: &[Call], contended: bool) -> Result<Vec<Header>, EngineError> {
        let Some(replica) = &self.replica else { return self.read(connection, step::demand(calls), contended).await };
        let (seen, wanted) = (replica.revision, step::demand(calls).saturating_sub(replica.window.fresh()));
        // Every node's timer fires at the same moment.
        let timer = calls.is_empty() && replica.is_due(self.node.clock.now_ms());
        let may_write = !calls.is_empty() || !self.undelivered.is_empty();
        if timer || (contended && may_write) {
            return self.read(connection, wanted, true).await;
        }
        let headers = self.read(connection, wanted, false).await?;
        let moved = self.replica.as_ref().is_some_and(|replica| replica.revision != seen);
        if moved && may_write { self.read(connection, wanted, true).await } else { Ok(headers) }
    }

    /// Replays what other nodes wrote, and returns the headers of about `wanted` messages of the backlog.
    async fn read(&mut self, connection: &Connection, wanted: u64, lock: bool) -> Result<Vec<Header>, EngineError> {
        let known = self.replica.as_ref().map(|replica| (replica.revision, replica.state.backlog.cursor()));
        let (seen, cursor) = known.unwrap_or_default();
        let sent = Instant::now();
        let update = journal::read(connection, self.queue.incarnation, seen, cursor, wanted, lock).await?;
        self.node.clock.observe(update.clock_ms, sent.into_std());
        (self.behind, self.head_unknown, self.hinted_head) = (false, false, 0);
        if let Some(checkpoint) = &update.checkpoint {
            self.install(Replica::restore(checkpoint)?);
        }
        let replica = self.replica.as_mut().ok_or(EngineError::Gone)?;
        update.entries.iter().try_for_each(|entry| replica.replay(entry))?;
        replica.revision = update.revision;
        if update.revision != seen {
            replica.window.effects.wake.extend(replica.window.queue.sessions_with_offers());
            if known.is_some() {
                self.note_other_writer(CONTENTION);
            } else if replica.window.stats().outstanding_messages > 0 {
                self.shared_until = Instant::now() + SHARING;
            }
        }
        self.offer |= std::mem::replace(&mut self.head, update.head) != update.head;
        self.active_ms = self.active_ms.max(update.streaming_ms);
        Ok(update.headers)
    }

    fn install(&mut self, mut replica: Replica) {
        self.sessions.ids().for_each(|session| replica.window.queue.session(session, true));
        replica.window.queue.renew_offers(&mut replica.window.effects);
        (self.replica, self.reloaded, self.offer) = (Some(Box::new(replica)), true, true);
        // Hints start only now, so one more read covers what happened since this one.
        self.behind = self.watching.is_none() && !self.sessions.is_empty();
        self.update_watch();
    }

    /// Tells the sessions what the step changed for them.
    fn committed(&mut self, calls: &[Call]) {
        let Some(replica) = &mut self.replica else { return };
        let mut effects = std::mem::take(&mut replica.window.effects);
        let is_drained = replica.is_drained(self.head.max(self.hinted_head)) && !self.head_unknown;
        for call in calls {
            let Call::Lease(request, reply) = call else { continue };
            let Ok(grant) = &reply.value else { continue };
            match grant.selection.messages.len() {
                // The caller continues its search.
                0 if grant.incomplete => {}
                0 => self.sessions.wait(grant.session),
                count => {
                    request.session.charge(count, grant.selection.bytes);
                    self.sessions.stop_waiting(grant.session);
                    self.offer = true;
                }
            }
            if is_drained && !grant.incomplete {
                request.session.set_drained();
            }
        }
        if std::mem::take(&mut self.reloaded) {
            effects.credits.clear();
            effects.dead = replica.window.stats().dead_letters > 0;
            self.sessions.recount(Some(&replica.window.queue));
        }
        self.sessions.apply(&effects);
        if std::mem::take(&mut self.offer) || effects.available {
            self.wake_sessions();
        }
        if effects.dead {
            self.node.emit(Event::DeadLetters(self.queue.clone()));
        }
    }

    fn failed(&mut self, error: &EngineError) {
        (self.replica, self.hints) = (None, Hints::default());
        self.behind = *error != EngineError::Gone;
        if self.behind {
            tracing::debug!(queue = &*self.queue.channel, %error, "a step failed");
            // Taking the lock makes the next read wait for a commit that is still in flight.
            self.contended_until = Instant::now() + CONTENTION;
        } else {
            self.undelivered.clear();
            self.node.workers.set_expired_leases(self.queue.incarnation, 0);
            self.sessions.recount(None);
            self.sessions.offer(u64::MAX);
        }
    }
}
