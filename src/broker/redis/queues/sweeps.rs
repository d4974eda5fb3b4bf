//! The calls that a queue or topic needs when time passes, whether or not a client uses it.

use std::{sync::Arc, time::Duration};

use super::{Queues, spawn_if_running, view::QueueView};
use crate::{
    broker::{
        EngineError, QueueRef, Urgency,
        redis::{
            calls,
            calls::{GROUPS_PER_CALL, NEVER, SweepMode},
            codec::Group,
            keys,
        },
    },
    util::held_clock,
};

/// A lease that has been over for this long without a notification is looked up.
const OVERDUE_MS: u64 = 1000;
const SWEEP_RETRY_MS: u64 = 200;
/// Expired keys for duplicate detection are removed at most this often per topic and node.
const TRIM_INTERVAL_MS: u64 = 5000;

impl Queues {
    /// Sweeps each queue and trims each topic when its timer fires.
    #[tracing::instrument(name = "redis_timers", skip_all)]
    pub async fn run_timers(self: Arc<Self>) {
        loop {
            for key in self.timers.take_due(self.executor.clock.now_ms()) {
                if let Some(queue) = self.existing_view_at(&key) {
                    self.sweep_later(queue, SweepMode::Due);
                } else if keys::queue_of(&key).is_none() {
                    self.purge_later(key.to_string());
                }
            }

            let until = |at_ms: u64| Duration::from_millis(at_ms.saturating_sub(self.executor.clock.now_ms()).max(1));
            let wait = self.timers.next().map(until).map_or(Duration::MAX, held_clock::sleep_for);
            let _ = tokio::time::timeout(wait, self.timers.changed.notified()).await;
        }
    }

    /// Gives a turn that no session of this node can use to another node.
    pub(super) fn pass_turn(self: &Arc<Self>, queue: &QueueView) {
        if let Some(queue) = self.existing_view_at(&queue.key) {
            self.sweep_later(queue, SweepMode::PassTurn);
        }
    }

    fn sweep_later(self: &Arc<Self>, queue: Arc<QueueView>, mode: SweepMode) {
        let queues = self.clone();
        spawn_if_running(async move { queues.sweep(&queue, mode).await });
    }

    /// Carries out what is due at a queue, and sets its timer again.
    pub async fn sweep(self: &Arc<Self>, queue: &QueueView, mode: SweepMode) {
        match self.try_sweep(queue, mode).await {
            Ok(()) => {}
            Err(EngineError::Gone) => {
                // Frees the sessions' flow control.
                let _ = self.check_overdue(queue, NEVER).await;
                self.views.lock().forget(&queue.queue);
            }
            Err(error) => {
                tracing::debug!(queue = %queue.key, %error, "cannot check a queue for expired deadlines");
                self.timers.arm(&queue.key, self.executor.clock.now_ms() + SWEEP_RETRY_MS);
            }
        }
    }

    async fn try_sweep(self: &Arc<Self>, queue: &QueueView, mode: SweepMode) -> Result<(), EngineError> {
        // In the other modes, a consumer may be waiting for the result.
        let urgency = if mode == SweepMode::Due { Urgency::CanWait } else { Urgency::Now };
        self.run(queue, urgency, calls::Sweep { mode }).await?;

        let now_ms = self.executor.clock.now_ms();
        self.check_overdue(queue, now_ms.saturating_sub(OVERDUE_MS)).await?;

        if let Some(deadline_ms) = queue.first_deadline() {
            self.timers.arm(&queue.key, deadline_ms.max(now_ms) + OVERDUE_MS + 1);
        }
        Ok(())
    }

    /// Compares the leases that should have ended before a time with what Redis has.
    pub async fn check_overdue(self: &Arc<Self>, queue: &QueueView, before_ms: u64) -> Result<(), EngineError> {
        self.check_leases(queue, &queue.overdue(before_ms)).await
    }

    /// Updates the node's view of some leases from Redis.
    pub async fn check_leases(self: &Arc<Self>, queue: &QueueView, groups: &[Group]) -> Result<(), EngineError> {
        for groups in groups.chunks(GROUPS_PER_CALL) {
            let live = match self.run(queue, Urgency::Now, calls::CheckLeases { groups }).await {
                Err(EngineError::Gone) => Vec::new(),
                live => live?,
            };

            let mut live = live.into_iter();
            for group in groups {
                queue.correct(group, live.next().flatten());
            }
        }
        Ok(())
    }

    pub async fn touch(self: &Arc<Self>, queue: &QueueRef) -> Result<(), EngineError> {
        let queue = self.view(queue).await?;
        self.run(&queue, Urgency::Now, calls::Sweep { mode: SweepMode::Touch }).await
    }

    /// Removes the data of a deleted queue, or what a topic no longer retains.
    pub async fn purge(&self, key: &str) -> Result<(), EngineError> {
        if keys::queue_of(key).is_some() {
            while self.executor.run(key, calls::Purge {}).await?.has_more {}
            return Ok(());
        }

        loop {
            let trimmed = self.executor.run(key, calls::Trim {}).await?;
            if trimmed.has_more {
                continue;
            }

            if let Some(at_ms) = trimmed.next_expiry_ms {
                self.trim_at(&key.into(), at_ms);
            }
            return Ok(());
        }
    }

    pub fn purge_later(self: &Arc<Self>, key: String) {
        let queues = self.clone();
        crate::util::task::spawn(async move {
            if let Err(error) = queues.purge(&key).await {
                tracing::warn!(key, %error, "cannot remove expired or deleted data");
            }
        });
    }

    pub fn trim_at(&self, topic: &Arc<str>, at_ms: u64) {
        self.timers.arm(topic, at_ms.max(self.executor.clock.now_ms() + TRIM_INTERVAL_MS));
    }
}
