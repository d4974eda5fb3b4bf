//! A lease: Lua chooses the messages, and native commands read the payloads that were too large for its response.
//!
//! A queue has one lease call in flight per node. Requests that arrive meanwhile share the next one.

use std::sync::Arc;

use super::{Leasing, payload::unread};
use crate::broker::{
    Demand, EngineError, KeyWindows, Leased, Urgency,
    common::batcher::{Entry, Turn},
    engine::room::{Fetched, Room},
    redis::{
        calls::{self, CallError, InCooldown, SessionDemand, Share},
        queues::{
            delivery::{LeaseResponse, QueuedLease, UnconfirmedLeases},
            handoff::Claim,
            view::QueueView,
            waking::Waking,
        },
    },
};

/// Limits a shared call to about 2 ms, even if each message has another ordering key.
const MESSAGES_PER_CALL: usize = 2000;
/// Calls that one lease makes to look past busy ordering keys, at about a thousand messages each.
const MAX_SEARCH_CALLS: usize = 1000;

type Batch = Vec<Entry<QueuedLease, LeaseResponse>>;

/// Reports a request whose caller has left, because there may then be no call for it.
struct Queued<'q> {
    queue: &'q QueueView,
    /// `None` once the request has its response.
    session: Option<u64>,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        if let Some(session) = self.session {
            self.queue.waking.lock().request_abandoned(session);
        }
    }
}

impl Leasing {
    pub async fn lease(self: &Arc<Self>, demand: Demand, mut room: Room) -> Result<Fetched<Vec<Leased>>, EngineError> {
        let queue = self.queues.view(&demand.queue).await?;

        // A stream often needs no call.
        if demand.is_streaming() && !queue.is_suspect(demand.session.id) {
            let claim = queue.handoff.lock().claim(&demand, self.executor.clock.now_ms());
            match claim {
                Claim::Messages(shares, wait) => {
                    let delivery = self.deliver_claimed(&queue, &demand.session, shares, wait, &mut room).await?;
                    return Ok(room.finish(delivery.confirm().await?));
                }
                Claim::Nothing if queue.waking.lock().wait_if_drained(demand.session.id) => return Ok(room.finish(Vec::new())),
                Claim::Nothing | Claim::Withdraw => {}
            }
        }

        let wait = self.executor.prepare_wait(queue.destination(Urgency::Now)).await?;
        for _ in 0..MAX_SEARCH_CALLS {
            let response = self.enqueue(&queue, QueuedLease { demand: demand.clone(), room, wait: wait.clone() }).await?;
            room = response.room;
            if !response.should_search_on {
                return Ok(room.finish(response.delivery.confirm().await?));
            }
        }
        Ok(room.finish(Vec::new()))
    }

    /// The call runs in a task of its own, so that its messages are released if the caller leaves.
    async fn enqueue(self: &Arc<Self>, queue: &Arc<QueueView>, request: QueuedLease) -> Result<LeaseResponse, EngineError> {
        queue.waking.lock().request_queued(request.demand.session.id);
        let mut queued = Queued { queue, session: Some(request.demand.session.id) };

        let (ticket, turn) = queue.leases.push(request);
        if let Some(turn) = turn {
            crate::util::task::spawn(self.clone().run_batches(queue.clone(), turn));
        }

        let response = ticket.await;
        queued.session = None;
        response
    }

    async fn run_batches(self: Arc<Self>, queue: Arc<QueueView>, mut turn: Turn<QueuedLease, LeaseResponse>) {
        while let Some(batch) = next_batch(&mut turn) {
            let batch = self.recover_suspects(&queue, batch).await;
            if batch.is_empty() {
                continue;
            }

            let last_lease = queue.last_lease();
            match self.call(&queue, &batch).await {
                Ok((shares, operation)) if shares.iter().all(Share::is_all_inline) => {
                    self.clone().deliver(queue.clone(), batch, shares, operation).await;
                }
                // The next call need not wait for these payloads.
                Ok((shares, operation)) => {
                    drop(crate::util::task::spawn(self.clone().deliver(queue.clone(), batch, shares, operation)))
                }
                Err(failed) => self.fail(&queue, batch, failed, last_lease).await,
            }
        }
    }

    /// Makes one lease call, and returns a share for each request, and the call's operation number.
    async fn call(self: &Arc<Self>, queue: &QueueView, batch: &Batch) -> Result<(Vec<Share>, u64), CallError> {
        let first = &batch[0].item;
        let sessions = batch.iter().map(|entry| entry.item.demand.session.id).collect();
        let waiters = queue.waking.lock().lease_sent(sessions);

        let may_stand = batch.len() == 1 && self.allows_handoff(queue, &first.demand);
        let next_standing = may_stand.then(|| self.executor.identity.next_number());
        let withdrawal = queue.handoff.lock().replace(next_standing.map(|id| (id, &first.demand, first.wait.clone())));
        self.listen_to_shard(queue);

        let demands: Vec<_> =
            batch.iter().zip(waiters.waits).map(|(entry, waits)| self.describe(queue, &entry.item.demand, waits)).collect();
        let call = calls::Lease {
            record_version: first.demand.record_version,
            other_waiting: waiters.other_count,
            has_idle_other: waiters.has_idle_other,
            latest_standing: withdrawal.map(|withdrawal| withdrawal.standing),
            claimed_chunk: withdrawal.map_or(0, |withdrawal| withdrawal.claimed_chunk),
            claimed_lease: withdrawal.map_or(0, |withdrawal| withdrawal.claimed_lease),
            next_standing,
            demands: &demands,
        };
        let response = self.executor.try_run(queue.destination(Urgency::Now), call).await?;

        let drained = response.value.iter().find(|share| share.is_drained);
        match drained {
            Some(share) => {
                queue.note_exactly_once(share.is_exactly_once);
                queue.handoff.lock().confirm();
            }
            None => queue.handoff.lock().declined(),
        }

        // A session that skipped messages asks again by itself, and must not take the turn for them.
        let asks_again = response.value.iter().map(|share| !share.chunks.is_empty() || share.has_skipped);
        queue.waking.lock().lease_returned(asks_again, drained.is_some());

        // The leases that the response ends are older than those that it gives.
        let operation = response.update.status.operation;
        Ok((self.queues.apply(queue, response), operation))
    }

