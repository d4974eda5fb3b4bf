//! Leases messages, and releases those that did not reach their caller.

use bytes::Bytes;

use super::{
    Shared,
    log::AppendKind,
    op::{Op, Ranges},
};
use crate::broker::{
    Deferral, Demand, EngineError, LeaseState, LeaseToken, Leased, QueueRef, Session, UnreadAction,
    engine::room::Room,
    queue::{Budget, Deferred, Effects, Need, Picked, TRANSFER},
};

/// Messages that may be delivered once the log is written up to `position` and durable up to `first_lease`.
struct PendingLease {
    picked: Vec<Picked>,
    deadline_at_ms: u64,
    position: u64,
    first_lease: u64,
}

/// Gives leased messages back if the call that leased them is dropped before it has answered.
struct Undelivered<'a> {
    shared: &'a Shared,
    queue: &'a QueueRef,
    tokens: Vec<LeaseToken>,
}

impl Drop for Undelivered<'_> {
    fn drop(&mut self) {
        if !self.tokens.is_empty() {
            // The store may just have failed; then the leases simply run out.
            let _ = self.shared.release(self.queue, &self.tokens);
        }
    }
}

impl Shared {
    pub(super) async fn lease(&self, demand: &Demand, room: &mut Room) -> Result<Vec<Leased>, EngineError> {
        let queue = &demand.queue;
        loop {
            let Some(PendingLease { picked, deadline_at_ms, position, first_lease }) = self.pick(demand)? else {
                tokio::task::coop::consume_budget().await;
                continue;
            };
            if picked.is_empty() {
                return Ok(Vec::new());
            }
            let mut guard = Undelivered { shared: self, queue, tokens: picked.iter().map(|p| p.token).collect() };
            self.log.written(position).await?;
            self.log.durable(first_lease).await?;
            let mut delivered = Vec::with_capacity(picked.len());
            let messages = self.read_messages(queue, picked, |p| (p.token.sequence, p.location), room).await?;
            guard.tokens.clear();
            let leased = |(p, message): (Picked, Bytes)| Leased {
                token: p.token,
                deadline_at_ms,
                delivery_attempt: p.delivery_attempt,
                message,
            };
            delivered.extend(messages.map(leased));
            if !delivered.is_empty() {
                return Ok(delivered);
            }
            // All of them were corrupt. An empty result would mean that nothing is waiting.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Gives messages back uncounted, without waiting.
    pub(super) fn release(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<u64, EngineError> {
        let ((), position) = self.on_queue(queue, Need::Nothing, |q, _, now_ms, fx| {
            let leases: Vec<_> = tokens.iter().filter(|t| q.release(**t, fx)).map(|t| (t.sequence, t.lease)).collect();
            let op = Op::Release { now_ms, queue: queue.incarnation, leases };
            ((), vec![(op, false)])
        })?;
        Ok(position)
    }

    /// Also returns the position of the change in the log, for which it does not wait.
    pub(super) fn change_unread(
        &self,
        queue: &QueueRef,
        tokens: &[LeaseToken],
        action: UnreadAction,
    ) -> Result<(Vec<LeaseState>, u64), EngineError> {
        self.on_queue(queue, Need::Nothing, |q, _, now_ms, fx| {
            let queue = queue.incarnation;
            let mut ops = Vec::new();
            let mut record = |token: &LeaseToken, renewed: Option<u64>| {
                let lease = (token.sequence, token.lease);
                match (ops.last_mut(), renewed) {
                    (Some(Op::Release { leases, .. }), None) => leases.push(lease),
                    (Some(Op::Extend { leases, deadline_at_ms, .. }), Some(at_ms)) if *deadline_at_ms == at_ms => {
                        leases.push(lease)
                    }
                    (_, None) => ops.push(Op::Release { now_ms, queue, leases: vec![lease] }),
                    (_, Some(deadline_at_ms)) => ops.push(Op::Extend { now_ms, queue, leases: vec![lease], deadline_at_ms }),
                }
            };

            let states = tokens.iter().map(|token| q.change_unread(*token, action, now_ms, fx, |renewed| record(token, renewed)));
            (states.collect(), ops.into_iter().map(|op| (op, false)).collect())
        })
    }

    /// Does not wait for the log, because a lost transfer changes only flow control.
    pub(super) fn transfer_leases(&self, queue: &QueueRef, from: u64, to: &Session) -> Result<bool, EngineError> {
        let (has_moved, _) = self.on_queue(queue, Need::Nothing, |q, _, now_ms, fx| {
            let (messages, bytes) = q.transfer(from, to.id, fx);
            to.charge(messages, bytes);

            let sequences = Ranges::new(Vec::new());
            let op =
                Op::Lease { now_ms, queue: queue.incarnation, lease: TRANSFER, session: to.id, deadline_at_ms: from, sequences };
            (messages > 0, vec![(op, false)])
        })?;
        Ok(has_moved)
    }

    /// Defers messages, without waiting.
    pub(super) fn defer(&self, queue: &QueueRef, deferrals: &[Deferral], record_version: u64) -> Result<u64, EngineError> {
        let (is_outdated, position) = self.on_queue(queue, Need::Nothing, |q, _, now_ms, fx| {
            if (1..q.record_version).contains(&record_version) {
                return (true, Vec::new());
            }
            let messages: Vec<_> = deferrals.iter().map(Deferred::from).collect();
            messages.iter().for_each(|deferred| q.defer(*deferred, fx));
            (false, vec![(Op::Defer { now_ms, queue: queue.incarnation, messages }, false)])
        })?;
        if is_outdated {
            return self.release(queue, &deferrals.iter().map(|deferral| deferral.token).collect::<Vec<_>>());
        }
        Ok(position)
    }

    /// Leases in memory and in the log's buffer; the caller waits for the log. `None` if the call only parked messages
    /// behind their ordering keys and must be repeated for the next blocks.
    fn pick(&self, demand: &Demand) -> Result<Option<PendingLease>, EngineError> {
        self.open()?;
        let mut state = self.state.lock();
        self.log.admit(AppendKind::Control)?;
        let now_ms = self.tick(&mut state);
        let (id, session) = (demand.queue.incarnation, &demand.session);
        let mut fx = Effects::default();
        let waiting = state.waiting(id);
        let need = Need::Lease { session: session.id, max_messages: demand.max_messages };
        let (queue, log) = state.used(id, need, now_ms, &mut fx)?;
        let picked = queue.lease(log, Budget::new(demand, queue.available(log), waiting + 1), now_ms, &mut fx);
        if picked.is_empty() && fx.stalled {
            self.finish(&mut state, &demand.queue, fx);
            return Ok(None);
        }
        // On an ordered queue, an ack can free the next message of its key.
        if picked.is_empty() && (!queue.config.ordered || queue.is_all_leased()) {
            session.set_drained();
        }
        let log_use = queue.is_use_to_log(now_ms);
        let deadline_at_ms = now_ms + demand.deadline_ms;
        let (mut position, mut first_lease) = (0, 0);
        if let Some(first) = picked.first() {
            let op = Op::Lease {
                now_ms,
                queue: id,
                lease: first.token.lease,
                session: session.id,
                deadline_at_ms,
                sequences: Ranges::new(picked.iter().map(|p| p.token.sequence).collect()),
            };
            position = self.record(&op, false).inspect_err(|error| self.fail(error))?;
            first_lease = state.queues.get_mut(&id).map_or(0, |slot| *slot.first_lease.get_or_insert(position));
            session.charge(picked.len(), picked.iter().map(|p| u64::from(p.location.length)).sum());
            state.offer(id);
        } else {
            if log_use {
                self.record(&Op::Use { now_ms, queue: id }, false).inspect_err(|error| self.fail(error))?;
            }
            state.wait(id, session);
        }
        self.finish(&mut state, &demand.queue, fx);
        Ok(Some(PendingLease { picked, deadline_at_ms, position, first_lease }))
    }
}
