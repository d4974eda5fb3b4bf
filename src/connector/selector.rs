//! Selects messages for search, tail and redrive.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    ConnectorError,
    search_text::{SearchText, trim},
};
use crate::{model::EncodedMessage, rules::filter::Filter};

const MAX_MESSAGE_IDS: usize = 1000;
const MAX_TEXT_BYTES: usize = 1024;

/// A message must meet every criterion that is not empty.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Criteria {
    /// A [`SearchText`] in the data, the decoded data, an attribute or the ordering key.
    pub contains: String,
    /// An expression in the syntax of subscription filters.
    pub filter: String,
    pub ordering_key: String,
    pub message_ids: Vec<String>,
}

/// Validated [`Criteria`]. The default selects every message.
#[derive(Debug, Clone, Default)]
pub(crate) struct Selector {
    pub(super) contains: SearchText,
    filter: Option<Filter>,
    ordering_key: String,
    pub(super) message_ids: BTreeSet<String>,
}

impl Selector {
    pub fn new(Criteria { contains, filter, ordering_key, message_ids }: Criteria) -> Result<Self, ConnectorError> {
        if message_ids.len() > MAX_MESSAGE_IDS {
            return Err(ConnectorError::Text(format!("At most {MAX_MESSAGE_IDS} message IDs can be selected.")));
        }
        if contains.len().max(ordering_key.len()) > MAX_TEXT_BYTES {
            return Err(ConnectorError::Text(format!(
                "The search text and the ordering key are limited to {MAX_TEXT_BYTES} bytes."
            )));
        }
        if !contains.is_empty() && trim(&contains).is_empty() {
            return Err(ConnectorError::Text("The search text has only spaces. Enter a text, or omit it.".into()));
        }
        let filter = (!filter.is_empty()).then(|| Filter::parse(&filter)).transpose();
        let filter = filter.map_err(|error| ConnectorError::Text(format!("Invalid filter: {error}")))?;
        let message_ids = message_ids.iter().map(|id| trim(id).to_owned()).collect();
        Ok(Self { contains: SearchText::new(&contains), filter, ordering_key, message_ids })
    }

    pub(super) fn selects_all(&self) -> bool {
        self.contains.is_empty() && self.filter.is_none() && self.ordering_key.is_empty() && self.message_ids.is_empty()
    }

    /// Whether a message that was not selected could still match, because its data cannot be decrypted.
    pub(super) fn is_undecided(&self, message_id: &str, message: &EncodedMessage) -> bool {
        message.is_encrypted() && self.has_id(message_id) && self.matches_metadata(message)
    }

    pub(super) fn has_id(&self, message_id: &str) -> bool {
        self.message_ids.is_empty() || self.message_ids.contains(message_id)
    }

    /// Applies the criteria that need only the parts of a message that are never encrypted.
    pub(super) fn matches_metadata(&self, message: &EncodedMessage) -> bool {
        (self.ordering_key.is_empty() || self.has_ordering_key(message.ordering_key()))
            && self.filter.as_ref().is_none_or(|filter| filter.matches(message))
    }

    /// Applies the criteria that need neither the message ID nor a schema.
    pub(super) fn may_match(&self, message: &EncodedMessage) -> bool {
        self.matches_metadata(message)
            && (self.has_text(message) || message.attributes().any(|pair| pair == ("googclient_schemaencoding", "BINARY")))
    }

    /// A key can have spaces around it, but those of a search were more likely pasted with it.
    fn has_ordering_key(&self, key: &str) -> bool {
        !key.is_empty() && (key == self.ordering_key || key == trim(&self.ordering_key))
    }

    pub(super) fn has_text(&self, message: &EncodedMessage) -> bool {
        let text = &self.contains;
        text.occurs_in(message.ordering_key())
            || message.attributes().any(|(key, value)| text.occurs_in(key) || text.occurs_in(value))
            || message.data().utf8_chunks().any(|chunk| text.occurs_in(chunk.valid()))
    }
}
