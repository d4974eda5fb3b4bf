//! Verdicts on their way to the broker.
//!
//! Until the broker has a nack or a release, it assumes that the consumer is working on the message, and gives it the later
//! messages of the same ordering key. So verdicts that cannot be written are retried, and their consumer writes them before it
//! leases again.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::OnceCell};

use super::subscription_state::SubscriptionState;
use crate::{
    broker::{DeadlineChange, Deferral, EngineError, LeaseToken, Outcome},
    util::retry::Backoff,
};

const RETRIES: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// The verdicts on messages of one session. Writing them twice does no harm.
#[derive(Default)]
pub(super) struct Verdicts {
    pub session: u64,
    pub acks: Vec<LeaseToken>,
    /// Messages that the sink has published to the dead-letter topic.
    pub forwarded: Vec<LeaseToken>,
    pub nacks: Vec<DeadlineChange>,
    pub deferrals: Vec<Deferral>,
    /// The version of the subscription that the deferrals follow from.
    pub record_version: u64,
    pub releases: Vec<LeaseToken>,
    /// Dead letters that were forwarded, and those that go back to the subscription.
    pub removed_dead_letters: Vec<LeaseToken>,
    pub returned_dead_letters: Vec<LeaseToken>,
    /// When the last of the leases ends.
    pub deadline_at_ms: u64,
}

/// Verdicts that the broker does not have yet. Dropping this writes them in the background.
#[must_use]
pub(crate) struct Decided {
    pub(super) state: Arc<SubscriptionState>,
    pub(super) verdicts: Verdicts,
}

/// The verdicts of a subscription that are being written in the background. There is at most one per lease.
#[derive(Default)]
pub(super) struct Unwritten(Mutex<Vec<Arc<Pending>>>);

struct Pending {
    verdicts: Verdicts,
    written: OnceCell<()>,
}

impl Verdicts {
    fn is_empty(&self) -> bool {
        let lists = [&self.acks, &self.forwarded, &self.releases, &self.removed_dead_letters, &self.returned_dead_letters];
        self.nacks.is_empty() && self.deferrals.is_empty() && lists.iter().all(|tokens| tokens.is_empty())
    }

    /// Fails if the verdicts must be written again.
    async fn write(&self, state: &SubscriptionState) -> Result<(), EngineError> {
        let acked = state.acks.run([&self.acks[..], &self.forwarded].concat()).await;
        let nacked = state.changes.run(self.nacks.clone()).await;
        let deferred = match &self.deferrals[..] {
            [] => Ok(()),
            deferrals => state.broker.defer(&state.queue, deferrals, self.record_version).await,
        };
        // Releases come last, so that a released message cannot overtake a failed one of its ordering key.
        let released = if self.releases.is_empty() { Ok(()) } else { state.broker.release(&state.queue, &self.releases).await };
        let settled = self.settle_dead_letters(state).await;
        match acked.and_then(all_known).and(nacked.and_then(all_known)).and(deferred).and(released).and(settled) {
            Ok(()) | Err(EngineError::Gone) => Ok(()),
            Err(error @ EngineError::Unavailable(_)) => Err(error),
            // This error may be permanent, and the expired leases no longer hold their keys.
            Err(_) if state.broker.now_ms() > self.deadline_at_ms => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn settle_dead_letters(&self, state: &SubscriptionState) -> Result<(), EngineError> {
        for (tokens, forwarded) in [(&self.removed_dead_letters, true), (&self.returned_dead_letters, false)] {
            if !tokens.is_empty() {
                state.broker.settle_dead_letters(&state.queue, tokens, forwarded).await?;
            }
        }
        Ok(())
    }
}

fn all_known(outcomes: Vec<Outcome>) -> Result<(), EngineError> {
    if outcomes.contains(&Outcome::Retry) {
        return Err(EngineError::Unavailable("the outcome for some messages is unknown".into()));
    }
    Ok(())
}

impl Decided {
    /// Makes one attempt. If that fails, the verdicts are retried in the background.
    pub async fn write(mut self) {
        match self.verdicts.write(&self.state).await {
            Ok(()) => self.verdicts = Verdicts::default(),
            failed => self.state.log_failure(failed),
        }
    }

    /// The same for a caller that handles the failure.
    pub async fn try_write(mut self) -> Result<(), EngineError> {
        self.verdicts.write(&self.state).await?;
        self.verdicts = Verdicts::default();
        Ok(())
    }
}

impl Drop for Decided {
    fn drop(&mut self) {
        // Without a runtime the process is ending, and the leases will expire.
        if !self.verdicts.is_empty()
            && let Ok(runtime) = Handle::try_current()
        {
            let pending = Arc::new(Pending { verdicts: std::mem::take(&mut self.verdicts), written: OnceCell::new() });
            self.state.unwritten.0.lock().push(pending.clone());
            self.state.tasks.spawn_on(crate::util::task::boxed(pending.retry(self.state.clone())), &runtime);
        }
    }
}

impl Pending {
    async fn write(&self, state: &SubscriptionState) -> Result<(), EngineError> {
        self.written.get_or_try_init(|| self.verdicts.write(state)).await.copied()
    }

    async fn retry(self: Arc<Self>, state: Arc<SubscriptionState>) {
        let mut backoff = RETRIES;
        while let Err(error) = self.write(&state).await {
            tracing::debug!(channel = %state.queue.channel, %error, "cannot ack, nack or release messages");
            if !backoff.wait_unless(&state.draining).await {
                return;
            }
        }
        state.unwritten.0.lock().retain(|other| !Arc::ptr_eq(other, &self));
    }
}

impl SubscriptionState {
    /// Returns once the broker has every verdict of a session.
    pub(super) async fn write_pending(&self, session: u64) -> Result<(), EngineError> {
        let own: Vec<_> = self.unwritten.0.lock().iter().filter(|pending| pending.verdicts.session == session).cloned().collect();
        for pending in own {
            Box::pin(pending.write(self)).await?;
        }
        Ok(())
    }
}
