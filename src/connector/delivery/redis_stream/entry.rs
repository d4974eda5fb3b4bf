//! Converts between messages and the fields of stream entries.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;

use crate::{
    broker::engine::streams::{Entry, Fields},
    connector::ConnectorError,
    model::{EncodedMessage, text::clipped},
    util::rfc3339::{self, Digits},
};

/// More than the largest valid attributes need, even if every character is escaped.
const MAX_ATTRIBUTES_BYTES: usize = 1 << 20;

fn field(name: &str, value: impl Into<Vec<u8>>) -> (Vec<u8>, Vec<u8>) {
    (name.into(), value.into())
}

/// Every entry has the same field names, which Redis then stores only once per block.
pub(super) fn from_message(stored: &Bytes) -> Result<Fields, ConnectorError> {
    let unreadable = || ConnectorError::Internal("a stored message cannot be read".into());
    let (id, published_ms) = EncodedMessage::sealed(stored).ok_or_else(unreadable)?;
    let message = EncodedMessage::scan_system(stored.clone()).map_err(|_| unreadable())?;
    let attributes: BTreeMap<_, _> = message.attributes().collect();
    Ok(vec![
        field("data", message.data()),
        field("attributes", serde_json::to_vec(&attributes).map_err(|_| unreadable())?),
        field("ordering_key", message.ordering_key()),
        field("message_id", id),
        field("publish_time", rfc3339::format_ms(published_ms, Digits::Millis)),
    ])
}

/// Returns an encoded message, which publishing still has to validate, or the reason why the entry is not one.
pub(super) fn to_message(entry: &Entry) -> Result<Bytes, String> {
    if entry.fields.is_empty() {
        return Err("The entry exceeds 10 MiB or 1000 fields. Its contents were discarded.".into());
    }
    let (mut data, mut attributes, mut ordering_key) = (&[][..], BTreeMap::new(), "");
    let mut seen = HashSet::new();
    for (name, value) in &entry.fields {
        let text = String::from_utf8_lossy(name);
        match text.as_ref() {
            _ if !seen.insert(name) => return Err(format!("The field {text} occurs twice.")),
            "data" => data = value.as_slice(),
            "attributes" => attributes = parse_attributes(value)?,
            "ordering_key" => ordering_key = str::from_utf8(value).map_err(|_| "The field ordering_key is not valid UTF-8.")?,
            // As in a Publish request, so that a delivered entry can be forwarded as it is.
            "message_id" | "publish_time" => {}
            other => {
                return Err(format!("Unknown field {:?}. The fields are data, attributes and ordering_key.", clipped(other)));
            }
        }
    }
    let attributes = attributes.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    Ok(EncodedMessage::encode(data, attributes, ordering_key).wire().clone())
}

fn parse_attributes(json: &[u8]) -> Result<BTreeMap<String, String>, String> {
    match json.len() {
        0 => Ok(BTreeMap::new()),
        1..=MAX_ATTRIBUTES_BYTES => serde_json::from_slice(json)
            .map_err(|error| format!("The field attributes is not a JSON object of strings: {}.", clipped(&error.to_string()))),
        _ => Err(format!("The field attributes exceeds {MAX_ATTRIBUTES_BYTES} bytes.")),
    }
}

/// The added fields come last, so that they win in clients that read an entry into a map.
pub(super) fn rejection(entry: &Entry, reason: String) -> Fields {
    entry.fields.iter().cloned().chain([field("entry_id", entry.id.as_str()), field("reason", reason)]).collect()
}
