//! What became of each message of a batch.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

use crate::model::{EncodedMessage, text::clipped};

#[derive(Clone, PartialEq)]
pub(super) enum Outcome {
    Pending,
    Written,
    Failed(String),
}

#[derive(Clone)]
pub(super) struct Outcomes {
    pub all: Vec<Outcome>,
    /// A lease has ended, so the pending messages must be leased again before they are written.
    pub is_abandoned: bool,
    is_ordered: bool,
    /// The index of each ordering key's first failed message.
    failed_keys: HashMap<String, usize>,
}

impl Outcomes {
    pub fn new(count: usize, is_ordered: bool) -> Self {
        Self { all: vec![Outcome::Pending; count], is_abandoned: false, is_ordered, failed_keys: HashMap::new() }
    }

    pub fn fail(&mut self, index: usize, stored: &[u8], reason: &str) {
        self.all[index] = Outcome::Failed(clipped(reason).into_owned());
        self.block(index, stored);
    }

    /// Keeps the later messages with the same ordering key from being written.
    pub fn block(&mut self, index: usize, stored: &[u8]) {
        let key = EncodedMessage::ordering_key_of(stored);
        if self.is_ordered && !key.is_empty() {
            self.failed_keys.entry(key.to_owned()).and_modify(|first| *first = index.min(*first)).or_insert(index);
        }
    }

    pub fn blocks_any(&self) -> bool {
        !self.failed_keys.is_empty()
    }

    /// Whether an earlier message with the same ordering key has failed.
    pub fn is_blocked(&self, index: usize, stored: &[u8]) -> bool {
        self.blocks_any() && self.failed_keys.get(EncodedMessage::ordering_key_of(stored)).is_some_and(|first| *first < index)
    }
}

pub(super) fn scan(stored: &Bytes) -> Result<EncodedMessage, String> {
    EncodedMessage::scan_system(stored.clone()).map_err(|error| error.to_string())
}

/// What `write_metadata` adds, apart from the subscription's name.
pub(super) struct Metadata<'a> {
    pub id: &'a str,
    pub publish_time_us: i64,
    /// With the ordering key.
    pub attributes: BTreeMap<&'a str, &'a str>,
}

impl<'a> Metadata<'a> {
    pub fn of(stored: &'a [u8], message: &'a EncodedMessage) -> Result<Self, String> {
        let (id, time_ms) = EncodedMessage::sealed(stored).ok_or("the message has no ID")?;
        let key = Some(("ordering_key", message.ordering_key())).filter(|(_, key)| !key.is_empty());
        Ok(Self { id, publish_time_us: time_ms as i64 * 1000, attributes: message.attributes().chain(key).collect() })
    }
}
