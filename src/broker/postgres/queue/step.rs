//! One transaction of a queue: deciding a batch of calls on an up-to-date replica, and writing the decisions as one entry.

mod deferring;
mod inspect;
mod seek;
mod spilling;

use super::{
    calls::{Call, Grant, Settlement},
    journal::{Assumption, Delivery, NewRow, Op, SpillOp},
    replica::Replica,
    spill::Limits,
};
use crate::broker::{
    Demand, EngineError, Outcome,
    engine::room::DEAD_LETTER_BYTES,
    postgres::log::{Header, Log, Member, Selection, Tally, source::Source},
    queue::{Budget, SeqSet, lease_number_at},
};

/// Messages loaded for the lease calls of one step.
const MAX_DEMAND: u64 = 10_000;
/// Messages loaded at a time to look past the backlog of busy ordering keys.
const SEARCH_MESSAGES: u64 = 2000;
/// Bounds the time for which a step holds the queue's lock.
const MAX_SCANS: u32 = 16;
const MAX_RELOADS: u32 = 4;
/// Fewer chunks than this, all excluded by the filter, are scanned again instead of causing a write. `landline.scan`
/// has the same number.
const MIN_SKIPPED_CHUNKS: usize = 16;
/// Use that changes nothing else is written at most this often.
const ACTIVITY_RESOLUTION_MS: u64 = 600_000;
/// A clock that is behind the journal by less than this is waited for.
const SET_BACK_MS: u64 = 5000;

/// How many fresh messages some calls can use.
pub fn wanted_messages(calls: &[Call]) -> u64 {
    let wanted = |call: &Call| match call {
        Call::Lease(request, _) if request.fair_share().is_some() => SEARCH_MESSAGES,
        Call::Lease(request, _) => MAX_DEMAND.min(request.max_messages as u64),
        _ => 0,
    };
    calls.iter().map(wanted).sum::<u64>().min(MAX_DEMAND)
}

/// Whether a step at this time would record that the database's clock was set back.
pub fn sets_back(replica: &Replica, clock_ms: u64) -> bool {
    replica.window.now_ms.saturating_sub(clock_ms) > SET_BACK_MS
}

pub struct Step<'a> {
    replica: &'a mut Replica,
    log: Log<'a>,
    /// Chunks at the start of the backlog that came with the journal.
    headers: Vec<Header>,
    scans: u32,
    /// The rest of the log has nothing for this queue.
    exhausted: bool,
    ops: Vec<Op>,
    assumptions: Vec<Assumption>,
    /// An entry is needed even without operations.
    must_write: bool,
    /// See [`NewRow::restarts_journal`].
    restarts_journal: bool,
    pub expired_leases: u64,
    limits: Limits,
    reloads: u32,
}

impl<'a> Step<'a> {
    /// Advances the replica to the present. Whatever that expires is journaled, so that no node can still extend it.
    pub fn new(
        replica: &'a mut Replica,
        connection: &'a dyn Source,
        head: u64,
        headers: Vec<Header>,
        clock_ms: u64,
        limits: Limits,
    ) -> Self {
        let lag_ms = replica.window.now_ms.saturating_sub(clock_ms);
        let now_ms = if lag_ms > SET_BACK_MS { clock_ms } else { clock_ms + lag_ms };
        let must_write = replica.is_due(now_ms);
        replica.window.queue.count_from(0);
        replica.window.advance(now_ms);
        // This needs no entry: the operation that reloads messages names them.
        replica.state.backlog.spill.schedule.advance(now_ms);
        let (expired_leases, config) = (replica.window.stats().expired_leases.unwrap_or_default(), &replica.state.config);
        let log = Log {
            connection,
            topic: config.topic.incarnation.cast_signed(),
            queue: config.queue.incarnation.cast_signed(),
            head,
        };
        let mut step = Self {
            replica,
            log,
            headers,
            scans: 0,
            exhausted: false,
            ops: Vec::new(),
            assumptions: Vec::new(),
            must_write,
            restarts_journal: false,
            expired_leases,
            limits,
            reloads: 0,
        };
        if lag_ms > SET_BACK_MS {
            step.apply(Op::SetBack(lag_ms));
        }
        step
    }

