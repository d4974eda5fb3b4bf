//! The embedded broker: a state machine in memory, made durable by a log on local disk.
//!
//! Every call takes the lock, lets the queue decide, appends the outcome to the log and leaves the lock; then it waits until
//! the log has written it (leases, extensions) or synced it (publishes, acknowledgements, resources). The log's committer
//! thread gathers whatever arrives meanwhile into one write, so waiting is shared. Payloads and most of their index stay
//! in the log; memory holds a summary per block of messages, and the state of deliveries.

mod acks;
mod background;
mod bulk;
mod checkpoint;
mod checkpoint_file;
mod clock;
mod compaction;
mod controls;
mod cutoffs;
mod expiry;
mod headroom;
mod held;
mod index;
mod inspection;
mod keys;
mod leasing;
mod limits;
pub(crate) mod log;
mod maintenance;
mod op;
mod open;
mod outages;
mod page;
mod publishing;
mod reading;
mod records;
pub(crate) mod repair;
mod state;
mod timer;
mod unwanted;
mod upgrade_time;

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

pub use self::{clock::Clock, log::Durability};
use self::{
    log::{AppendKind, Location, Log, LogError},
    op::{Op, Ranges},
    state::State,
    timer::Timer,
};
use super::{
    AckOrder, Append, Appended, Attached, Capabilities, Change, Cutoff, DeadLetter, DeadlineChange, Deferral, Demand, Engine,
    EngineError, Event, Filter, Health, Kind, LeaseState, LeaseToken, Leased, Listing, Metric, Outcome, Peek, PeekRequest,
    Peeked, QueueRef, QueueStats, Record, Route, ScheduleStats, SeekTarget, SeqSet, Session, TopicRef, UnreadAction, Urgency,
    common::outages::{Knowledge, Outages},
    engine::{
        Wanted,
        bulk::Bulk,
        controls::{Controls, DuplicateFilter},
        room::{DEAD_LETTER_BYTES, Fetched, Room},
    },
    queue::{
        self, Effects, Need, Seen,
        bits::{self, BLOCK},
        topic_log,
    },
};
use crate::{budget::Pools, model::EncodedMessage};

/// Events a slow follower may fall behind by before it has to read everything again.
const EVENT_BUFFER: usize = 1024;

/// A clock that is behind by less than this was not set back, and is waited for.
const SET_BACK_MS: u64 = 100;

/// The embedded broker.
pub struct Embedded {
    guarantee: super::Guarantee,
    shared: Arc<Shared>,
    workers: Mutex<Vec<std::thread::JoinHandle<()>>>,
}

struct Shared {
    state: Mutex<State>,
    log: Arc<Log>,
    clock: controls::OffsetClock,
    duplicates: OnceLock<DuplicateFilter>,
    events: broadcast::Sender<Event>,
    outages: Outages,
    timer: Timer,
    maintenance: futures::lock::Mutex<maintenance::Maintenance>,
    next_message_id: AtomicU64,
    /// See [`upgrade_time`].
    upgraded_ms: u64,
    /// The log position of the latest change of a record.
    last_change: AtomicU64,
    closed: AtomicBool,
    /// The end was asked for, so that a last checkpoint is worth its time.
    orderly: AtomicBool,
}

impl From<LogError> for EngineError {
    fn from(error: LogError) -> Self {
        match error {
            LogError::Full(text) => Self::Full(text),
            LogError::Corrupt(text) => Self::Corrupt(text),
            LogError::UnsupportedVersion(text) => Self::UnsupportedVersion(text),
            LogError::Unavailable(text) => Self::Unavailable(text),
        }
    }
}

#[async_trait]
impl super::Broker for Embedded {
    async fn close(&self) {
        Engine::close(self).await;
    }
}

impl Drop for Embedded {
    fn drop(&mut self) {
        self.shared.stop();
        for worker in self.workers.lock().drain(..) {
            // A worker that panicked has said so.
            let _ = worker.join();
        }
    }
}

