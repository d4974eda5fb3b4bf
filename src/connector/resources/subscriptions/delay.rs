//! The record and the retention of a subscription with delayed delivery.
//!
//! An engine knows only publish times. It is therefore told to keep such a subscription's messages, and the connector has them
//! removed by their delivery times. A topic's retention counts from the publish time too, so the queue itself retains acknowledged
//! messages for that period.

use futures::future::try_join_all;

use super::{Stored, config, intents::IntentStep, update};
use crate::{
    broker::{Effect, EngineError, Listing},
    connector::{
        ConnectorError, SubscriptionEntry,
        resources::{
            Resources,
            catalog::{queue_ref, topic_ref},
        },
        retry_budget::{update_record, was_written},
    },
    model::{SubscriptionName, Topic},
    rules::{
        controls::Controls,
        delay::{Hold, Intent, MAX_DELAY_MS, Operation, ReplayHistory},
    },
};

/// Longer than any message can wait and then be retained.
pub(super) const ENGINE_RETENTION_MS: u64 = 2 * MAX_DELAY_MS;
/// How many of a topic's subscriptions are read at a time.
const CONCURRENCY: usize = 16;

impl Stored {
    pub(in crate::connector) fn is_delayed(&self) -> bool {
        !self.subscription.detached && self.timetable().is_some()
    }

    /// For how long after its due time an acknowledged message is kept; 0 without delayed delivery.
    pub(in crate::connector) fn acked_retention_ms(&self) -> u64 {
        let own_ms = if self.subscription.retain_acked_messages { self.retention_ms() } else { 0 };
        if self.is_delayed() { own_ms.max(self.replay_history.topic_retention_ms) } else { 0 }
    }

    pub(super) fn rebase(&mut self, now_ms: u64) {
        match self.timetable().filter(|_| self.acked_retention_ms() > 0) {
            Some(timetable) => self.replay_history.rebase(&timetable, now_ms),
            None => self.replay_history = ReplayHistory::default(),
        }
    }
}

impl Resources {
    /// Writes an update, which releases the scheduled messages if it removes or changes their label. Returns false when another
    /// change came first.
    pub(super) async fn write_update(&self, before: &Stored, next: &mut Stored, version: u64) -> Result<bool, ConnectorError> {
        let delay = Controls::of(&next.subscription.labels).delay;
        let former = Controls::of(&before.subscription.labels).delay;
        if delay == former || next.subscription.detached {
            return self.write(next, version).await;
        }

        // The new attribute must not make the messages that are already acknowledged due again.
        if delay.is_some() {
            self.take_intent_step(next, IntentStep::Finish).await?;
            next.replay_history.intent = Some(Intent::new(Operation::Other, self.broker.now_ms(), None));
        }

        let Some(ended) = former else { return self.write(next, version).await };
        next.follow_topic(self.topic_retention_ms(&next.subscription).await?);
        next.delay_history.release(ended, self.broker.now_ms());
        let change = update(next, version, Effect::OpenQueue(config(next)))?;
        was_written(self.catalog.change(change.waking_deferred()).await)
    }

    /// Records for how long some messages have held back their ordering keys.
    pub(in crate::connector) async fn record_holds(
        &self,
        name: &SubscriptionName,
        holds: &[Hold],
        now_ms: u64,
    ) -> Result<(), ConnectorError> {
        update_record(|| async {
            let (mut next, version) = self.read_stored(name).await?;
            let retention_ms = next.retention_ms();
            let is_changed = next.delay_history.holds.add(holds, now_ms, retention_ms);
            Ok((!is_changed || self.write_with(&next, version, Effect::None).await?).then_some(()))
        })
        .await
    }

    /// Brings the record and the queue's retention up to date with the time, the topic, and changes by earlier releases. Returns
    /// the record.
    pub(in crate::connector) async fn align_retention(&self, name: &SubscriptionName) -> Result<Stored, ConnectorError> {
        let stored = self.align_with(name, IntentStep::Finish).await?;
        self.expiry_requests.repeat(&stored);
        Ok(stored)
    }