    pub fn head(&self) -> u64 {
        self.log.head
    }

    fn now_ms(&self) -> u64 {
        self.replica.window.now_ms
    }

    /// Whether a caller acts on an earlier version of the subscription's record.
    fn is_outdated(&self, record_version: u64) -> bool {
        (1..self.replica.state.record_version).contains(&record_version)
    }

    fn apply(&mut self, op: Op) {
        self.replica.apply(&op);
        self.ops.push(op);
    }

    pub fn release(&mut self, leases: &[(u64, u64)]) {
        if !leases.is_empty() {
            self.ops.push(Op::Delivery(self.replica.window.release_leases(leases)));
        }
    }

    fn remove_due(&mut self) {
        self.ops.extend(self.replica.window.remove_due().map(Op::Delivery));
    }

    /// Sets the reply of every call. `waiting` sessions are left a share of the messages.
    pub async fn decide(
        &mut self,
        calls: &mut [Call],
        waiting: usize,
        active_ms: u64,
        expired_before: u64,
    ) -> Result<(), EngineError> {
        self.must_write |= calls.iter().any(Call::is_use) && active_ms >= self.replica.state.active_ms + ACTIVITY_RESOLUTION_MS;
        self.remove_due();
        self.supply(wanted_messages(calls)).await?;
        let mut consumers = waiting + calls.iter().filter(|call| matches!(call, Call::Lease(..))).count();
        for call in calls {
            match call {
                Call::Settle(Settlement::Modify(changes), _, reply) if self.replica.window.ignores(changes) => {
                    reply.value = Ok(vec![Outcome::Done; changes.len()]);
                }
                Call::Settle(Settlement::Defer { deferrals, record_version }, _, reply) if !self.is_outdated(*record_version) => {
                    self.defer(deferrals);
                    reply.value = Ok(Vec::new());
                }
                // Written even if it changed nothing: "already acknowledged" may rest on a commit that no standby has yet.
                Call::Settle(settlement, _, reply) => {
                    if let Settlement::Acknowledge(tokens, order) = settlement {
                        self.recall(tokens, *order).await?;
                    }
                    reply.value = Ok(self.replica.window.settle(settlement, |decision| self.ops.push(Op::Delivery(decision))));
                }
                Call::Lease(request, reply) => {
                    let outdated = self.is_outdated(request.record_version);
                    reply.value = if outdated { Err(EngineError::Stale) } else { Ok(self.lease(request, consumers).await?) };
                    consumers -= 1;
                }
                Call::TakeDead(max, hold, reply) => {
                    let held_until_ms = self.now_ms() + hold.as_millis() as u64;
                    let (messages, bytes) = self.replica.window.take_dead(*max, DEAD_LETTER_BYTES, held_until_ms);
                    if !messages.is_empty() {
                        self.ops.push(Op::Delivery(Delivery::TakeDead { count: messages.len() as u64, held_until_ms }));
                    }
                    reply.value = Ok(Selection { topic: self.log.topic.cast_unsigned(), messages, bytes });
                }
                Call::AckOrder(tokens, reply) => reply.value = Ok(self.replica.window.queue.ack_order(tokens)),
                Call::Unread(tokens, action, reply) => {
                    let (states, decision) = self.replica.window.change_unread(tokens, *action);
                    reply.value = Ok(states);
                    self.ops.extend(decision.map(Op::Delivery));
                }
                Call::SessionsOfClient(session, reply) => {
                    reply.value = Ok(self.replica.window.queue.sessions_of_client(*session))
                }
                Call::Transfer { from, to, reply } => {
                    let decision = self.replica.window.transfer(*from, *to);
                    reply.value = Ok(decision.is_some());
                    self.ops.extend(decision.map(Op::Delivery));
                }
                Call::Touch(reply) => reply.value = Ok(()),
                Call::Stats(reply) => reply.value = Ok(self.stats(active_ms, expired_before).await?),
                Call::ScheduleStats(listing, reply) => {
                    reply.value = Ok(self.schedule_stats(*listing, active_ms, expired_before).await?)
                }
                Call::ListDead(max, reply) => reply.value = Ok(self.replica.window.queue.list_dead(*max)),
                Call::Needed(reply) => reply.value = Ok(self.needed().await?),
                Call::Before(time_ms, reach, reply) => reply.value = Ok(self.before(*time_ms, *reach).await?),
                Call::Discard(positions, reply) => {
                    self.discard(positions).await?;
                    reply.value = Ok(());
                }
                Call::Peek(request, reply) => reply.value = Ok(self.peek(request).await?),
                // The client may have retried on another node, and acknowledged messages since.
                Call::Seek(.., reply) if reply.is_abandoned() => {}
                Call::Seek(target, skipped, filter, reply) => {
                    reply.value = self.seek(*target, skipped, filter.as_ref()).await?.then_some(()).ok_or(EngineError::Gone);
                }
                Call::Change(change, rejected, reply) => {
                    self.change(&change.effect, reply.value.clone()?, rejected.as_deref()).await?;
                    if change.wakes_deferred {
                        self.wake_deferred();
                    }
                }
            }
            self.remove_due();
        }
        Ok(())
    }