impl Shared {
    fn stop(&self) {
        self.closed.store(true, Ordering::Release);
        self.timer.stop();
    }

    fn open(&self) -> Result<(), EngineError> {
        if self.closed.load(Ordering::Acquire) { Err(EngineError::Unavailable("closed".into())) } else { Ok(()) }
    }

    /// The time by the clock. What waits for a time does not wait longer because the clock was set back: it is set back too.
    fn tick(&self, state: &mut State) -> u64 {
        // In this order: a thread that is held up in between has a clock that is ahead, which is nothing special.
        let now = Instant::now();
        let clock_ms = self.clock.now_ms();
        let knowledge = self.outages.knowledge();
        if matches!(knowledge, Knowledge::Pending) {
            return state.now_ms;
        }

        let passed =
            state.looked_at.replace(now).filter(|_| self.clock.is_steady()).map_or(Duration::ZERO, |before| now - before);
        let by_ms = (state.now_ms + passed.as_millis() as u64).saturating_sub(clock_ms);
        if by_ms > SET_BACK_MS {
            let op = Op::SetBack { now_ms: clock_ms, by_ms };
            let ready = self.log.admit(AppendKind::Control).and_then(|()| state.catch_up_all(clock_ms + by_ms));
            match ready.map_err(EngineError::from).and_then(|()| self.record(&op, false)) {
                Ok(_) => {
                    tracing::warn!(by_ms, "the clock was set back");
                    state.set_back(clock_ms, by_ms);
                    self.timer.arm(state.next_due_ms());
                }
                // The next call retries. Until then the engine's time does not advance.
                Err(error) => tracing::debug!(%error, "the clock was set back, and the change could not be logged"),
            }
        }
        let now_ms = state.tick(clock_ms);

        let due = state.due_queues(now_ms);
        let recorded = match knowledge {
            Knowledge::Known(service) => self
                .spare_leases(state, &due, &service)
                .and_then(|()| self.preempt_expiry(state, &due))
                .and_then(|()| self.log_expiry(state, &due)),
            _ => self.preempt_expiry(state, &due),
        };
        if let Err(error) = recorded {
            tracing::debug!(%error, "cannot record what became of the leases that are due");
        }
        now_ms
    }

    /// Takes those of a queue's messages out that its filter does not let pass.
    async fn sift(&self, queue: &QueueRef, sequences: Vec<u64>, filter: &Filter) -> Result<(), EngineError> {
        let (found, _) = self.on_queue(queue, Need::Entries(&sequences), |q, log, _, _| {
            let there = sequences.iter().copied().filter(|sequence| q.is_unacked(*sequence));
            let found: Vec<(u64, Location)> = there.filter_map(|s| Some((s, log.entry(s)?.location))).collect();
            (found, Vec::new())
        })?;
        let messages = self.read_messages(queue, found, |found| *found, &mut Room::unlimited()).await?;
        let passes = |message: &Bytes| EncodedMessage::scan_stored(message.clone()).map_or(true, |message| filter(&message));
        let refused: Vec<u64> = messages.filter(|(_, message)| !passes(message)).map(|((sequence, _), _)| sequence).collect();
        if refused.is_empty() {
            return Ok(());
        }
        self.on_queue(queue, Need::Settle(&refused), |q, log, now_ms, fx| {
            let sequences = Ranges::new(refused.clone());
            q.leave_out(log, refused.clone(), fx);
            ((), vec![(Op::LeaveOut { now_ms, queue: queue.incarnation, sequences }, true)])
        })
        .map(drop)
    }