    /// The same, with a choice of what happens to intents.
    pub(in crate::connector) async fn align_with(
        &self,
        name: &SubscriptionName,
        step: IntentStep,
    ) -> Result<Stored, ConnectorError> {
        update_record(|| async {
            let (mut stored, version) = self.read_stored(name).await?;
            if !stored.is_delayed() {
                return Ok(self.align_period(&mut stored, version).await?.then_some(stored));
            }

            let mut next = stored.clone();
            // Configuring the queue counts as use and puts off the subscription's expiration, so it is done only if necessary.
            let is_misaligned = self.review(&mut next).await?;
            let effect = if is_misaligned { Effect::OpenQueue(config(&next)) } else { Effect::None };

            self.take_intent_step(&mut next, step).await?;

            // A new version of the record also tells a concurrent expiry or survey that its result is outdated.
            let must_write = (next.acked_retention_ms() > 0 && matches!(step, IntentStep::Record(_)))
                || is_misaligned
                || next.extended_retention_ms != stored.extended_retention_ms
                || next.delay_history != stored.delay_history
                || next.replay_history != stored.replay_history;
            let written = if must_write { self.write_with(&next, version, effect).await } else { Ok(true) };

            // A seek is how operators free space, so it must not fail for lack of that.
            if matches!((&written, step), (Err(ConnectorError::Full(_)), IntentStep::Begin(_))) || written? {
                self.expire_if_shortened(&stored, &next);
                return Ok(Some(next));
            }
            Ok(None)
        })
        .await
    }

    /// Updates a copy of the record. Returns whether the queue must be configured by it.
    async fn review(&self, next: &mut Stored) -> Result<bool, ConnectorError> {
        let found = self.broker.schedule_stats(&queue_ref(&next.subscription), Listing::Nothing).await?;
        let topic_retention_ms = self.topic_retention_ms(&next.subscription).await?;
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

        // Release 0.4.0 has configured the queue, and recorded no holds.
        let has_keys = next.subscription.enable_message_ordering && found.stats.undelivered_messages > 0;
        if has_other_period && has_keys && next.is_delayed() {
            next.delay_history.holds.add_unknown(now_ms, retention_ms);
        }
        Ok(is_misaligned)
    }

    /// Aligns once for each version of the record, before a leased message is delivered. A seek that its node has not recorded
    /// must be finished while its messages are still in the backlog. After a failure, the next call tries again.
    pub(in crate::connector) async fn align_retention_once(&self, entry: &SubscriptionEntry) {
        let must_check = entry.intent.is_some() && !entry.retention_aligned.initialized();
        if must_check && self.effective_intent(&entry.queue, entry.intent).await == Ok(None) {
            return;
        }

        let name = &entry.subscription.name;
        let align = || async { self.align_with(name, IntentStep::Finish).await.map(drop) };
        if let Err(error) = entry.retention_aligned.get_or_try_init(align).await {
            tracing::debug!(subscription = %name, %error, "cannot check the queue's retention");
        }
    }

    /// A concurrent change of the topic may have missed this one. After a failure, the janitor tries again.
    pub(in crate::connector) async fn align_after_change(&self, stored: &Stored) {
        let name = &stored.subscription.name;
        if !stored.is_delayed() {
            let mut current = stored.clone();
            current.follow_topic(self.topic_retention_ms(&stored.subscription).await.unwrap_or_default());
            if current.extended_retention_ms == stored.extended_retention_ms {
                return;
            }
        }

        if let Err(error) = Box::pin(self.align_retention(name)).await {
            tracing::debug!(subscription = %name, %error, "cannot check the queue's retention");
        }
    }

    /// Passes a topic's retention period on to its subscriptions.
    pub(in crate::connector) async fn align_subscriptions_of(&self, topic: &Topic) -> Result<(), ConnectorError> {
        let route = match self.broker.route(&topic_ref(&topic.name, topic.incarnation)).await {
            Err(EngineError::Gone) => return Ok(()),
            route => route?,
        };

        for some in route.subscriptions.chunks(CONCURRENCY) {
            try_join_all(some.iter().map(|attached| self.align_attached(&attached.name))).await?;
        }
        Ok(())
    }

    async fn align_attached(&self, name: &str) -> Result<(), ConnectorError> {
        let name = SubscriptionName::parse(name)?;
        match self.align_retention(&name).await {
            Err(ConnectorError::Full(_)) => {
                self.expiry_requests.add(name);
                Ok(())
            }
            // A retry of the topic's update comes here again. A deleted or corrupt subscription must not fail it.
            Err(error @ (ConnectorError::Unavailable(_) | ConnectorError::Contended)) => Err(error),
            _ => Ok(()),
        }
    }

    pub(super) fn expire_if_shortened(&self, before: &Stored, next: &Stored) {
        let is_shortened = next.retention_ms() < before.retention_ms() || next.acked_retention_ms() < before.acked_retention_ms();
        if is_shortened && next.is_delayed() {
            self.expiry_requests.add(next.subscription.name.clone());
        }
    }
}
