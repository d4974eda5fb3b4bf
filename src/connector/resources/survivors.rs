//! Finds the deleted topics whose subscriptions still exist. A new topic with such a name would confirm messages that those
//! subscriptions never receive.

use std::collections::BTreeSet;

use super::Resources;
use crate::{
    broker::{Kind, pages::Pages},
    connector::{ConnectorError, record},
    model::{Subscription, TopicName},
};

impl Resources {
    /// The name and incarnation of each topic that has subscriptions, even if it was deleted. `is_wanted` selects the topics. This
    /// reads every subscription, because those of a topic can be in any project.
    pub(super) async fn subscribed_topics(
        &self,
        is_wanted: impl Fn(&TopicName) -> bool,
    ) -> Result<BTreeSet<(TopicName, u64)>, ConnectorError> {
        let mut subscribed = BTreeSet::new();
        let mut subscriptions = Pages::new(self.broker.as_ref(), Kind::Subscription, "projects/");
        while let Some(found) = subscriptions.next_record().await? {
            // An unreadable record must not keep a node from starting.
            let Ok(Subscription { topic, topic_incarnation, detached, .. }) = record::deserialize(&found) else { continue };
            if !detached && is_wanted(&topic) {
                subscribed.insert((topic, topic_incarnation));
            }
        }
        Ok(subscribed)
    }

    pub(crate) async fn deleted_topics_with_survivors(
        &self,
        is_wanted: impl Fn(&TopicName) -> bool,
    ) -> Result<Vec<TopicName>, ConnectorError> {
        let subscribed: BTreeSet<_> = self.subscribed_topics(is_wanted).await?.into_iter().map(|(topic, _)| topic).collect();

        // The topics are read last, because another node may be creating a topic and its subscriptions.
        let mut deleted = Vec::new();
        for topic in subscribed {
            if self.broker.get(Kind::Topic, topic.as_str()).await?.is_none() {
                deleted.push(topic);
            }
        }
        Ok(deleted)
    }
}