    /// Runs one operation on a queue. `decide` changes the queue, and returns a result and the records to log, each with whether
    /// it needs a sync. Returns that result and the log position that makes the operation durable.
    fn on_queue<T>(
        &self,
        queue: &QueueRef,
        need: Need<'_>,
        decide: impl FnOnce(&mut queue::Queue, &topic_log::TopicLog, u64, &mut Effects) -> (T, Vec<(Op, bool)>),
    ) -> Result<(T, u64), EngineError> {
        self.open()?;
        let mut state = self.state.lock();
        self.log.admit(AppendKind::Control)?;
        let now_ms = self.tick(&mut state);

        let mut fx = Effects::default();
        let (target, log) = state.used(queue.incarnation, need, now_ms, &mut fx)?;
        let (result, mut ops) = decide(target, log, now_ms, &mut fx);
        if target.is_use_to_log(now_ms) && ops.is_empty() {
            ops.push((Op::Use { now_ms, queue: queue.incarnation }, false));
        }

        let mut position = self.log.position();
        for (op, sync) in ops {
            position = self.record(&op, sync).inspect_err(|error| self.fail(error))?;
        }

        self.finish(&mut state, queue, fx);
        Ok((result, position))
    }

    /// The state went ahead of the log, which had admitted the record before: nothing more may be confirmed on top of it.
    fn fail(&self, error: &EngineError) {
        tracing::error!(%error, "the log rejected a record although space was reserved; restart to recover from the log");
        self.stop();
    }

    fn finish(&self, state: &mut State, queue: &QueueRef, fx: Effects) {
        if state.settle_effects(queue.incarnation, fx) {
            let _ = self.events.send(Event::DeadLetters(queue.clone()));
        }
        self.timer.arm(state.next_due_ms());
    }

    /// Appends a record without bodies.
    fn record(&self, op: &Op, sync: bool) -> Result<u64, EngineError> {
        let header = encode(op)?;
        Ok(self.log.append(AppendKind::Control, sync, &header, &[])?.position)
    }
}

fn encode(op: &Op) -> Result<Vec<u8>, EngineError> {
    op.encode().map_err(|e| EngineError::Unavailable(format!("record not encodable: {e}")))
}

#[async_trait]
impl Engine for Embedded {
    async fn get(&self, kind: Kind, name: &str) -> Result<Option<Record>, EngineError> {
        self.shared.open()?;
        Ok(self.shared.state.lock().record(kind, name))
    }

    async fn list(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> {
        self.shared.open()?;
        Ok(self.shared.state.lock().records(kind, prefix, after, limit))
    }

    async fn list_confirmed(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> {
        let records = self.list(kind, prefix, after, limit).await?;
        self.shared.confirm_records().await?;
        Ok(records)
    }

    async fn holds_at_least(&self, kind: Kind, prefix: &str, count: usize) -> Result<bool, EngineError> {
        self.shared.open()?;
        Ok(self.shared.state.lock().holds_at_least(kind, prefix, count))
    }

    async fn change(&self, change: Change) -> Result<u64, EngineError> {
        self.shared.change(change).await
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.shared.events.subscribe()
    }

    async fn route(&self, topic: &TopicRef) -> Result<Route, EngineError> {
        let state = self.shared.state.lock();
        let log = state.topics.get(&topic.incarnation).filter(|t| !t.closed).ok_or(EngineError::Gone)?;
        let attached = |(name, incarnation): (&String, &u64)| Attached { name: name.clone(), incarnation: *incarnation };
        let subscriptions = log.attached.iter().map(attached).collect();
        Ok(Route { version: log.route_version, subscriptions })
    }

    async fn list_attached(&self, topic: &TopicRef, after: &str, limit: usize) -> Result<Vec<String>, EngineError> {
        let state = self.shared.state.lock();
        let log = state.topics.get(&topic.incarnation).filter(|t| !t.closed).ok_or(EngineError::Gone)?;
        let names = log.attached.range(after.to_owned()..).map(|(name, _)| name);
        Ok(names.filter(|name| *name != after).take(limit).cloned().collect())
    }

    /// Changes come only from this node, whose connector already delays them.
    async fn hold_route(&self, _: &TopicRef, _: CancellationToken) -> Result<(), EngineError> {
        Ok(())
    }

    async fn append(&self, append: Append) -> Result<Appended, EngineError> {
        self.shared.append(append).await
    }

    async fn last_published_ms(&self, topic: &TopicRef) -> Result<u64, EngineError> {
        Ok(self.shared.state.lock().topics.get(&topic.incarnation).map_or(0, |log| log.earliest_publish_ms()))
    }

    fn attach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.shared.state.lock().attach(queue.incarnation, session);
    }

    fn detach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.shared.state.lock().detach(queue.incarnation, session);
    }