    fn describe(&self, queue: &QueueView, demand: &Demand, waits: bool) -> SessionDemand {
        let fair_share = demand.fair_share();
        SessionDemand {
            session: self.executor.identity.session_name(demand.session.id),
            max_messages: demand.max_messages,
            max_bytes: demand.max_bytes,
            deadline_ms: demand.deadline_ms,
            max_inflight: demand.max_inflight,
            waits,
            is_stream: demand.is_streaming(),
            per_key: fair_share.as_ref().map_or(0, |share| share.per_key),
            unreserved: fair_share.as_ref().map_or(0, |share| share.unreserved),
            max_per_line: demand.max_per_line,
            run_length: demand.run_length,
            max_per_key: demand.key_limit(),
            has_key_windows: demand.key_windows != KeyWindows::Never,
            in_cooldown: InCooldown(queue.in_cooldown(demand)),
        }
    }

    /// Reads the payloads that the requests have memory for, and responds to each.
    async fn deliver(self: Arc<Self>, queue: Arc<QueueView>, mut batch: Batch, shares: Vec<Share>, operation: u64) {
        let mut admitted = Vec::with_capacity(batch.len());
        for (entry, share) in batch.iter_mut().zip(&shares) {
            admitted.push(entry.item.room.admit(share.messages(), share.bytes).await);
        }

        let to_read: Vec<&Share> =
            shares.iter().zip(&admitted).filter_map(|(share, admitted)| admitted.then_some(share)).collect();
        let mut payloads = self.payloads.read_shares(&queue, &to_read).await.map(Vec::into_iter);

        for ((Entry { item: request, reply }, share), admitted) in batch.into_iter().zip(&shares).zip(admitted) {
            let session = &request.demand.session;
            let mut delivery = UnconfirmedLeases::new(&self.queues, &queue, request.wait, operation);
            match &mut payloads {
                _ if !admitted => delivery.add(session, share, share.chunks.iter().map(|chunk| unread(&chunk.set))),
                Ok(payloads) => delivery.add(session, share, payloads.take(share.chunks.len())),
                Err(_) if share.chunks.is_empty() => {}
                Err(error) => {
                    queue.suspect(session.id, share.lease - 1);
                    reply.send(Err(error.clone()));
                    continue;
                }
            }

            let should_search_on = share.is_incomplete && delivery.is_empty();
            reply.send(Ok(LeaseResponse { delivery, room: request.room, should_search_on }));
        }
    }

    async fn fail(&self, queue: &Arc<QueueView>, batch: Batch, failed: CallError, last_lease: u64) {
        self.withdraw(queue);
        self.queues.report(queue, Waking::lease_failed);
        if failed.may_have_run {
            for entry in &batch {
                queue.suspect(entry.item.demand.session.id, last_lease);
            }
        }

        if failed.error == EngineError::Gone
            && let Err(error) = self.queues.reopen(&queue.key).await
        {
            tracing::debug!(queue = %queue.key, %error, "could not find out whether a queue is lost");
        }

        for entry in batch {
            entry.reply.send(Err(failed.error.clone()));
        }
    }

    /// Fails the requests of the suspects that cannot be recovered, and returns the others.
    async fn recover_suspects(&self, queue: &QueueView, batch: Batch) -> Batch {
        let mut recovered = Vec::with_capacity(batch.len());
        for entry in batch {
            let session = &entry.item.demand.session;
            if queue.is_suspect(session.id)
                && let Err(error) = Box::pin(self.recover(queue, session.id)).await
            {
                queue.waking.lock().request_failed(session.id);
                entry.reply.send(Err(error));
            } else {
                recovered.push(entry);
            }
        }
        recovered
    }

    /// Releases what Redis has leased to a suspect without the node's knowledge. This runs before the session's next lease call,
    /// and after a reconnection.
    pub(super) async fn recover(&self, queue: &QueueView, session: u64) -> Result<(), EngineError> {
        let _exclusive = queue.recovery.lock().await;
        let Some(last_lease) = queue.suspected_after(session) else { return Ok(()) };

        let call = calls::RecoverSession { session: self.executor.identity.session_name(session), last_lease };
        match self.queues.write_all(queue, vec![call]).await {
            Ok(()) | Err(EngineError::Gone) => queue.cleared(session),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// Takes the oldest requests that can share a call.
fn next_batch(turn: &mut Turn<QueuedLease, LeaseResponse>) -> Option<Batch> {
    let mut messages = 0;
    let mut version = None;
    turn.next_batch(|QueuedLease { demand, .. }| {
        messages = demand.max_messages.saturating_add(messages);
        *version.get_or_insert(demand.record_version) == demand.record_version && messages <= MESSAGES_PER_CALL
    })
}
