//! The encryption keys that an archive's contents need. A restore copies ciphertext, so only the nodes need them.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    connector::{
        encryption::{KeyLabel, key_id_of, key_of},
        resources::topics::StoredTopic,
    },
    model::encryption::KeyId,
};

#[derive(Clone, Default)]
pub(crate) struct NeededKeys {
    of_topics: BTreeSet<String>,
    of_messages: BTreeMap<KeyId, KeyLabel>,
}

impl NeededKeys {
    pub fn add_topic(&mut self, stored: &StoredTopic) {
        self.of_topics.extend(stored.key().name().map(str::to_owned));
    }

    pub fn add_message(&mut self, wire: &[u8]) {
        if key_id_of(wire).is_some_and(|id| !self.of_messages.contains_key(&id)) {
            self.of_messages.extend(key_of(wire).map(|label| (label.id, label)));
        }
    }

    /// A heading and a line for each key and version, or nothing.
    pub fn lines(&self) -> Vec<String> {
        let versions: BTreeSet<_> = self.of_messages.values().collect();
        let versions =
            versions.into_iter().map(|label| format!("  {label}, with the ID {}, for messages", hex::encode(label.id)));
        let mut lines: Vec<_> = versions.chain(self.of_topics.iter().map(|name| format!("  {name}, for publishes"))).collect();

        if !lines.is_empty() {
            lines.insert(0, "The nodes need these keys in ENCRYPTION_KEYS_FILE; compare `landline encryption-keys list`:".into());
        }
        lines
    }
}