    fn rest(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.shared.state.lock().rest(queue.incarnation, session);
    }

    async fn join_client(&self, queue: &QueueRef, session: &Arc<Session>, _: Duration) -> Result<Vec<u64>, EngineError> {
        Ok(self.shared.on_queue(queue, Need::Nothing, |q, _, _, _| (q.sessions_of_client(session.id), Vec::new()))?.0)
    }

    async fn transfer_leases(&self, queue: &QueueRef, from: u64, to: &Arc<Session>) -> Result<bool, EngineError> {
        self.shared.transfer_leases(queue, from, to)
    }

    async fn touch(&self, queue: &QueueRef) -> Result<(), EngineError> {
        self.shared.on_queue(queue, Need::Nothing, |_, _, _, _| ((), Vec::new())).map(drop)
    }

    async fn lease(&self, demand: Demand, mut room: Room) -> Result<Fetched<Vec<Leased>>, EngineError> {
        let leased = self.shared.lease(&demand, &mut room).await?;
        Ok(room.finish(leased))
    }

    async fn acknowledge(
        &self,
        queue: &QueueRef,
        tokens: &[LeaseToken],
        order: AckOrder,
        urgency: Urgency,
    ) -> Result<Vec<Outcome>, EngineError> {
        self.remove_acknowledged(queue, tokens, order, urgency).await
    }