    async fn lease(&mut self, request: &Demand, consumers: usize) -> Result<Grant, EngineError> {
        let available = self.replica.available(self.log.head);
        // A rollback can happen between any two leases.
        let budget = Budget { min_lease: lease_number_at(self.now_ms()), ..Budget::new(request, available, consumers) };
        let mut grant = Grant {
            selection: Selection { topic: self.log.topic.cast_unsigned(), messages: Vec::new(), bytes: 0 },
            session: budget.session,
            deadline_at_ms: self.now_ms() + budget.deadline_ms,
            incomplete: false,
            mailbox: None,
        };
        loop {
            if let Some((messages, bytes, decision)) = self.replica.window.lease(budget) {
                self.ops.push(Op::Delivery(decision));
                (grant.selection.messages, grant.selection.bytes) = (messages, bytes);
                return Ok(grant);
            }
            // Fresh messages remain only at the in-flight limit.
            let (can_load, can_reload) = (self.can_load() || self.should_unload(), self.replica.can_reload(self.limits));
            grant.incomplete = self.replica.window.fresh() == 0 && (can_load || can_reload);
            if !grant.incomplete || !(can_load && self.scans < MAX_SCANS || can_reload && self.reloads < MAX_RELOADS) {
                return Ok(grant);
            }
            self.supply(SEARCH_MESSAGES).await?;
        }
    }

    /// Makes room in the window, and brings in what lease calls for `wanted` messages can use.
    async fn supply(&mut self, wanted: u64) -> Result<(), EngineError> {
        if wanted > 0 {
            self.unload();
            self.fill(wanted).await?;
            self.reload().await?;
        }
        Ok(())
    }

    fn can_load(&self) -> bool {
        !self.exhausted && self.replica.state.backlog.cursor() < self.log.head && !self.replica.window.is_full()
    }

    /// Moves messages from the backlog into the window until that has `wanted` fresh ones.
    async fn fill(&mut self, wanted: u64) -> Result<(), EngineError> {
        while self.replica.window.fresh() < wanted && self.can_load() && self.scans < MAX_SCANS {
            self.scans += 1;
            let cursor = self.replica.state.backlog.cursor();
            let mut headers = std::mem::take(&mut self.headers);
            if headers.is_empty() {
                // Most of what follows may belong to spilled keys.
                let passes_over = self.scans > 1 && !self.replica.state.backlog.spill.keys.is_empty();
                let count = if passes_over { MAX_DEMAND } else { wanted - self.replica.window.fresh() };
                headers = self.log.scan(cursor, count).await?;
            }
            if self.begins_live_at(&headers, cursor) {
                self.load(&headers);
            } else {
                self.expire().await?;
            }
        }
        Ok(())
    }

