//! How long the leases of a delivery last.
//!
//! After that, another node may have delivered the messages and later ones of their ordering keys. A node can be frozen at any
//! await, so a delivery checks its term immediately before it writes.

use std::{
    convert::Infallible,
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use crate::{
    broker::{AckOrder, Backoff, DeadlineChange, EngineError, Outcome},
    connector::delivery::{batch::LeaseBatch, subscription_state::SubscriptionState},
};

/// Ends with the first lease of a batch.
pub(crate) struct Term {
    state: Arc<SubscriptionState>,
    ends_at_ms: AtomicU64,
}

/// A request to set all ack deadlines of a batch to the same time from now.
pub(super) struct Extension {
    changes: Vec<DeadlineChange>,
    deadline_ms: u64,
}

impl Extension {
    pub fn of(batch: &LeaseBatch, deadline_ms: u64) -> Self {
        let change = |token| DeadlineChange { token, deadline_ms, backoff: Backoff::None, max_life_ms: 0, order: AckOrder::Any };
        Self { changes: batch.messages.iter().map(|leased| change(leased.token)).collect(), deadline_ms }
    }
}

impl Term {
    pub fn of(state: &Arc<SubscriptionState>, batch: &LeaseBatch) -> Self {
        Self { state: state.clone(), ends_at_ms: AtomicU64::new(batch.deadline_at_ms().unwrap_or(u64::MAX)) }
    }

    pub fn has_ended(&self) -> bool {
        self.remaining_ms() == 0
    }

    pub(super) fn remaining_ms(&self) -> u64 {
        self.ends_at_ms.load(Relaxed).saturating_sub(self.state.broker.now_ms())
    }

    /// Ends the term if the broker reports a lost lease. Only an exactly-once subscription reports all of them, so an extension
    /// counts only if it is confirmed within the term.
    pub(super) async fn extend(&self, extension: &Extension) -> Result<(), EngineError> {
        let asked_at_ms = self.state.broker.now_ms();
        let outcomes = self.state.changes.run(extension.changes.clone()).await?;

        if self.has_ended() || outcomes.contains(&Outcome::Invalid) {
            self.ends_at_ms.store(0, Relaxed);
        } else if outcomes.contains(&Outcome::Retry) {
            return Err(EngineError::Unavailable("the outcome of an extension is unknown".into()));
        } else {
            self.ends_at_ms.store(asked_at_ms + extension.deadline_ms, Relaxed);
        }
        Ok(())
    }

    /// Extends the leases for as long as it is polled.
    pub(super) async fn keep_extending(&self, extension: Extension) -> Infallible {
        loop {
            tokio::time::sleep(Duration::from_millis(extension.deadline_ms / 4)).await;
            self.state.log_failure(self.extend(&extension).await);
        }
    }

    /// Records the extensions, or the loss of a lease, in the batch.
    pub(super) fn apply_to(&self, batch: &mut LeaseBatch) {
        let ends_at_ms = self.ends_at_ms.load(Relaxed);
        for leased in &mut batch.messages {
            leased.deadline_at_ms = if ends_at_ms == 0 { 0 } else { leased.deadline_at_ms.max(ends_at_ms) };
        }
    }

    /// Drops `work` instead of resuming it after the term.
    pub(super) async fn limit<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        poll_fn(|context| if self.has_ended() { Poll::Ready(None) } else { work.as_mut().poll(context).map(Some) }).await
    }
}

#[cfg(test)]
mod tests;
