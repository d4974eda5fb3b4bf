//! Publishing, receiving and inspecting messages.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{Stream, TryStreamExt};

use crate::{
    connector::{
        Connector, Error, SeekBy, SeekTo,
        observer::activity::Client,
        peek::PeekedMessage,
        publish::PublishRequest,
        pull::Pulled,
        replay::Replayed,
        session::{Opening, StreamRequest, StreamResponse, Timing},
    },
    model::{SubscriptionName, TopicName},
};

impl Connector {
    /// Publishes 1 to 1000 encoded `PubsubMessage`s to a topic and answers their ids in order. They are stored durably, all
    /// or none. If the topic detects duplicates, a duplicate is not stored and gets the ID of its first copy.
    ///
    /// # Errors
    /// A message or the count out of bounds, an unknown topic, or the broker's refusal.
    pub async fn publish(&self, name: &TopicName, messages: Vec<Bytes>) -> Result<Vec<u64>, Error> {
        self.publisher.publish(PublishRequest::new(name, &messages)).await
    }

    /// Leases up to `max_messages` messages (at most 1000 and 10 MB), waiting for the first of them for up to `wait`. The
    /// answer is empty when none came. Dropping the future gives back what it leased.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Detached`], [`Error::NotPullable`], also when the subscription becomes so meanwhile;
    /// [`Error::Argument`] for `max_messages` below 1.
    pub async fn pull(&self, name: &SubscriptionName, max_messages: i32, wait: Duration) -> Result<Pulled, Error> {
        self.delivery.pull(name, max_messages, wait).await
    }

    /// Opens a stream. `requests` are those after the first; an error among them ends the stream with it, its end ends the
    /// stream well. The responses end with an error, or without one after the client has closed its side.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Detached`], [`Error::NotPullable`], [`Error::AckDeadline`], [`Error::Closing`].
    pub async fn stream(
        self: &Arc<Self>,
        opening: Opening,
        requests: impl Stream<Item = Result<StreamRequest, Error>> + Send + 'static,
    ) -> Result<impl Stream<Item = Result<StreamResponse, Error>> + Send + 'static, Error> {
        let responses = self.delivery.stream(Client::default(), Timing::default(), opening, requests).await?;
        // The stream keeps the connector's background tasks running.
        let connector = self.clone();
        Ok(responses.map_ok(move |(response, _)| {
            let _ = &connector;
            response
        }))
    }

    /// Acknowledges deliveries.
    ///
    /// # Errors
    /// [`Error::NoAckIds`]; [`Error::AckId`] or [`Error::ForeignAckId`], and nothing happens; with exactly-once delivery
    /// [`Error::AckIds`] instead, listing the ids that failed while the others were carried out.
    pub async fn acknowledge(&self, name: &SubscriptionName, ack_ids: &[String]) -> Result<(), Error> {
        self.delivery.acknowledge(name, ack_ids).await
    }

    /// Moves the deadlines of deliveries to `seconds` from now; 0 gives the messages back as failed deliveries.
    ///
    /// # Errors
    /// As [`acknowledge`](Self::acknowledge), and [`Error::AckDeadline`].
    pub async fn modify_ack_deadline(&self, name: &SubscriptionName, ack_ids: &[String], seconds: i32) -> Result<(), Error> {
        self.delivery.modify_ack_deadline(name, ack_ids, seconds).await
    }

    /// Seeks. Every lease ends, and ids from before settle nothing any more.
    ///
    /// # Errors
    /// [`Error::NoSeekTarget`], [`Error::NotFound`] of the subscription or the snapshot, [`Error::Detached`], or a snapshot
    /// of another topic.
    pub async fn seek(&self, name: &SubscriptionName, target: Option<SeekTo>) -> Result<(), Error> {
        self.delivery.seek(name, target, SeekBy::DeliveryTime).await.map(drop)
    }

    /// Shows up to `max` unacknowledged messages (at most 100 and about 4 MiB) from a place on, and where to go on. Those
    /// that the subscription's filter keeps out, as a seek may bring back, are left out.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Detached`].
    pub async fn peek(&self, name: &SubscriptionName, from: u64, max: usize) -> Result<(Vec<PeekedMessage>, Option<u64>), Error> {
        self.operations.peek(name, from, max).await
    }

    /// Moves up to `max` messages (1 to 1000) to `to`, or each to the topic of the subscription that gave it up, without what
    /// dead-lettering added. Goes on if the caller stops waiting.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Detached`], a count out of bounds, or a target that would bring the messages back here.
    pub async fn replay(self: &Arc<Self>, name: &SubscriptionName, to: Option<TopicName>, max: usize) -> Result<Replayed, Error> {
        self.operations.replay(name, to, max, None).await
    }
}
