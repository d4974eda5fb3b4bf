//! Acks under `ORDERED_REDELIVERY=all`.
//!
//! An ack takes effect only once every earlier message of its ordering key is acknowledged. Until then this node keeps the
//! message's lease alive. If an earlier message fails, the broker revokes that lease and redelivers the message after it, so
//! the consumer always ends on the key's newest message. If this node fails, the lease expires and the message is redelivered.

use std::{collections::HashSet, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::broker::{Backoff, DeadlineChange, Engine, EngineError, LeaseToken, Outcome, QueueRef, Urgency};

/// The ack deadline of a message whose ack is deferred. It is renewed at every check.
const DEADLINE_MS: u64 = 10_000;
/// Deferred acks are checked after each ack on this node, and at this interval for acks on other nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest time between two checks.
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// Tokens per broker call.
const BATCH: usize = 1000;

/// The deferred acks of one subscription. They are valid leases, so the in-flight limit bounds them.
pub(in crate::connector) struct InOrder {
    broker: Arc<dyn Engine>,
    queue: QueueRef,
    tasks: TaskTracker,
    draining: CancellationToken,
    /// A task checks these for as long as there are any.
    deferred: Mutex<HashSet<LeaseToken>>,
    acknowledged: Notify,
}

impl InOrder {
    pub fn new(broker: Arc<dyn Engine>, queue: QueueRef, tasks: TaskTracker, draining: CancellationToken) -> Arc<Self> {
        Arc::new(Self { broker, queue, tasks, draining, deferred: Mutex::default(), acknowledged: Notify::new() })
    }

    pub async fn acknowledge(self: &Arc<Self>, mut tokens: Vec<LeaseToken>) -> Result<Vec<Outcome>, EngineError> {
        let blocked = self.acknowledge_unblocked(&mut tokens).await?;
        let mut deferred = self.deferred.lock();
        if deferred.is_empty() && !blocked.is_empty() {
            self.tasks.spawn(crate::task::boxed(self.clone().check_deferred()));
        }
        deferred.extend(blocked);
        self.acknowledged.notify_one();
        Ok(vec![Outcome::Done; tokens.len()])
    }

    /// Returns the tokens that wait for an earlier message. Those of expired or revoked leases are dropped.
    async fn acknowledge_unblocked(&self, tokens: &mut [LeaseToken]) -> Result<HashSet<LeaseToken>, EngineError> {
        tokens.sort_unstable_by_key(|token| token.sequence);
        let mut blocked = HashSet::new();
        for batch in tokens.chunks(BATCH) {
            // Extending first also keeps a lease from expiring between the check and the ack.
            let extend = |token| DeadlineChange { token, deadline_ms: DEADLINE_MS, backoff: Backoff::Policy, max_life_ms: 0 };
            let extensions: Vec<_> = batch.iter().copied().map(extend).collect();
            self.broker.modify_deadlines(&self.queue, &extensions, Urgency::Now).await?;
            let mut ready = Vec::new();
            for (outcome, &token) in self.broker.ack_order(&self.queue, batch).await?.into_iter().zip(batch) {
                match outcome {
                    Outcome::Done => ready.push(token),
                    Outcome::Retry => _ = blocked.insert(token),
                    Outcome::Invalid => {}
                }
            }
            if !ready.is_empty() {
                let outcomes = self.broker.acknowledge(&self.queue, &ready, Urgency::Now).await?;
                blocked.extend(
                    ready.into_iter().zip(outcomes).filter(|(_, outcome)| *outcome == Outcome::Retry).map(|(token, _)| token),
                );
            }
        }
        Ok(blocked)
    }

    async fn check_deferred(self: Arc<Self>) {
        loop {
            tokio::time::sleep(MIN_INTERVAL).await;
            let _ = tokio::time::timeout(POLL_INTERVAL, self.acknowledged.notified()).await;
            let mut tokens: Vec<_> = self.deferred.lock().iter().copied().collect();
            let blocked = match self.acknowledge_unblocked(&mut tokens).await {
                _ if self.draining.is_cancelled() => HashSet::new(),
                Ok(blocked) => blocked,
                Err(EngineError::Gone) => HashSet::new(),
                Err(_) => continue,
            };
            let mut deferred = self.deferred.lock();
            for token in tokens.iter().filter(|token| !blocked.contains(token)) {
                deferred.remove(token);
            }
            if deferred.is_empty() {
                return;
            }
        }
    }
}
