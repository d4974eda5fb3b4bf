//! Keeps transforms and dead letters off the same topic. Dead letters skip a topic's transforms, because one could fail on the very
//! message that has failed, or drop its only copy. A transform that redacts would therefore leak.
//!
//! Only what a request adds is rejected. A combination that exists can be updated, undone and restored, and the diagnosis reports it.

use std::sync::Arc;

use super::records::Records;
use crate::{
    broker::{Engine, Kind, engine::pages::Pages},
    connector::{ConnectorConfig, ConnectorError, record},
    model::{MessageTransform, Subscription, SubscriptionName, Topic, TopicName},
    rules::dead_letter::describe_skipped_transforms,
};

fn dead_letter_topic(subscription: &Subscription) -> Option<&TopicName> {
    subscription.dead_letter_policy.as_ref()?.dead_letter_topic.as_ref()
}

fn enabled(topic: &Topic) -> impl Iterator<Item = &MessageTransform> {
    topic.message_transforms.iter().filter(|transform| !transform.disabled)
}

pub(in crate::connector) fn has_transforms(topic: &Topic) -> bool {
    enabled(topic).next().is_some()
}

/// Checks the requests that would give a dead-letter topic a transform.
pub(crate) struct DeadLetterTopics {
    pub(super) broker: Arc<dyn Engine>,
    pub(super) options: Arc<ConnectorConfig>,
    pub(super) records: Arc<Records>,
}

impl DeadLetterTopics {
    /// The dead-letter topic must exist, and a newly set one must have no transforms. `before` is `None` for a new subscription.
    pub(super) async fn check_dead_letter_topic(
        &self,
        before: Option<&Subscription>,
        next: &Subscription,
    ) -> Result<(), ConnectorError> {
        let Some(name) = dead_letter_topic(next) else { return Ok(()) };
        let (topic, _) = self.records.read_topic(name).await?;
        if !has_transforms(&topic) || before.and_then(dead_letter_topic) == Some(name) {
            return Ok(());
        }

        // Applications that create their resources if they are missing must be able to start.
        if before.is_none() && self.broker.get(Kind::Subscription, next.name.as_str()).await?.is_some() {
            return Err(ConnectorError::exists(&next.name));
        }
        self.reject_combination(name, &next.name)
    }

    /// A dead-letter topic must not gain a function. A new topic can be one, because policies still name a topic that was deleted.
    pub(super) async fn check_new_transforms(&self, before: Option<&Topic>, next: &Topic) -> Result<(), ConnectorError> {
        let is_known = |transform| before.into_iter().flat_map(enabled).any(|known| known.same_code(transform));
        if enabled(next).all(is_known) {
            return Ok(());
        }

        if before.is_none() && self.broker.get(Kind::Topic, next.name.as_str()).await?.is_some() {
            return Err(ConnectorError::exists(&next.name));
        }
        match self.find_dead_letter_source(&next.name).await? {
            Some(source) => self.reject_combination(&next.name, &source),
            None => Ok(()),
        }
    }

    /// This reads every subscription, because the source can be in any project.
    async fn find_dead_letter_source(&self, topic: &TopicName) -> Result<Option<SubscriptionName>, ConnectorError> {
        let mut subscriptions = Pages::new(self.broker.as_ref(), Kind::Subscription, "projects/");
        while let Some(found) = subscriptions.next_record().await? {
            // An unreadable subscription forwards nothing.
            let Ok(subscription) = record::decode::<Subscription>(&found) else { continue };
            if !subscription.detached && dead_letter_topic(&subscription) == Some(topic) {
                return Ok(Some(subscription.name));
            }
        }
        Ok(None)
    }

    fn reject_combination(&self, topic: &TopicName, source: &SubscriptionName) -> Result<(), ConnectorError> {
        let error = ConnectorError::Text(describe_skipped_transforms(topic.as_str(), source.as_str()));
        self.options.tolerate(Err(error), || ())
    }
}
