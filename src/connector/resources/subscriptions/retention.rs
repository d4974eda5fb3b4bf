//! A subscription keeps its messages for its own retention period or its topic's, whichever is longer.
//!
//! Its record has a copy of the topic's period, and the queue is configured from the record. Both are *aligned* after a change of
//! the subscription or the topic, before a seek that reaches back, and in the janitor's passes. The last two make up for an
//! interrupted change, and for a queue in an older store that has only the subscription's own period.

use std::collections::HashMap;

use futures::future::try_join_all;

use super::Stored;
use crate::{
    broker::{EngineError, Kind, Listing, engine::pages::Pages},
    connector::{
        ConnectorError,
        catalog::{queue_ref, topic_ref},
        record,
        resources::{Resources, delay::IntentStep},
        retry_budget::update_record,
    },
    model::{Subscription, SubscriptionName, Topic},
};

/// How many of a topic's subscriptions are read at a time.
const CONCURRENCY: usize = 16;

impl Stored {
    /// The period that applies.
    pub fn retention_ms(&self) -> u64 {
        self.subscription.message_retention_ms.max(self.extended_retention_ms)
    }

    /// Copies the topic's period, which is 0 if it has none. Deleting a topic must not delete its subscriptions' messages, so `None`
    /// changes nothing.
    pub(in crate::connector) fn follow_topic(&mut self, topic_retention_ms: Option<u64>) {
        if let Some(period_ms) = topic_retention_ms {
            self.extended_retention_ms = if period_ms > self.subscription.message_retention_ms { period_ms } else { 0 };
        }
    }

    /// False if the record and the queue are certain to need no alignment with a topic that has this period.
    pub(in crate::connector) fn depends_on_topic(&self, topic_retention_ms: Option<u64>) -> bool {
        let is_longer = topic_retention_ms > Some(self.subscription.message_retention_ms);
        !self.subscription.detached && (is_longer || self.extended_retention_ms > 0)
    }
}

impl Resources {
    /// 0 if the subscription's topic has no period, and `None` if that topic has been deleted.
    pub(in crate::connector) async fn topic_retention_ms(
        &self,
        subscription: &Subscription,
    ) -> Result<Option<u64>, ConnectorError> {
        let found = self.catalog.read::<Topic>(Kind::Topic, subscription.topic.as_str()).await?;
        let own = found.filter(|(topic, _)| topic.incarnation == subscription.topic_incarnation);
        Ok(own.map(|(topic, _)| topic.message_retention_ms.unwrap_or(0)))
    }

    /// The same for all readable topics, by incarnation.
    pub(in crate::connector) async fn topic_retentions_ms(&self) -> Result<HashMap<u64, u64>, ConnectorError> {
        let mut periods = HashMap::new();
        let mut records = Pages::new(self.broker.as_ref(), Kind::Topic, "projects/");
        while let Some(found) = records.next_record().await? {
            let topic = record::decode::<Topic>(&found).ok();
            periods.extend(topic.map(|topic| (topic.incarnation, topic.message_retention_ms.unwrap_or(0))));
        }
        Ok(periods)
    }

    /// Brings the record and the queue's retention up to date with the time and the topic. Returns the record.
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

            self.delays().align(stored, version, step).await
        })
        .await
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

    /// Aligns a subscription without delayed delivery. Returns false when another change came first.
    async fn align_period(&self, stored: &mut Stored, version: u64) -> Result<bool, ConnectorError> {
        let topic_retention_ms = self.topic_retention_ms(&stored.subscription).await?;
        if !stored.depends_on_topic(topic_retention_ms) {
            return Ok(true);
        }

        let copied_ms = stored.extended_retention_ms;
        stored.follow_topic(topic_retention_ms);
        if stored.extended_retention_ms == copied_ms {
            let found = self.broker.schedule_stats(&queue_ref(&stored.subscription), Listing::Nothing).await?;
            if found.retention_ms.is_none_or(|period_ms| period_ms == stored.retention_ms()) {
                return Ok(true);
            }
        }
        self.write(stored, version).await
    }
}