    async fn ack_order(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<Vec<Outcome>, EngineError> {
        Ok(self.shared.on_queue(queue, Need::Nothing, |target, _, _, _| (target.ack_order(tokens), Vec::new()))?.0)
    }

    async fn modify_deadlines(
        &self,
        queue: &QueueRef,
        changes: &[DeadlineChange],
        _: Urgency,
    ) -> Result<Vec<Outcome>, EngineError> {
        let (outcomes, position) = self.shared.on_queue(queue, Need::Nothing, |q, _, now_ms, fx| {
            let (id, mut ops) = (queue.incarnation, Vec::new());
            let outcomes = q.modify(changes, (0..changes.len()).collect(), now_ms, fx, |change, extended| {
                let lease = (change.token.sequence, change.token.lease);
                match (ops.last_mut(), extended) {
                    (Some(Op::Nack { leases, backoff, .. }), None) if *backoff == change.backoff => leases.push(lease),
                    (Some(Op::Extend { leases, deadline_at_ms, .. }), Some(at_ms)) if *deadline_at_ms == at_ms => {
                        leases.push(lease)
                    }
                    (_, None) => ops.push(Op::Nack { now_ms, queue: id, leases: vec![lease], backoff: change.backoff }),
                    (_, Some(deadline_at_ms)) => ops.push(Op::Extend { now_ms, queue: id, leases: vec![lease], deadline_at_ms }),
                }
            });
            (outcomes, ops.into_iter().map(|op| (op, false)).collect())
        })?;
        self.shared.log.written(position).await?;
        Ok(outcomes)
    }

    async fn release(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<(), EngineError> {
        let position = self.shared.release(queue, tokens)?;
        Ok(self.shared.log.written(position).await?)
    }

    async fn change_unread(
        &self,
        queue: &QueueRef,
        tokens: &[LeaseToken],
        action: UnreadAction,
    ) -> Result<Vec<LeaseState>, EngineError> {
        let (states, position) = self.shared.change_unread(queue, tokens, action)?;
        if action != UnreadAction::Inspect {
            self.shared.log.written(position).await?;
        }
        Ok(states)
    }

    async fn defer(&self, queue: &QueueRef, deferrals: &[Deferral], record_version: u64) -> Result<(), EngineError> {
        let position = self.shared.defer(queue, deferrals, record_version)?;
        Ok(self.shared.log.written(position).await?)
    }

    async fn take_dead_letters(
        &self,
        queue: &QueueRef,
        max: usize,
        hold: Duration,
        mut room: Room,
    ) -> Result<Fetched<Vec<DeadLetter>>, EngineError> {
        // The forwarder polls idle subscriptions too. That must not count as use, or they would never expire.
        if self.stats(queue).await?.dead_letters == 0 {
            return Ok(room.finish(Vec::new()));
        }
        let hold_ms = hold.as_millis() as u64;
        let (taken, _) = self.shared.on_queue(queue, Need::Dead { max }, |q, log, now_ms, _| {
            (q.take_dead(log, max, DEAD_LETTER_BYTES, now_ms + hold_ms, now_ms), Vec::new())
        })?;
        let messages =
            self.shared.read_messages(queue, taken, |(token, _, location)| (token.sequence, *location), &mut room).await?;
        let dead = messages.map(|((token, attempts, _), message)| DeadLetter { token, attempts, message });
        Ok(room.finish(dead.collect()))
    }

    async fn list_dead_letters(&self, queue: &QueueRef, max: usize) -> Result<Vec<u64>, EngineError> {
        self.shared.inspect(queue, |_, q| q.list_dead(max)).await
    }

    async fn settle_dead_letters(&self, queue: &QueueRef, tokens: &[LeaseToken], forwarded: bool) -> Result<(), EngineError> {
        let sequences: Vec<u64> = tokens.iter().map(|token| token.sequence).collect();
        let ((), position) = self.shared.on_queue(queue, Need::Settle(&sequences), |q, log, now_ms, fx| {
            let held = q.held_dead(tokens);
            let id = queue.incarnation;
            let sequences = Ranges::new(held.sequences.clone());
            let op = if forwarded {
                q.apply_removal(log, &held, now_ms, fx);
                Op::Acknowledge { now_ms, queue: id, sequences, settled: held.settled }
            } else {
                q.revive_dead(held.sequences, fx);
                Op::Revive { now_ms, queue: id, sequences }
            };
            ((), vec![(op, forwarded)])
        })?;
        Ok(self.shared.log.durable(position).await?)
    }

    async fn seek(&self, queue: &QueueRef, target: SeekTarget, filter: Option<Filter>) -> Result<(), EngineError> {
        let shared = &self.shared;
        shared.open()?;
        let (position, adopted) = {
            let mut state = shared.state.lock();
            shared.log.admit(AppendKind::Control)?;
            let now_ms = shared.tick(&mut state);
            let mut fx = Effects::default();
            state.at(queue.incarnation, target.into(), now_ms, &mut fx)?;
            state.seek(queue.incarnation, target, now_ms, &mut fx)?;
            let op = Op::Seek { now_ms, queue: queue.incarnation, target };
            let position = shared.record(&op, true).inspect_err(|error| shared.fail(error))?;
            let adopted = std::mem::take(&mut fx.adopted);
            shared.finish(&mut state, queue, fx);
            (position, adopted)
        };
        if let Some(filter) = filter {
            for (block, bits) in adopted.blocks() {
                shared.sift(queue, bits.iter().map(|at| block * BLOCK + at as u64).collect(), &filter).await?;
            }
        }
        Ok(shared.log.durable(position).await?)
    }

    /// A seek itself reaches all of them.
    async fn omitted_by_seek(&self, _: &QueueRef, _: u64, _: &Wanted<'_>, _: usize) -> Result<Vec<EncodedMessage>, EngineError> {
        Ok(Vec::new())
    }

    async fn replay(&self, queue: &QueueRef, cutoff: Cutoff, filter: Option<Filter>) -> Result<(), EngineError> {
        self.shared.replay(queue, cutoff, filter).await
    }

    async fn find_expired(&self, queue: &QueueRef, cutoff: Cutoff) -> Result<SeqSet, EngineError> {
        self.shared.cut_off(queue, cutoff).await
    }

    async fn discard(&self, queue: &QueueRef, offsets: SeqSet) -> Result<(), EngineError> {
        self.shared.discard(queue, offsets).await
    }

    async fn stats(&self, queue: &QueueRef) -> Result<QueueStats, EngineError> {
        self.shared.inspect(queue, |stats, _| stats).await
    }

    async fn schedule_stats(&self, queue: &QueueRef, listing: Listing) -> Result<ScheduleStats, EngineError> {
        self.shared.inspect(queue, |stats, q| q.schedule_stats(stats, listing)).await
    }

    /// `stats` needs no round trip.
    async fn quiet_stats(&self, _: &[QueueRef]) -> Result<HashMap<u64, QueueStats>, EngineError> {
        Ok(HashMap::new())
    }

    async fn held_bytes(&self, holders: &crate::broker::Holders) -> Result<u64, EngineError> {
        self.shared.open()?;
        Ok(self.shared.state.lock().held_bytes(holders))
    }

    async fn largest_backlog(&self) -> Option<String> {
        None
    }

    async fn peek(&self, request: PeekRequest, mut room: Room) -> Result<Fetched<Peek>, EngineError> {
        let shared = &self.shared;
        let (seen, next) = shared.look(&request)?;
        let messages = shared.read_messages(&request.queue, seen, |seen| (seen.sequence, seen.location), &mut room).await?;
        let peeked = |(seen, message): (Seen, Bytes)| Peeked {
            sequence: seen.sequence,
            standing: seen.standing,
            failures: seen.failures,
            message,
        };
        Ok(room.finish(Peek { messages: messages.map(peeked).collect(), next }))
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { name: "embedded", multiple_nodes: false, pipelines_calls: false, pipelines_stats: false }
    }

    fn guarantee(&self) -> super::Guarantee {
        self.guarantee.clone()
    }

    fn has_objection(&self) -> bool {
        false
    }

    fn health(&self) -> Health {
        inspection::health(&self.shared)
    }

    fn metrics(&self) -> Vec<Metric> {
        inspection::metrics(&self.shared)
    }

    fn now_ms(&self) -> u64 {
        self.shared.clock.now_ms()
    }

    async fn cleanup_ms(&self) -> Result<u64, EngineError> {
        Ok(self.now_ms())
    }

    fn share_memory_with(&self, pools: &Arc<Pools>) {
        self.shared.state.lock().limits.pools = Some(pools.clone());
    }

    fn set_leader(&self, _: bool) {}

    fn outages(&self) -> &Outages {
        &self.shared.outages
    }

    async fn ready(&self) -> Result<(), EngineError> {
        self.shared.open()?;
        Ok(self.shared.log.admit(AppendKind::Control)?)
    }

    async fn close(&self) {
        self.shared.orderly.store(true, Ordering::Release);
        self.shared.stop();
        let workers = std::mem::take(&mut *self.workers.lock());
        if self.shared.log.volume().stepped {
            maintenance::finish(&self.shared).await;
        } else {
            // Joining waits for the last checkpoint, so it must not hold up a runtime thread.
            let _ = tokio::task::spawn_blocking(move || workers.into_iter().for_each(|w| drop(w.join()))).await;
        }
        self.shared.log.close().await;
    }

    fn bulk(&self) -> &dyn Bulk {
        self
    }

    fn controls(&self) -> Option<&dyn Controls> {
        Some(self)
    }
}

#[cfg(test)]
mod tests;
