//! Limits the CPU time of runaways: resources whose latest job ran out of time or memory.
//!
//! Together they run one job at a time, with a pause after each one that fails again. A lower CPU priority would not do. On a busy
//! machine, it makes a job hold its worker twenty times as long, while other resources wait for that worker.

use std::time::{Duration, Instant};

use super::{job::Outcome, pool::Busy};
use crate::{
    budget::{Pools, Slot, WorkerAccount},
    rules::transform::{MAX_TIME, TransformError},
};

/// Permission for one job to use a worker.
pub struct Turn {
    account: WorkerAccount,
    /// Only a runaway needs one.
    slot: Option<Slot>,
}

impl Turn {
    pub async fn take(pools: &Pools, owner: &str, until: Instant) -> Result<Self, Busy> {
        let account = pools.transforms.account(owner);
        if !account.is_runaway() {
            return Ok(Self { account, slot: None });
        }

        // One bad message must not leave the owner's other jobs queued behind a neighbor that keeps looping.
        let recovery = async {
            while account.is_runaway() {
                tokio::time::sleep(MAX_TIME).await;
            }
        };
        let turns = pools.runaway_turns.account(owner);
        let slot = tokio::select! {
            slot = tokio::time::timeout_at(until.into(), turns.acquire()) => Some(slot.map_err(|_| Busy)?),
            () = recovery => None,
        };
        Ok(Self { account, slot })
    }

    /// False if the owner has become a runaway since.
    pub fn is_valid(&self) -> bool {
        self.slot.is_some() || !self.account.is_runaway()
    }

    /// Records the result of the job. Must be called within a tokio runtime.
    pub fn finish(self, outcomes: &[Outcome], run_time: Duration) {
        if outcomes.is_empty() {
            return;
        }

        let ran_away = outcomes
            .iter()
            .any(|outcome| matches!(outcome, Outcome::Failed { error: TransformError::Time | TransformError::Memory, .. }));
        self.account.set_runaway(ran_away);

        if let Some(slot) = self.slot.filter(|_| ran_away) {
            crate::util::task::spawn(async move {
                tokio::time::sleep(run_time.min(MAX_TIME)).await;
                drop(slot);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn runaways_take_turns_with_a_pause_until_a_job_ends_within_the_limits() {
        let pools = Pools::default();
        let take = async |owner| Turn::take(&pools, owner, Instant::now() + Duration::from_secs(600)).await.unwrap();
        let failed = |error| [Outcome::Failed { function: "f".into(), error }];
        let earlier = take("looping").await;
        take("looping").await.finish(&failed(TransformError::Time), MAX_TIME);
        take("greedy").await.finish(&failed(TransformError::Memory), MAX_TIME);
        take("throwing").await.finish(&failed(TransformError::Thrown("no".into())), MAX_TIME);
        assert!(!earlier.is_valid());

        let running = take("looping").await;
        assert!(take("greedy").now_or_never().is_none());
        assert!(take("throwing").now_or_never().is_some());

        running.finish(&failed(TransformError::Time), MAX_TIME);
        assert!(take("greedy").now_or_never().is_none());

        let recovering = take("greedy").await;
        let mut looping = Box::pin(take("looping"));
        let mut queued = Box::pin(take("greedy"));
        assert!((&mut looping).now_or_never().is_none());
        assert!((&mut queued).now_or_never().is_none());

        recovering.account.set_runaway(false);
        assert!(queued.await.slot.is_none());

        recovering.account.set_runaway(true);
        recovering.finish(&[Outcome::Dropped], MAX_TIME);
        let _running = looping.await;
        assert!(take("greedy").now_or_never().is_some());
    }
}
