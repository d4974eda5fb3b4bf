//! Leased messages on their way to a consumer.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{Queues, spawn_if_running, view::QueueView};
use crate::{
    broker::{
        Demand, EngineError, LeaseToken, Leased, Session,
        engine::room::Room,
        redis::{
            calls::{self, GROUPS_PER_CALL, Share},
            codec::{Stored, group},
            executor::PendingWait,
        },
    },
    util::retry::Backoff,
};

const RELEASE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// A session's request that waits for the queue's next lease call.
pub struct QueuedLease {
    pub demand: Demand,
    pub room: Room,
    pub wait: PendingWait,
}

pub struct LeaseResponse {
    pub delivery: UnconfirmedLeases,
    pub room: Room,
    /// The call found nothing before it stopped, and the next one continues the search.
    pub should_search_on: bool,
}

/// Only [`confirm`](Self::confirm) gives access to the messages. Dropping this releases them.
pub struct UnconfirmedLeases {
    queues: Arc<Queues>,
    queue: Arc<QueueView>,
    wait: PendingWait,
    operation: u64,
    leased: Vec<Leased>,
}

impl UnconfirmedLeases {
    /// `wait` must have been prepared before the messages were leased, by the queue's `operation`.
    pub fn new(queues: &Arc<Queues>, queue: &Arc<QueueView>, wait: PendingWait, operation: u64) -> Self {
        Self { queues: queues.clone(), queue: queue.clone(), wait, operation, leased: Vec::new() }
    }

    /// Adds the messages of a share, and counts them against the session's flow control. `payloads` has those of each chunk.
    pub fn add(&mut self, session: &Arc<Session>, share: &Share, payloads: impl IntoIterator<Item = Option<Vec<Bytes>>>) {
        for (chunk, messages) in share.chunks.iter().zip(payloads) {
            let Some(messages) = messages else {
                report_missing_payload(&self.queue, &chunk.stored);
                continue;
            };
            debug_assert_eq!(messages.len(), chunk.set.len());

            let sizes: Vec<u32> = messages.iter().map(|message| message.len() as u32).collect();
            self.queue.record_lease(session, chunk.stored.chunk, share.lease, &chunk.set, &sizes, share.deadline_at_ms);

            self.leased.reserve(messages.len());
            for (index, message) in chunk.set.iter().zip(messages) {
                let failures = chunk.failures.get(&index).copied().unwrap_or_default();
                self.leased.push(Leased {
                    token: chunk.stored.token(index, share.lease, failures.total + 1),
                    deadline_at_ms: share.deadline_at_ms,
                    delivery_attempt: if share.has_dead_letter_policy { failures.counted + 1 } else { 0 },
                    message,
                });
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.leased.is_empty()
    }

    /// Returns the messages once the replicas have their leases. Otherwise a failover could lease them to a second consumer.
    pub async fn confirm(mut self) -> Result<Vec<Leased>, EngineError> {
        if !self.is_empty() {
            self.queues.executor.wait(&self.wait).await?;
            self.queue.confirmed.raise(self.operation);
        }
        Ok(std::mem::take(&mut self.leased))
    }
}

impl Drop for UnconfirmedLeases {
    fn drop(&mut self) {
        if !self.is_empty() {
            let tokens = self.leased.iter().map(|leased| leased.token).collect();
            spawn_if_running(release(self.queues.clone(), self.queue.clone(), tokens));
        }
    }
}

/// Retries until the replicas have the release. Otherwise a failover could keep the leases, which nobody would end.
async fn release(queues: Arc<Queues>, queue: Arc<QueueView>, tokens: Vec<LeaseToken>) {
    queue.note_returned(tokens.iter().copied(), false);
    let (groups, _) = group(tokens.into_iter());

    let mut backoff = RELEASE_BACKOFF;
    loop {
        let calls = groups.chunks(GROUPS_PER_CALL).map(|groups| calls::Release { groups }).collect();
        let Err(error) = queues.write_all(&queue, calls).await else { return };

        tracing::debug!(queue = %queue.key, %error, "cannot release messages");
        if !matches!(error, EngineError::Unavailable(_)) || !backoff.wait_unless(queues.executor.shards.stopped()).await {
            return;
        }
    }
}

pub fn report_missing_payload(queue: &QueueView, stored: &Stored) {
    tracing::warn!(queue = %queue.key, chunk = stored.chunk, "leased messages were acknowledged or lost before their payloads were read");
}
