//! A subscription keeps its messages for its own retention period or its topic's, whichever is longer.
//!
//! Its record has a copy of the topic's period, and the queue is configured from the record. Both are *aligned* after a change of
//! the subscription or the topic, before a seek that reaches back, and in the janitor's passes. The last two make up for an
//! interrupted change, and for a queue that release 0.9.0 or an earlier one has configured with the subscription's own period.

use std::collections::HashMap;

use super::Stored;
use crate::{
    broker::{Kind, Listing, engine::pages::Pages},
    connector::{ConnectorError, catalog::queue_ref, record, resources::Resources},
    model::{Subscription, Topic},
};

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

    /// Aligns a subscription without delayed delivery. Returns false when another change came first.
    pub(super) async fn align_period(&self, stored: &mut Stored, version: u64) -> Result<bool, ConnectorError> {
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
