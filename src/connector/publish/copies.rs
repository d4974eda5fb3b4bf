//! Publishes messages that have passed through a topic before: mirrored messages, a migrated backlog and redriven dead letters.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    check_count,
    deduplication::{Batch, Hashes},
};
use crate::{
    broker::QueueRef,
    connector::{Connector, Error, TopicEntry, addressed, tries::Tries},
    model::{
        EncodedMessage, MessageError, SubscriptionName, TopicName,
        limits::MAX_ATTRIBUTES,
        migration::{DEAD_LETTER_PREFIX, MARKER, PAUSE_LABEL, SCHEMA_PREFIX},
    },
};

/// The mirror's marker, three schema attributes and five dead-letter attributes.
const MAX_ADDED_ATTRIBUTES: usize = 9;

impl Connector {
    /// Publishes to one subscription, without the topic's transforms, schema, limits or duplicate detection. The
    /// subscription's filter applies.
    ///
    /// The messages are stored in the topic's log with their recipient's name, so no other subscription delivers them even if
    /// a seek reaches them.
    ///
    /// # Errors
    /// [`Error::NotFound`], or [`Error::Detached`] if the subscription is detached or its topic was deleted.
    pub(crate) async fn publish_into(&self, name: &SubscriptionName, messages: Vec<EncodedMessage>) -> Result<Vec<u64>, Error> {
        let messages: Vec<_> = messages.iter().map(|message| message.addressed_to(name.as_str())).collect();
        let mut tries = Tries::default();
        loop {
            let (topic, queue) = self.attachment(name).await?;
            if messages.is_empty() {
                return Ok(Vec::new());
            }
            addressed::mark(self.broker().as_ref(), &topic.topic.name).await?;
            let named = self.named_schema(&topic.topic).await?;
            if let Some(ids) = self.append(&topic, &named, &Batch::exempt(&messages), Some(&queue), &mut tries).await? {
                return Ok(ids);
            }
            self.catalog.forget_subscription(name.as_str());
            tries.next().await?;
        }
    }

    /// A subscription's topic and queue. Either cached record may be stale, so a mismatch is checked again without the cache.
    async fn attachment(&self, name: &SubscriptionName) -> Result<(Arc<TopicEntry>, QueueRef), Error> {
        for _ in 0..2 {
            let entry = self.subscription(name).await?;
            let subscription = &entry.subscription;
            match self.topic(&subscription.topic).await {
                Ok(topic) if !subscription.detached && topic.reference.incarnation == subscription.topic_incarnation => {
                    return Ok((topic, entry.queue.clone()));
                }
                Ok(_) | Err(Error::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
            self.catalog.forget_subscription(name.as_str());
            self.catalog.forget_topic(subscription.topic.as_str());
        }
        Err(Error::Detached(name.id().to_owned()))
    }

    /// Whether a topic has enabled transforms.
    pub(crate) async fn has_transforms(&self, name: &TopicName) -> Result<bool, Error> {
        Ok(!self.topic(name).await?.transforms.is_empty())
    }

    /// Publishes mirrored messages without the topic's transforms, which ran at the source.
    ///
    /// Returns `None`, and stores nothing, while a cutover has paused mirroring into the topic.
    pub(crate) async fn publish_mirrored(
        &self,
        name: &TopicName,
        messages: Vec<Bytes>,
        may_skip_transforms: bool,
    ) -> Result<Option<Vec<u64>>, Error> {
        let messages = self.scan_copies(messages)?;
        let mut tries = Tries::default();
        loop {
            let topic = self.topic(name).await?;
            if topic.topic.labels.contains_key(PAUSE_LABEL) {
                return Ok(None);
            }
            // The transforms were added after the caller was authorized. Its retry is checked against them.
            if !may_skip_transforms && !topic.transforms.is_empty() {
                return Err(Error::Contended);
            }
            let named = self.named_schema(&topic.topic).await?;
            match self.follow_schema(&topic.topic, &named, messages.clone()).await {
                Ok(valid) => {
                    let batch = Batch::new(&topic, &valid, Hashes::read(&topic, &messages));
                    if let Some(ids) = self.append(&topic, &named, &batch, None, &mut tries).await? {
                        return self.count_request(&topic, Ok(ids)).map(Some);
                    }
                }
                Err(error) => {
                    if self.is_current(&topic, &named).await? {
                        return self.count_request(&topic, Err(error)).map(Some);
                    }
                }
            }
            tries.next().await?;
        }
    }

    /// Publishes a backlog from another endpoint to one subscription of `topic`.
    ///
    /// Messages get this server's schema revision IDs. One that matches no current revision was valid when it was first
    /// published, so it is stored unchanged.
    pub(crate) async fn publish_backlog(
        &self,
        topic: &TopicName,
        subscription: &SubscriptionName,
        messages: Vec<Bytes>,
    ) -> Result<Vec<u64>, Error> {
        let (entry, _) = self.attachment(subscription).await?;
        if entry.topic.name != *topic {
            return Err(Error::argument("topic", "the subscription is attached to another topic"));
        }
        let named = self.named_schema(&entry.topic).await?;
        let mut stamped = Vec::new();
        for message in self.scan_copies(messages)? {
            match self.follow_schema(&entry.topic, &named, vec![message.clone()]).await {
                Err(Error::SchemaViolation(_)) => stamped.push(message),
                valid => stamped.extend(valid?),
            }
        }
        self.count_request(&entry, self.publish_into(subscription, stamped).await)
    }

    /// Applies the limits of a publish, except that attributes which a service added do not count.
    fn scan_copies(&self, messages: Vec<Bytes>) -> Result<Vec<EncodedMessage>, Error> {
        check_count(messages.len())?;
        let is_added = |key: &str| key == MARKER || key.starts_with(SCHEMA_PREFIX) || key.starts_with(DEAD_LETTER_PREFIX);
        let scan = |wire: Bytes| match self.scan(wire.clone()) {
            Err(Error::Message(MessageError::TooManyAttributes(count))) if count <= MAX_ATTRIBUTES + MAX_ADDED_ATTRIBUTES => {
                let message = EncodedMessage::scan_system(wire)?;
                let own = message.attributes().filter(|(key, _)| !is_added(key));
                self.scan(EncodedMessage::encode(message.data(), own, message.ordering_key()).wire().clone())?;
                Ok(message)
            }
            scanned => scanned,
        };
        messages.into_iter().map(scan).collect()
    }
}
