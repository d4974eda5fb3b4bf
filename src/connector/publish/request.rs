//! What a caller asks the publisher to store, and the limits of a request.

use std::sync::Arc;

use bytes::Bytes;

use super::Recipient;
use crate::{
    budget::Reservation,
    connector::ConnectorError,
    model::{
        EncodedMessage, SubscriptionName, TopicName,
        limits::{MAX_PUBLISH_BYTES, MAX_PUBLISH_MESSAGES, MAX_REQUEST_BYTES},
    },
};

/// The arguments of `Publisher::publish`. The protobuf message of the same name stays in the API layer.
#[derive(Clone, Copy)]
pub(crate) struct PublishRequest<'a> {
    pub(super) destination: Destination<'a>,
    pub(super) messages: Messages<'a>,
    pub(super) duplicates: Duplicates,
    /// The messages may use the space that a full broker keeps for dead letters.
    pub(super) may_use_reserve: bool,
    /// The memory of the client's request. It grows by the results of transforms and filters.
    pub(super) reservation: Option<&'a Arc<Reservation>>,
    /// Empty, or for each new message the stored one that it was decrypted from. It is encrypted with the same key version.
    pub(super) originals: &'a [EncodedMessage],
}

#[derive(Clone, Copy)]
pub(crate) enum Destination<'a> {
    Topic(&'a TopicName),
    /// The messages are stored in the topic's log with this subscription's name, so no other subscription delivers them, even
    /// after a seek. The subscription's filter applies.
    Subscription(&'a SubscriptionName),
    /// The same for several subscriptions of one topic. A message is stored once for all that receive it.
    Subscriptions(&'a [Recipient]),
}

#[derive(Clone, Copy)]
pub(super) enum Messages<'a> {
    /// Encoded `PubsubMessage`s. The limits, the topic's transforms and its schema apply, and the request is traced and counted.
    New(&'a [Bytes]),
    /// Messages that a topic has accepted before. They are stored as they are.
    Accepted(&'a [EncodedMessage]),
}

/// When a topic with duplicate detection treats a message as a duplicate.
#[derive(Clone, Copy)]
pub(crate) enum Duplicates {
    SameKey,
    /// For a mirror's copies: the source has already kept different originals with the same key apart.
    SameKeyAndOriginal,
    Never,
}

impl<'a> PublishRequest<'a> {
    /// A client's publish.
    pub fn new(topic: &'a TopicName, messages: &'a [Bytes]) -> Self {
        Self {
            destination: Destination::Topic(topic),
            messages: Messages::New(messages),
            duplicates: Duplicates::SameKey,
            may_use_reserve: false,
            reservation: None,
            originals: &[],
        }
    }

    /// Messages that a topic has accepted before, such as dead letters.
    pub fn accepted(destination: Destination<'a>, messages: &'a [EncodedMessage]) -> Self {
        Self {
            destination,
            messages: Messages::Accepted(messages),
            duplicates: Duplicates::Never,
            may_use_reserve: false,
            reservation: None,
            originals: &[],
        }
    }

    pub fn with_duplicates(self, duplicates: Duplicates) -> Self {
        Self { duplicates, ..self }
    }

    pub fn with_reservation(self, reservation: Option<&'a Arc<Reservation>>) -> Self {
        Self { reservation, ..self }
    }

    pub fn decrypted_from(self, originals: &'a [EncodedMessage]) -> Self {
        Self { originals, ..self }
    }

    pub fn using_reserve(self) -> Self {
        Self { may_use_reserve: true, ..self }
    }
}

/// Checks the size of a publish request in its encoding.
///
/// # Errors
/// [`ConnectorError::PayloadTooLarge`] beyond what a front end takes, [`ConnectorError::TooLarge`] beyond 10,000,000 bytes.
pub(crate) fn check_encoded_size(encoded_bytes: usize) -> Result<(), ConnectorError> {
    if encoded_bytes > MAX_REQUEST_BYTES {
        return Err(ConnectorError::PayloadTooLarge(MAX_REQUEST_BYTES));
    }
    if encoded_bytes > MAX_PUBLISH_BYTES {
        return Err(ConnectorError::TooLarge {
            field: "request_size",
            passed: encoded_bytes.to_string(),
            maximum: MAX_PUBLISH_BYTES.to_string(),
        });
    }
    Ok(())
}

pub(super) fn check_count(count: usize) -> Result<(), ConnectorError> {
    let field = "message_count";
    match count {
        0 => Err(ConnectorError::TooSmall { field, passed: count.to_string(), minimum: "1".into() }),
        1..=MAX_PUBLISH_MESSAGES => Ok(()),
        _ => Err(ConnectorError::TooLarge { field, passed: count.to_string(), maximum: MAX_PUBLISH_MESSAGES.to_string() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_sizes_are_bounded_twice() {
        assert_eq!(check_encoded_size(10_000_000), Ok(()));
        assert_eq!(
            check_encoded_size(10_000_001).unwrap_err().to_string(),
            "The value for request_size is too large. You passed 10000001 in the request, but the maximum value is 10000000."
        );
        assert!(matches!(check_encoded_size(10_485_760), Err(ConnectorError::TooLarge { .. })));
        assert_eq!(
            check_encoded_size(10_485_761).unwrap_err().to_string(),
            "Request payload size exceeds the limit: 10485760 bytes."
        );
    }

    #[test]
    fn one_to_a_thousand_messages_are_published_at_a_time() {
        assert_eq!((check_count(1), check_count(1000)), (Ok(()), Ok(())));
        assert_eq!(
            check_count(0).unwrap_err().to_string(),
            "The value for message_count is too small. You passed 0 in the request, but the minimum value is 1."
        );
        assert_eq!(
            check_count(1001).unwrap_err().to_string(),
            "The value for message_count is too large. You passed 1001 in the request, but the maximum value is 1000."
        );
    }
}
