//! The record and the retention of a subscription with delayed delivery.
//!
//! An engine knows only publish times. It is therefore told to keep such a subscription's messages, and the connector has them
//! removed by their delivery times. A topic's retention counts from the publish time too, so the queue itself retains
//! acknowledged messages for that period.
//!
//! | Module | Job |
//! |---|---|
//! | `census` | Counts the due and the scheduled messages |
//! | `cutoffs` | Selects stored messages by their due times, to expire or to replay them |
//! | `expiry_requests` | Schedules the searches for expired messages |
//! | `intents` | Records which messages were acknowledged before they were due |
//! | `retention_guard` | Reads an older form of the record |
//!
//! `rules/delay` has the decisions, and `connector/delivery/delay.rs` defers the messages that a consumer has leased too early.
//! `subscriptions/retention.rs` decides when a record is aligned.

pub(in crate::connector) mod census;
mod cutoffs;
pub(in crate::connector) mod expiry_requests;
mod intents;
pub(super) mod retention_guard;

use std::sync::Arc;

use self::expiry_requests::ExpiryRequests;
pub(in crate::connector) use self::intents::IntentStep;
use super::{
    catalog::{Catalog, queue_ref},
    records::Records,
    subscriptions::{Stored, config, update},
};
use crate::{
    broker::{Effect, Engine, Listing},
    budget::Pools,
    connector::{
        ConnectorError,
        retry_budget::{update_record, was_written},
    },
    model::SubscriptionName,
    rules::{
        controls::Controls,
        delay::{Intent, KeyWait, MAX_DELAY_MS, Operation, ReplayHistory},
    },
};

/// Longer than any message can wait and then be retained.
pub(super) const ENGINE_RETENTION_MS: u64 = 2 * MAX_DELAY_MS;

impl Stored {
    pub(in crate::connector) fn is_delayed(&self) -> bool {
        !self.subscription.detached && self.timetable().is_some()
    }

    /// For how long after its due time an acknowledged message is kept; 0 without delayed delivery.
    pub(in crate::connector) fn acked_retention_ms(&self) -> u64 {
        let own_ms = if self.subscription.retain_acked_messages { self.retention_ms() } else { 0 };
        if self.is_delayed() { own_ms.max(self.replay_history.topic_retention_ms) } else { 0 }
    }

    fn rebase(&mut self, now_ms: u64) {
        match self.timetable().filter(|_| self.acked_retention_ms() > 0) {
            Some(timetable) => self.replay_history.rebase(&timetable, now_ms),
            None => self.replay_history = ReplayHistory::default(),
        }
    }
}

/// Keeps the history in the records of delayed subscriptions, and expires their messages.
pub(crate) struct Delays {
    pub(super) broker: Arc<dyn Engine>,
    pub(super) pools: Arc<Pools>,
    pub(super) catalog: Arc<Catalog>,
    pub(in crate::connector) expiry_requests: ExpiryRequests,
    pub(super) records: Arc<Records>,
}

impl Delays {
    /// Writes an update, which releases the scheduled messages if it removes or changes their label. Returns false when another
    /// change came first.
    pub(super) async fn write_update(&self, before: &Stored, next: &mut Stored, version: u64) -> Result<bool, ConnectorError> {
        let delay = Controls::of(&next.subscription.labels).delay;
        let former = Controls::of(&before.subscription.labels).delay;
        if delay == former || next.subscription.detached {
            return self.records.write_subscription(next, version).await;
        }

        // The new attribute must not make the messages that are already acknowledged due again.
        if delay.is_some() {
            self.take_intent_step(next, IntentStep::Finish).await?;
            next.replay_history.intent = Some(Intent::new(Operation::Other, self.broker.now_ms(), None));
        }

        let Some(ended) = former else { return self.records.write_subscription(next, version).await };
        next.follow_topic(self.records.topic_retention_ms(&next.subscription).await?);
        next.delay_history.release(ended, self.broker.now_ms());
        let change = update(next, version, Effect::OpenQueue(config(next)))?;
        was_written(self.catalog.change(change.waking_deferred()).await)
    }

