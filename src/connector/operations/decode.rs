//! Shows Avro and protobuf messages as JSON.

use super::Operations;
use crate::{connector::selector::Selector, model::EncodedMessage};

/// The readable form of a binary message.
#[derive(Debug, Clone)]
pub(crate) struct Decoded {
    /// `avro` or `protobuf`; `unknown` if the schema cannot be read.
    pub format: &'static str,
    /// The schema's full name, `@` and the revision ID.
    pub schema: String,
    /// Compact JSON, or the reason why the message cannot be decoded.
    pub json: Result<String, String>,
}

impl Operations {
    /// Decodes a message with the schema revision that its attributes name, so dead letters can be decoded too. Returns `None`
    /// unless it was published in a schema's binary encoding.
    pub(crate) async fn decode_message(&self, message: &EncodedMessage) -> Option<Decoded> {
        let attribute = |name: &str| message.attributes().filter(|(key, _)| *key == name).last().map(|(_, value)| value);
        attribute("googclient_schemaencoding").filter(|encoding| *encoding == "BINARY" && !message.is_encrypted())?;
        let (name, revision) = (attribute("googclient_schemaname")?, attribute("googclient_schemarevisionid")?);
        let decoded = self.resources.topic_schemas.decode_with(name, revision, message).await;
        let (format, json) = decoded.unwrap_or_else(|error| ("unknown", Err(error.to_string())));
        Some(Decoded { format, schema: format!("{name}@{revision}"), json })
    }

    /// Whether a message meets the selector's criteria. The search text may be in the decoded data.
    pub(super) async fn selects(&self, selector: &Selector, message_id: &str, message: &EncodedMessage) -> bool {
        let has_decoded_text = |decoded: Decoded| decoded.json.is_ok_and(|json| selector.contains.occurs_in(&json));
        selector.has_id(message_id)
            && selector.may_match(message)
            && (selector.has_text(message) || self.decode_message(message).await.is_some_and(has_decoded_text))
    }
}
