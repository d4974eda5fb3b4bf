//! The fields of a push or export configuration that the service knows and this release does not.
//!
//! A cutover removes the configuration from a user's subscription, and a reversal writes it back. The generated types drop
//! unknown fields, and so does a Landline destination, so they are kept in their encoding and stored in the record's labels.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::{
    DecodeError, Message,
    encoding::{WireType, encode_key, encode_varint},
};
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, ReflectMessage, Value};

use crate::{
    api::proto::FILE_DESCRIPTOR_SET,
    model::{
        limits::{MAX_LABEL_CHARS, MAX_LABELS},
        resource::Labels,
    },
};

/// Followed by two digits. Each value is a part of the encoding, in hexadecimal.
const LABEL_PREFIX: &str = "unknown-";
const BYTES_PER_LABEL: usize = MAX_LABEL_CHARS / 2;
/// The record needs the other labels for itself.
const MAX_BYTES: usize = (MAX_LABELS - 16) * BYTES_PER_LABEL;

static SUBSCRIPTION: LazyLock<MessageDescriptor> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("the built-in descriptors are valid");
    pool.get_message_by_name("google.pubsub.v1.Subscription").expect("the built-in descriptors define the API")
});

/// An encoded message without its known fields. A decoder merges it into the message that it follows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::tools::mirror) struct UnknownFields(Vec<u8>);

impl UnknownFields {
    /// Those of the message that an encoded subscription has in the field with this number.
    pub fn of_subscription_field(subscription: Bytes, number: u32) -> Result<Self, DecodeError> {
        let mut subscription = DynamicMessage::decode(SUBSCRIPTION.clone(), subscription)?;
        let Some(Value::Message(config)) = subscription.get_field_by_number_mut(number) else { return Ok(Self::default()) };

        clear_known_fields(config);
        Ok(Self(config.encode_to_vec()))
    }

    /// The same fields, as seen from a message that has theirs in the field with this number.
    pub fn nested_in(&self, number: u32) -> Self {
        if self.is_empty() {
            return Self::default();
        }

        let mut encoded = Vec::new();
        encode_key(number, WireType::LengthDelimited, &mut encoded);
        encode_varint(self.0.len() as u64, &mut encoded);
        encoded.extend_from_slice(&self.0);
        Self(encoded)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn fits_in_labels(&self) -> bool {
        self.0.len() <= MAX_BYTES
    }

    pub fn to_labels(&self) -> Labels {
        let mut labels = Labels::new();
        for (index, chunk) in self.0.chunks(BYTES_PER_LABEL).enumerate() {
            labels.insert(format!("{LABEL_PREFIX}{index:02}"), hex::encode(chunk));
        }
        labels
    }

    /// `None` if a label is invalid.
    pub fn from_labels(labels: &Labels) -> Option<Self> {
        let mut encoded = Vec::new();
        for (_, digits) in labels.iter().filter(|(key, _)| key.starts_with(LABEL_PREFIX)) {
            encoded.extend(hex::decode(digits).ok()?);
        }
        Some(Self(encoded))
    }
}

/// Leaves the unknown fields, and the nested messages that have any. No configuration has a list or a map of messages.
fn clear_known_fields(message: &mut DynamicMessage) {
    let present: Vec<_> = message.descriptor().fields().filter(|field| message.has_field(field)).collect();
    for field in present {
        if let Value::Message(nested) = message.get_field_mut(&field) {
            clear_known_fields(nested);
            if nested.encoded_len() > 0 {
                continue;
            }
        }
        message.clear_field(&field);
    }
}
