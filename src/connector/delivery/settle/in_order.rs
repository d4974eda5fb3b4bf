//! Acks under `ORDERED_REDELIVERY=all`.
//!
//! The broker accepts an ack only once every earlier message of its ordering key is acknowledged. Until then this node keeps the
//! message's lease alive, and repeats the ack. If an earlier message fails, the broker revokes that lease and redelivers the
//! message after it, so the consumer always ends on the key's newest message. If this node stops, the message is redelivered.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    lane::{Acks, Lane},
    urgency::IdleConsumers,
};
use crate::broker::{AckOrder, Backoff, DeadlineChange, Engine, EngineError, LeaseToken, Outcome, QueueRef, Urgency};

/// The ack deadline of a message whose ack waits, which is how long the message's key waits for a node that has failed.
const DEADLINE: Duration = Duration::from_secs(10);
/// A deadline is renewed after this part of it.
const RENEWALS_PER_DEADLINE: u32 = 5;
/// Waiting acks are repeated after each ack on this node, and at this interval for acks on other nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest time between two repetitions.
const MIN_INTERVAL: Duration = Duration::from_millis(10);

/// The waiting acks of one subscription. They are valid leases, so the in-flight limit bounds them.
pub(in crate::connector) struct InOrder {
    broker: Arc<dyn Engine>,
    queue: QueueRef,
    tasks: TaskTracker,
    draining: CancellationToken,
    acks: Arc<Lane<Acks>>,
    /// With the time at which to renew each lease. A task repeats these for as long as there are any.
    waiting: Mutex<HashMap<LeaseToken, Instant>>,
    acknowledged: Notify,
}

impl InOrder {
    pub fn new(
        broker: Arc<dyn Engine>,
        queue: QueueRef,
        tasks: TaskTracker,
        draining: CancellationToken,
        idle: Arc<IdleConsumers>,
    ) -> Arc<Self> {
        let acks = Lane::new(Acks(AckOrder::ByKey), broker.clone(), queue.clone(), tasks.clone(), idle);
        Arc::new(Self { broker, queue, tasks, draining, acks, waiting: Mutex::default(), acknowledged: Notify::new() })
    }

    pub async fn acknowledge(self: &Arc<Self>, tokens: Vec<LeaseToken>) -> Result<Vec<Outcome>, EngineError> {
        let mut outcomes = self.acks.run(tokens.clone()).await?;

        let mut waiting = self.waiting.lock();
        let was_empty = waiting.is_empty();
        for (token, outcome) in tokens.into_iter().zip(&mut outcomes).filter(|(_, outcome)| **outcome == Outcome::Retry) {
            waiting.entry(token).or_insert_with(Instant::now);
            *outcome = Outcome::Done;
        }

        if !waiting.is_empty() {
            if was_empty {
                self.tasks.spawn(crate::util::task::boxed(self.clone().repeat_waiting()));
            }
            self.acknowledged.notify_one();
        }
        Ok(outcomes)
    }

    async fn repeat_waiting(self: Arc<Self>) {
        loop {
            sleep(MIN_INTERVAL).await;
            let _ = timeout(POLL_INTERVAL, self.acknowledged.notified()).await;

            let mut tokens: Vec<_> = self.waiting.lock().keys().copied().collect();
            tokens.sort_unstable_by_key(|token| token.sequence);
            let finished = match self.repeat(&tokens).await {
                Ok(finished) => finished,
                Err(error) if error == EngineError::Gone || self.draining.is_cancelled() => tokens,
                Err(_) => continue,
            };

            let mut waiting = self.waiting.lock();
            for token in &finished {
                waiting.remove(token);
            }
            if waiting.is_empty() {
                waiting.shrink_to_fit();
                return;
            }
        }
    }

    /// Returns the tokens that no longer wait.
    async fn repeat(&self, tokens: &[LeaseToken]) -> Result<Vec<LeaseToken>, EngineError> {
        let (mut blocked, mut finished) = (Vec::new(), Vec::new());
        for (token, outcome) in tokens.iter().zip(self.acks.run(tokens.to_vec()).await?) {
            if outcome == Outcome::Retry { blocked.push(*token) } else { finished.push(*token) }
        }

        // An expired lease would count as a failed delivery.
        if self.draining.is_cancelled() && !blocked.is_empty() {
            self.broker.release(&self.queue, &blocked).await?;
            return Ok(tokens.to_vec());
        }

        self.renew(blocked).await?;
        Ok(finished)
    }

    /// Extends those of the leases that are due.
    async fn renew(&self, mut tokens: Vec<LeaseToken>) -> Result<(), EngineError> {
        let now = Instant::now();
        {
            let waiting = self.waiting.lock();
            tokens.retain(|token| waiting.get(token).is_some_and(|renew_at| *renew_at <= now));
        }
        if tokens.is_empty() {
            return Ok(());
        }

        let deadline_ms = DEADLINE.as_millis() as u64;
        let extend = |token| DeadlineChange { token, deadline_ms, backoff: Backoff::Policy, max_life_ms: 0 };
        let extensions: Vec<_> = tokens.iter().copied().map(extend).collect();
        self.broker.modify_deadlines(&self.queue, &extensions, Urgency::Now).await?;

        let renew_at = now + DEADLINE / RENEWALS_PER_DEADLINE;
        self.waiting.lock().extend(tokens.into_iter().map(|token| (token, renew_at)));
        Ok(())
    }
}
