//! The records of resources as they are now, past the cache. These are the reads and writes that several parts share.

mod survivors;

use std::{collections::HashMap, sync::Arc};

use super::{
    catalog::{Catalog, queue_ref},
    policies::Policies,
    subscriptions::{Stored, config, update},
    topics::{StoredTopic, written},
    uses::Uses,
};
use crate::{
    broker::{Change, Effect, Engine, EngineError, Expect, Kind, QueueStats, engine::pages::Pages},
    connector::{ConnectorError, record, retry_budget::was_written},
    model::{Schema, SchemaName, Subscription, SubscriptionName, Topic, TopicName},
};

/// Reads, writes and deletes the records of resources. It checks no request, and keeps nothing for undo.
pub(crate) struct Records {
    pub(super) broker: Arc<dyn Engine>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) uses: Arc<Uses>,
    pub(super) policies: Arc<Policies>,
}

impl Records {
    pub(in crate::connector) async fn read_topic(&self, name: &TopicName) -> Result<(Topic, u64), ConnectorError> {
        self.read_stored_topic(name).await.map(|(stored, version)| (stored.topic, version))
    }

    pub(crate) async fn read_stored_topic(&self, name: &TopicName) -> Result<(StoredTopic, u64), ConnectorError> {
        self.catalog.read(Kind::Topic, name.as_str()).await?.ok_or_else(|| ConnectorError::not_found(name))
    }

    pub(in crate::connector) async fn read_subscription(
        &self,
        name: &SubscriptionName,
    ) -> Result<(Subscription, u64), ConnectorError> {
        self.read_stored_subscription(name).await.map(|(stored, version)| (stored.subscription, version))
    }

    /// Like [`read_subscription`](Self::read_subscription), with the export.
    pub(crate) async fn read_stored_subscription(&self, name: &SubscriptionName) -> Result<(Stored, u64), ConnectorError> {
        let found = self.catalog.read::<Stored>(Kind::Subscription, name.as_str()).await?;
        found.map(|(stored, version)| (stored.effective(), version)).ok_or_else(|| ConnectorError::not_found(name))
    }

    /// The state of a subscription's queue at this moment, read past every cache. It does not count as use.
    pub async fn backlog(&self, name: &SubscriptionName) -> Result<QueueStats, ConnectorError> {
        let (subscription, _) = self.read_subscription(name).await?;
        match self.broker.stats(&queue_ref(&subscription)).await {
            Err(EngineError::Gone) if subscription.detached => Ok(QueueStats::default()),
            Err(EngineError::Gone) => Err(ConnectorError::not_found(name)),
            stats => Ok(stats?),
        }
    }

    pub(in crate::connector) async fn read_schema(&self, name: &SchemaName) -> Result<(Schema, u64), ConnectorError> {
        self.catalog.read(Kind::Schema, name.as_str()).await?.ok_or_else(|| ConnectorError::not_found(name))
    }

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

    /// Writes a changed subscription; false when another change came first.
    pub(super) async fn write_subscription(&self, next: &mut Stored, version: u64) -> Result<bool, ConnectorError> {
        next.follow_topic(self.topic_retention_ms(&next.subscription).await?);

        // A detached queue has nothing left to configure, and must not be attached again.
        let effect = if next.subscription.detached { Effect::None } else { Effect::OpenQueue(config(next)) };
        self.write_subscription_with(next, version, effect).await
    }

    pub(super) async fn write_subscription_with(
        &self,
        next: &Stored,
        version: u64,
        effect: Effect,
    ) -> Result<bool, ConnectorError> {
        self.uses.record_use(next.subscription.incarnation);
        was_written(self.catalog.change(update(next, version, effect)?).await)
    }

    /// Writes a topic's record again as it is, so that other nodes read it, and what it names, before they take its next
    /// message. One that is gone needs nothing, nor does one that another client has written meanwhile.
    pub(in crate::connector) async fn renew_topic(&self, name: &TopicName) -> Result<(), ConnectorError> {
        let (topic, version) = match self.read_stored_topic(name).await {
            Err(ConnectorError::NotFound(_)) => return Ok(()),
            found => found?,
        };
        was_written(self.catalog.change(written(&topic, Expect::Version(version))?).await).map(drop)
    }

    /// Deletes a record with its effect, or without it when the broker does not know what it is about, so that a record can
    /// always be removed. False when another change came first.
    pub(in crate::connector) async fn delete(
        &self,
        kind: Kind,
        name: &str,
        version: u64,
        effect: Effect,
    ) -> Result<bool, ConnectorError> {
        for effect in [effect, Effect::None] {
            let change = Change::new(kind, name.to_owned(), Expect::Version(version), None, effect);
            match self.catalog.change(change).await {
                Ok(_) => {
                    self.policies.remove_of(name).await;
                    return Ok(true);
                }
                Err(EngineError::Gone) => {}
                Err(EngineError::Conflict(_)) => return Ok(false),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(false)
    }
}