    /// Whether the first of some chunks has a position, and has not expired.
    fn begins_live_at(&self, headers: &[Header], position: u64) -> bool {
        headers.first().is_some_and(|first| first.positions.contains(&position) && first.published_ms >= self.live_since_ms())
    }

    fn load(&mut self, headers: &[Header]) {
        let (state, end) = (&self.replica.state, headers.last().map_or(0, |last| last.positions.end));
        let (backlog, cursor) = (&state.backlog, state.backlog.cursor());
        let (mut positions, mut tally) = (SeqSet::default(), Tally::default());
        let mut wanted = |member: &Member| {
            let is_skipped = member.position >= cursor && backlog.spill.keys.contains_key(&member.key);
            if is_skipped {
                positions.insert(member.position);
                tally = tally + Tally::one(member.length);
            }
            member.position >= cursor && !is_skipped
        };
        let chunks: Vec<_> =
            headers.iter().filter_map(|header| backlog.select(header, state.config.ordered, &mut wanted)).collect();
        self.exhausted = end >= self.log.head;
        if !chunks.is_empty() || !positions.is_empty() || !self.exhausted || headers.len() >= MIN_SKIPPED_CHUNKS {
            self.rely_on(headers);
            self.apply(Op::Load { end, chunks });
        }
        if !positions.is_empty() {
            self.apply(Op::Spill(SpillOp::Skip { positions, tally }));
        }
    }

    /// Chunks that were read together exist if the last one does. Each hinted chunk needs its own check.
    fn rely_on(&mut self, headers: &[Header]) {
        let last = headers.last().map(|last| last.positions.end);
        for header in headers.iter().filter(|header| !header.unverified.is_empty() || Some(header.positions.end) == last) {
            self.assumptions.push(Assumption {
                end: header.positions.end,
                published_ms: header.published_ms..=header.published_ms,
                unverified: header.unverified.clone(),
                bytes: if header.members().next().is_some() { header.bytes() } else { 0 },
            });
        }
    }

    /// The oldest publish time within the queue's retention period.
    fn live_since_ms(&self) -> u64 {
        (self.now_ms() + 1).saturating_sub(self.replica.state.config.retention_ms)
    }

    /// Drops the expired part of the backlog.
    async fn expire(&mut self) -> Result<(), EngineError> {
        let end = self.log.locate(self.live_since_ms()).await?;
        let backlog = &self.replica.state.backlog;
        let (mut passed, mut spilled) = (backlog.passed, None);
        if backlog.first() < end {
            let mut pending = backlog.pending.clone();
            pending.remove_range(0..end.max(backlog.spill.end));
            spilled = self.spilled_from(end).await?;
            passed = self.log.total().await? - self.log.count(&pending).await? - spilled.unwrap_or_default();
            let published_ms = 0..=self.live_since_ms();
            self.assumptions.push(Assumption { end, published_ms, unverified: Vec::new(), bytes: 0 });
        }
        self.apply(Op::Expire { end, passed });
        if let Some(tally) = spilled {
            self.apply(Op::Spill(SpillOp::Expire { end, tally }));
        }
        Ok(())
    }

    /// The row that records the step, if it decided anything.
    pub fn finish(self, active_ms: u64) -> Result<Option<NewRow>, EngineError> {
        let Self { replica, log, ops, assumptions, must_write, restarts_journal, .. } = self;
        if ops.is_empty() && !must_write {
            return Ok(None);
        }
        replica.state.active_ms = replica.state.active_ms.max(active_ms).min(replica.window.now_ms);
        // Only a batch can verify hints, and a batch has no checkpoints.
        let may_checkpoint = assumptions.iter().all(|assumption| assumption.unverified.is_empty());
        let mut row = replica.row(ops, may_checkpoint)?;
        row.restarts_journal = restarts_journal;
        debug_assert!(!restarts_journal || row.checkpoint.is_some());
        // A transaction has read the log on the server that it writes to.
        if !log.connection.in_transaction() {
            row.assumptions = assumptions;
        }
        replica.revision = row.revision();
        Ok(Some(row))
    }
}
