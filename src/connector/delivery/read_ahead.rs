//! Reading ahead: leasing messages only to learn their delivery times, and to defer those that are not due.
//!
//! A consumer reads one batch ahead when its own batches keep being deferred. A request for the backlog reads ahead until it
//! reaches messages that are due.

use std::{sync::Arc, time::Duration};

use super::{
    Delivery,
    consumer::{Consumer, Found, Wanted},
    profile::{ConsumerRole, Profile},
    subscription_state::SubscriptionState,
};
use crate::{
    broker::engine::room::Cost,
    connector::{ConnectorError, SubscriptionEntry},
};

/// The size of a batch that is read only to be deferred.
const READ_AHEAD_MESSAGES: usize = 1000;
const READ_AHEAD_BYTES: u64 = 4 << 20;
const READ_AHEAD_LEASE: Duration = Duration::from_secs(30);
static READ_AHEAD: Profile = Profile { role: ConsumerRole::ReadAhead, cost: Cost { copies: 1, per_message: 256 } };
/// Reading ahead ends at this many due messages. They take up to half of each further batch, and remain in memory until delivered.
pub(super) const MAX_DUE: usize = READ_AHEAD_MESSAGES / 2;

/// What became of a batch that was read ahead.
pub(super) struct ReadAhead {
    pub deferred: usize,
    /// Messages that were due, and were released.
    pub due: usize,
}

/// Whether a consumer's batches are too small to get past many early messages, given how many its last two leases deferred.
pub(super) fn should_read_ahead(deferred_before: usize, deferred_now: usize) -> bool {
    deferred_before > 0 && (1..READ_AHEAD_MESSAGES / 2).contains(&deferred_now)
}

impl Delivery {
    /// Leases one large batch regardless of any limit, defers what is early and releases the rest.
    pub(super) async fn read_ahead(
        &self,
        state: &Arc<SubscriptionState>,
        entry: &SubscriptionEntry,
    ) -> Result<ReadAhead, ConnectorError> {
        let mut consumer = Consumer::new(state, &READ_AHEAD);
        let wanted = Wanted {
            messages: READ_AHEAD_MESSAGES,
            bytes: READ_AHEAD_BYTES,
            deadline_ms: READ_AHEAD_LEASE.as_millis() as u64,
            max_inflight: u64::MAX,
        };

        let mut due = 0;
        if let Found::Messages(mut batch) = consumer.lease_once(self, entry, wanted).await? {
            due = batch.messages.len();
            batch.decide([]).write().await;
        }
        Ok(ReadAhead { deferred: consumer.deferred, due })
    }

    /// Reads ahead to the end, or to a backlog of due messages.
    pub(super) async fn read_to_backlog(
        &self,
        state: &Arc<SubscriptionState>,
        entry: &SubscriptionEntry,
    ) -> Result<(), ConnectorError> {
        loop {
            let current = self.resources.subscription(&entry.subscription.name).await?;
            if current.queue != entry.queue {
                return Ok(());
            }

            let read = self.read_ahead(state, &current).await?;
            if read.deferred == 0 || read.due > read.deferred.max(MAX_DUE) {
                return Ok(());
            }
            tokio::task::consume_budget().await;
        }
    }
}
