//! Finds the deleted topics whose subscriptions still exist. A new topic with such a name would confirm messages that those
//! subscriptions never receive.

use std::collections::BTreeMap;

use super::Records;
use crate::{
    broker::{Kind, engine::pages::Pages},
    connector::{ConnectorError, record},
    model::{Subscription, SubscriptionName, TopicName},
};

impl Records {
    /// The subscriptions of each topic, by its name and incarnation, even if it was deleted. `is_wanted` selects the topics. This
    /// reads every subscription, because those of a topic can be in any project.
    pub(in crate::connector::resources) async fn subscribed_topics(
        &self,
        is_wanted: impl Fn(&TopicName) -> bool,
    ) -> Result<BTreeMap<(TopicName, u64), Vec<SubscriptionName>>, ConnectorError> {
        let mut subscribed: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut subscriptions = Pages::new(self.broker.as_ref(), Kind::Subscription, "projects/");
        while let Some(found) = subscriptions.next_record().await? {
            // An unreadable record must not keep a node from starting.
            let Ok(Subscription { name, topic, topic_incarnation, detached, .. }) = record::decode(&found) else { continue };
            if !detached && is_wanted(&topic) {
                subscribed.entry((topic, topic_incarnation)).or_default().push(name);
            }
        }
        Ok(subscribed)
    }

    /// The deleted topics that have subscriptions, with those subscriptions.
    pub(crate) async fn deleted_topics_with_survivors(
        &self,
        is_wanted: impl Fn(&TopicName) -> bool,
    ) -> Result<BTreeMap<TopicName, Vec<SubscriptionName>>, ConnectorError> {
        // The topics are read last, because another node may be creating a topic and its subscriptions.
        let mut deleted: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for ((topic, _), subscriptions) in self.subscribed_topics(is_wanted).await? {
            if self.broker.get(Kind::Topic, topic.as_str()).await?.is_none() {
                deleted.entry(topic).or_default().extend(subscriptions);
            }
        }
        Ok(deleted)
    }
}
