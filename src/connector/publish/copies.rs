//! Publishes what `landline mirror` and `landline cutover` copy from another endpoint.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    Destination, Duplicates, PublishRequest, Publisher,
    deduplication::{Hashes, UniqueMessages},
    request::check_count,
};
use crate::{
    budget::Reservation,
    connector::{ConnectorError, retry_budget::RetryBudget},
    model::{
        EncodedMessage, MessageError, SubscriptionName, TopicName,
        labels::PAUSE_LABEL,
        limits::MAX_ATTRIBUTES,
        migration::{DEAD_LETTER_PREFIX, MARKER, Revision, SCHEMA_PREFIX},
    },
};

/// The mirror's marker, three schema attributes and five dead-letter attributes.
const MAX_ADDED_ATTRIBUTES: usize = 9;

/// What became of a mirrored publish.
pub(crate) enum Mirrored {
    Stored(Vec<u64>),
    /// A cutover has paused mirroring into the topic.
    Paused,
    /// The messages would bypass the topic's transforms or schema, and the caller has not shown that it may.
    NeedsBypass,
}

impl Publisher {
    /// Whether a topic has enabled transforms.
    pub(crate) async fn has_transforms(&self, name: &TopicName) -> Result<bool, ConnectorError> {
        Ok(!self.resources.topic(name).await?.transforms.is_empty())
    }

    /// Publishes mirrored messages without the topic's transforms, which ran at the source. `may_bypass` allows that, and
    /// messages that the topic's schema settings would not admit.
    pub(crate) async fn publish_mirrored(
        &self,
        name: &TopicName,
        requested: &[Bytes],
        may_bypass: bool,
        reservation: Option<&Arc<Reservation>>,
    ) -> Result<Mirrored, ConnectorError> {
        let messages = self.scan_copies(requested)?;
        let request =
            PublishRequest::new(name, requested).with_duplicates(Duplicates::SameKeyAndOriginal).with_reservation(reservation);
        let mut retries = RetryBudget::default();
        loop {
            let destination = self.resolve(request.destination).await?;
            let topic = &destination.topic;
            let entry = &topic.entry;
            if entry.topic.labels.contains_key(PAUSE_LABEL) {
                return Ok(Mirrored::Paused);
            }
            let exempt = self.resources.topic_schemas.exempt_from_schema(topic, &messages).await?;
            if !may_bypass && (!entry.transforms.is_empty() || exempt.contains(&true)) {
                return Ok(Mirrored::NeedsBypass);
            }
            match topic.follow_revisions(messages.clone(), exempt).await {
                Ok(valid) => {
                    let unique = UniqueMessages::new(entry, &valid, Hashes::of_request(&request, entry, &messages));
                    if let Some(ids) = self.append(&request, &destination, &unique).await? {
                        return self.count_request(entry, Ok(ids)).map(Mirrored::Stored);
                    }
                }
                Err(error) => {
                    if self.resources.topic_schemas.is_current(topic).await? {
                        return self.count_request(entry, Err(error)).map(Mirrored::Stored);
                    }
                }
            }
            retries.spend().await?;
        }
    }

    /// Publishes a backlog from another endpoint to one subscription of `topic`.
    ///
    /// The source has accepted every message, so one without a schema revision, or that fits none here, is stored unchanged.
    pub(crate) async fn publish_backlog(
        &self,
        topic: &TopicName,
        subscription: &SubscriptionName,
        requested: &[Bytes],
        reservation: Option<&Arc<Reservation>>,
    ) -> Result<Vec<u64>, ConnectorError> {
        let mut resolved = self.resolve(Destination::Subscription(subscription)).await?.topic;
        if resolved.entry.topic.name != *topic {
            return Err(ConnectorError::argument("topic", "the subscription is attached to another topic"));
        }
        if !self.resources.topic_schemas.is_schema_current(&resolved).await? {
            resolved = self.resources.topic_schemas.resolve(resolved.entry).await?;
        }
        let messages = self.scan_copies(requested)?;
        let exempt = self.resources.topic_schemas.exempt_from_schema(&resolved, &messages).await?;
        let mut stored = Vec::new();
        for (message, is_exempt) in messages.into_iter().zip(exempt) {
            if is_exempt || Revision::of(&message).is_none() {
                stored.push(message);
                continue;
            }
            match resolved.follow_revisions(vec![message.clone()], vec![false]).await {
                Err(ConnectorError::SchemaViolation(_)) => stored.push(message),
                valid => stored.extend(valid?),
            }
        }
        let request = PublishRequest::accepted(Destination::Subscription(subscription), &stored).with_reservation(reservation);
        let published = self.publish(request).await;
        self.count_request(&resolved.entry, published)
    }

    /// Applies the limits of a publish, except that attributes which a service added do not count.
    fn scan_copies(&self, messages: &[Bytes]) -> Result<Vec<EncodedMessage>, ConnectorError> {
        check_count(messages.len())?;
        let is_added = |key: &str| key == MARKER || key.starts_with(SCHEMA_PREFIX) || key.starts_with(DEAD_LETTER_PREFIX);
        let scan = |wire: Bytes| match self.options.scan(wire.clone()) {
            Err(ConnectorError::Message(MessageError::TooManyAttributes(count)))
                if count <= MAX_ATTRIBUTES + MAX_ADDED_ATTRIBUTES =>
            {
                let message = EncodedMessage::scan_system(wire)?;
                let own = message.attributes().filter(|(key, _)| !is_added(key));
                self.options.scan(EncodedMessage::encode(message.data(), own, message.ordering_key()).wire().clone())?;
                Ok(message)
            }
            scanned => scanned,
        };
        messages.iter().cloned().map(scan).collect()
    }
}
