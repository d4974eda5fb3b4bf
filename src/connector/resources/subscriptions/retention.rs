//! A subscription keeps its messages for its own retention period or its topic's, whichever is longer.
//!
//! Its record has a copy of the topic's period, and the queue is configured from the record. Both are *aligned* after a change of
//! the subscription or the topic, before a seek that reaches back, and in the janitor's passes. The last two make up for an
//! interrupted change, and for a queue in an older store that has only the subscription's own period.

use std::sync::Arc;

use futures::future::try_join_all;

use super::Stored;
use crate::{
    broker::{Engine, EngineError, Listing},
    connector::{
        ConnectorError, SubscriptionEntry,
        catalog::{queue_ref, topic_ref},
        resources::{
            delay::{Delays, IntentStep},
            records::Records,
        },
        retry_budget::update_record,
    },
    model::{SubscriptionName, Topic},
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

/// Aligns the records and queues of subscriptions with their topics' retention periods.
pub(crate) struct Retention {
    pub(in crate::connector::resources) broker: Arc<dyn Engine>,
    pub(in crate::connector::resources) records: Arc<Records>,
    pub(in crate::connector::resources) delays: Arc<Delays>,
}

impl Retention {
    /// Brings the record and the queue's retention up to date with the time and the topic. Returns the record.
    pub(in crate::connector) async fn align(&self, name: &SubscriptionName) -> Result<Stored, ConnectorError> {
        let stored = self.align_with(name, IntentStep::Finish).await?;
        self.delays.expiry_requests.repeat(&stored);
        Ok(stored)
    }

    /// The same, with a choice of what happens to intents.
    pub(in crate::connector) async fn align_with(
        &self,
        name: &SubscriptionName,
        step: IntentStep,
    ) -> Result<Stored, ConnectorError> {
        update_record(|| async {
            let (mut stored, version) = self.records.read_stored_subscription(name).await?;
            if !stored.is_delayed() {
                return Ok(self.align_period(&mut stored, version).await?.then_some(stored));
            }

            self.delays.align(stored, version, step).await
        })
        .await
    }

    /// A concurrent change of the topic may have missed this one. After a failure, the janitor tries again.
    pub(in crate::connector) async fn align_after_change(&self, stored: &Stored) {
        let name = &stored.subscription.name;
        if !stored.is_delayed() {
            let mut current = stored.clone();
            current.follow_topic(self.records.topic_retention_ms(&stored.subscription).await.unwrap_or_default());
            if current.extended_retention_ms == stored.extended_retention_ms {
                return;
            }
        }

        if let Err(error) = Box::pin(self.align(name)).await {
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
        match self.align(&name).await {
            Err(ConnectorError::Full(_)) => {
                self.delays.expiry_requests.add(name);
                Ok(())
            }
            // A retry of the topic's update comes here again. A deleted or corrupt subscription must not fail it.
            Err(error @ (ConnectorError::Unavailable(_) | ConnectorError::Contended)) => Err(error),
            _ => Ok(()),
        }
    }

    /// Aligns a subscription without delayed delivery. Returns false when another change came first.
    async fn align_period(&self, stored: &mut Stored, version: u64) -> Result<bool, ConnectorError> {
        let topic_retention_ms = self.records.topic_retention_ms(&stored.subscription).await?;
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
        self.records.write_subscription(stored, version).await
    }

    /// Aligns once for each version of the record, before a leased message is delivered. A seek that its node has not recorded
    /// must be finished while its messages are still in the backlog. After a failure, the next call tries again.
    pub(in crate::connector) async fn align_once(&self, entry: &SubscriptionEntry) {
        let must_check = entry.intent.is_some() && !entry.retention_aligned.initialized();
        if must_check && self.delays.effective_intent(&entry.queue, entry.intent).await == Ok(None) {
            return;
        }

        let name = &entry.subscription.name;
        let align = || async { self.align_with(name, IntentStep::Finish).await.map(drop) };
        if let Err(error) = entry.retention_aligned.get_or_try_init(align).await {
            tracing::debug!(subscription = %name, %error, "cannot check the queue's retention");
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        connector::{
            draft::{Span, TopicDraft},
            rig::{Rig, eventually},
        },
        model::TopicName,
    };

    #[tokio::test]
    async fn subscriptions_follow_their_topic_after_its_caller_has_left() {
        const MONTH_MS: u64 = 30 * 86_400_000;
        let rig = Rig::new().await;
        let name = rig.subscription("sub", |subscription| subscription.message_retention_ms = 600_000).await;
        let (records, topic) = (&rig.connector.resources.records, TopicName::new("p1", "topic").unwrap());

        let draft =
            TopicDraft { name: topic.to_string(), message_retention: Some(Span::from_ms(MONTH_MS)), ..Default::default() };
        let mask = ["message_retention_duration".to_owned()];
        let mut update = Box::pin(rig.connector.update_topic(draft, &mask));
        while records.read_topic(&topic).await.unwrap().0.message_retention_ms.is_none() {
            assert!(futures::poll!(&mut update).is_pending());
            tokio::task::yield_now().await;
        }
        drop(update);

        eventually(|| async { records.read_stored_subscription(&name).await.unwrap().0.retention_ms() == MONTH_MS }).await;
    }
}