    /// Records how long some ordering keys have waited for delivery times.
    pub(in crate::connector) async fn record_waits(
        &self,
        name: &SubscriptionName,
        waits: &[KeyWait],
        now_ms: u64,
    ) -> Result<(), ConnectorError> {
        update_record(|| async {
            let (mut next, version) = self.records.read_stored_subscription(name).await?;
            let retention_ms = next.retention_ms();
            let is_changed = next.delay_history.key_waits.add(waits, now_ms, retention_ms);
            Ok((!is_changed || self.records.write_subscription_with(&next, version, Effect::None).await?).then_some(()))
        })
        .await
    }

    /// The part of `Retention::align_with` for a delayed subscription. Returns `None` when another change came first.
    pub(super) async fn align(&self, stored: Stored, version: u64, step: IntentStep) -> Result<Option<Stored>, ConnectorError> {
        let mut next = stored.clone();
        // Configuring the queue counts as use and puts off the subscription's expiration, so it is done only if necessary.
        let is_misaligned = self.review(&mut next).await?;
        let effect = if is_misaligned { Effect::OpenQueue(config(&next)) } else { Effect::None };

        self.take_intent_step(&mut next, step).await?;

        // A new version of the record also tells a concurrent expiry or scan that its result is outdated.
        let must_write = (next.acked_retention_ms() > 0 && matches!(step, IntentStep::Record(_)))
            || is_misaligned
            || next.extended_retention_ms != stored.extended_retention_ms
            || next.delay_history != stored.delay_history
            || next.replay_history != stored.replay_history;
        let written = if must_write { self.records.write_subscription_with(&next, version, effect).await } else { Ok(true) };

        // A seek is how operators free space, so it must not fail for lack of that.
        if matches!((&written, step), (Err(ConnectorError::Full(_)), IntentStep::Begin(_))) || written? {
            self.expire_if_shortened(&stored, &next);
            return Ok(Some(next));
        }
        Ok(None)
    }

    /// Updates a copy of the record. Returns whether the queue must be configured by it.
    async fn review(&self, next: &mut Stored) -> Result<bool, ConnectorError> {
        let found = self.broker.schedule_stats(&queue_ref(&next.subscription), Listing::Nothing).await?;
        let topic_retention_ms = self.records.topic_retention_ms(&next.subscription).await?;
        next.follow_topic(topic_retention_ms);
        // An engine that does not report its retention cannot discard acknowledged messages either.
        if found.retention_ms.is_some() {
            next.replay_history.topic_retention_ms = topic_retention_ms.unwrap_or(0);
        }

        let cleanup_ms = self.broker.cleanup_ms().await?;
        let now_ms = self.broker.now_ms();
        next.delay_history.date_releases(now_ms);
        let retention_ms = next.retention_ms();
        next.delay_history.expire(&next.subscription, retention_ms, cleanup_ms);
        next.rebase(now_ms);

        let wanted = config(next);
        let has_other_period = found.retention_ms.is_some_and(|ms| ms != wanted.retention_ms);
        let is_misaligned = has_other_period || (found.retention_ms.is_some() && found.retains_acked != wanted.retain_acked);
        if is_misaligned && next.acked_retention_ms() > 0 {
            next.replay_history.forget_learned(now_ms);
        }

        // A queue with another period comes from a store of release 0.4.0, whose records lack the waits of ordering keys.
        let has_keys = next.subscription.enable_message_ordering && found.stats.undelivered_messages > 0;
        if has_other_period && has_keys && next.is_delayed() {
            next.delay_history.key_waits.add_unknown(now_ms, retention_ms);
        }
        Ok(is_misaligned)
    }

    pub(super) fn expire_if_shortened(&self, before: &Stored, next: &Stored) {
        let is_shortened = next.retention_ms() < before.retention_ms() || next.acked_retention_ms() < before.acked_retention_ms();
        if is_shortened && next.is_delayed() {
            self.expiry_requests.add(next.subscription.name.clone());
        }
    }
}
