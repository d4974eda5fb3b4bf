//! A backlog as operators see it, with the messages that wait for their delivery time counted apart.

use super::{Operations, peek::PeekedMessage};
use crate::{
    broker::{DeliveryState, EngineError},
    connector::{ConnectorError, SubscriptionEntry, delivery::backlog::Backlog},
    model::{EncodedMessage, Subscription, SubscriptionName},
    rules::{
        controls::Controls,
        delay::{DueTime, MAX_DELAY_MS},
    },
};

/// Tells which messages of a subscription wait for their delivery time.
pub(crate) struct Schedule {
    controls: Controls,
    now_ms: u64,
}

impl Schedule {
    pub fn new(subscription: &Subscription, now_ms: u64) -> Self {
        Self { controls: Controls::of(&subscription.labels), now_ms }
    }

    /// The time that a message waits for, or `None` if it is due.
    pub fn due_ms(&self, message: &EncodedMessage, publish_time_ms: u64, standing: DeliveryState, failures: u32) -> Option<u64> {
        let DueTime::At(at_ms) = self.controls.delay.as_ref()?.time_of(message) else { return None };
        let was_delivered = failures > 0 || matches!(standing, DeliveryState::Leased { .. } | DeliveryState::Dead);
        Some(at_ms.min(publish_time_ms + MAX_DELAY_MS)).filter(|at_ms| *at_ms > self.now_ms && !was_delivered)
    }

    pub fn due_ms_of(&self, peeked: &PeekedMessage) -> Option<u64> {
        self.due_ms(&peeked.message, peeked.publish_time_ms, peeked.standing, peeked.failures)
    }
}

impl Operations {
    /// Reads a subscription's backlog past every cache. It does not count as use.
    pub(crate) async fn backlog(&self, name: &SubscriptionName) -> Result<Backlog, ConnectorError> {
        let (stored, version) = self.resources.records.read_stored_subscription(name).await?;
        let entry = SubscriptionEntry::new(stored, version)?;
        match self.delivery.backlog(&entry, None).await {
            Err(EngineError::Gone) if entry.subscription.detached => Ok(Backlog::default()),
            Err(EngineError::Gone) => Err(ConnectorError::not_found(name)),
            backlog => Ok(backlog?),
        }
    }

    pub(crate) async fn schedule(&self, name: &SubscriptionName) -> Result<Schedule, ConnectorError> {
        Ok(Schedule::new(&self.resources.subscription(name).await?.subscription, self.broker.now_ms()))
    }
}
