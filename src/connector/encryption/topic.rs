//! Which key encrypts the new messages of a topic, and what the topic must remember so that it never returns to plain text.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Encryption, KeyState, cipher::Version, keys::View};
use crate::{
    connector::ConnectorError,
    model::{Topic, encryption::KeyId, meter::add},
};

tokio::task_local! {
    static ACCEPTS_UNKNOWN_KEYS: bool;
}

/// Runs a change of a topic. If `accepts`, it may name a key that the node lacks, and the topic's publishes then fail.
pub(crate) fn accepting_unknown_keys<F: Future>(accepts: bool, change: F) -> impl Future<Output = F::Output> {
    ACCEPTS_UNKNOWN_KEYS.scope(accepts, change)
}

/// A part of a topic's record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KeyHistory {
    /// The `kms_key_name` that is binding. It applies only while both are equal, because earlier releases accept any name.
    accepted: String,
    /// The key that last encrypted a message.
    used: String,
}

impl KeyHistory {
    pub fn is_empty(&self) -> bool {
        self.accepted.is_empty() && self.used.is_empty()
    }
}

/// What a topic's record says about its key.
#[derive(Clone, Copy)]
pub(crate) struct TopicKey<'a> {
    pub topic: &'a Topic,
    pub history: &'a KeyHistory,
}

impl<'a> TopicKey<'a> {
    /// The key that the topic names, or else the one that it has last used.
    pub fn name(self) -> Option<&'a str> {
        [self.topic.kms_key_name.as_str(), self.history.used.as_str()].into_iter().find(|name| !name.is_empty())
    }

    fn is_binding(self) -> bool {
        !self.history.accepted.is_empty() && self.history.accepted == self.topic.kms_key_name
    }

    fn requires_encryption(self) -> bool {
        self.is_binding() || !self.history.used.is_empty()
    }

    /// The keys that may encrypt, best first.
    fn candidates(self, view: &'a View) -> Vec<&'a str> {
        let named = self.topic.kms_key_name.as_str();
        if self.is_binding() {
            return vec![named];
        }

        let named = Some(named).filter(|named| view.keys.allows(named, self.topic.name.project()));
        let used = Some(self.history.used.as_str()).filter(|used| !used.is_empty());
        [named, view.default_key(), used, view.agreed_default_key()].into_iter().flatten().collect()
    }

    /// What the record must say before a message is encrypted with this key.
    fn history_for(self, key: &str, view: &View) -> KeyHistory {
        if key == self.topic.kms_key_name {
            return KeyHistory { accepted: key.to_owned(), used: key.to_owned() };
        }
        // While the nodes disagree about the default key, each publish would rewrite the record.
        if !self.history.used.is_empty() && view.has_other_default_than(key) {
            return self.history.clone();
        }
        KeyHistory { used: key.to_owned(), ..self.history.clone() }
    }
}

/// What to do with the plain text of a publish.
pub(in crate::connector) enum Choice {
    Plain,
    Encrypt(Arc<Version>),
    /// The topic's record must have this first.
    Record(KeyHistory),
}

impl View {
    /// Whether this node has a version of the key that the project may use.
    fn offers(&self, name: &str, project: &str) -> bool {
        self.keys.allows(name, project) && self.enabled(name).next().is_some()
    }

    pub(super) fn state_of_key(&self, name: &str, project: &str) -> KeyState {
        if !self.offers(name, project) {
            KeyState::Missing(name.to_owned())
        } else if self.newest_shared(name).is_none() {
            KeyState::Unshared(name.to_owned())
        } else {
            KeyState::Encrypted(name.to_owned())
        }
    }
}

/// The text does not tell a project whether another project's key exists.
fn missing(key: &str, project: &str) -> ConnectorError {
    ConnectorError::Key(format!(
        "The encryption key {key} is not available to the project {project}. The server's ENCRYPTION_KEYS_FILE must have an \
         enabled version of this key, and list the project for it."
    ))
}

fn unshared(key: &str) -> ConnectorError {
    ConnectorError::Key(format!(
        "The encryption key {key} is not available on every node yet. All nodes must have it in ENCRYPTION_KEYS_FILE."
    ))
}

impl Encryption {
    /// False if the topic's new messages are certain to stay in plain text.
    pub(in crate::connector) fn may_apply_to(&self, topic: TopicKey<'_>) -> bool {
        self.is_configured() || !topic.history.is_empty()
    }

    pub(in crate::connector) async fn choose(&self, topic: TopicKey<'_>) -> Result<Choice, ConnectorError> {
        let view = self.view();
        let project = topic.topic.name.project();
        let mut rejection = None;

        for key in topic.candidates(&view) {
            if !view.offers(key, project) {
                rejection.get_or_insert_with(|| (key, missing(key, project)));
            } else if let Some(version) = self.version_of(&view, key).await? {
                let history = topic.history_for(key, &view);
                return Ok(if history == *topic.history { Choice::Encrypt(version) } else { Choice::Record(history) });
            } else if topic.requires_encryption() || view.agreed_default_key().is_some() {
                // Any other topic keeps working while the first key reaches the nodes one by one.
                rejection.get_or_insert_with(|| (key, unshared(key)));
            }
        }

        let Some((key, error)) = rejection else { return Ok(Choice::Plain) };
        add(&self.counters.rejected_publishes, 1);
        self.waits.add_publish(topic.topic.name.as_str(), key);
        Err(error)
    }

    /// Checks a topic's new `kms_key_name`, and makes it binding.
    pub(in crate::connector) fn accept(&self, topic: &Topic, history: &mut KeyHistory) -> Result<(), ConnectorError> {
        let (key, project) = (&topic.kms_key_name, topic.name.project());
        if self.is_emulator {
            return Ok(());
        }

        let accepts_unknown = key.is_empty() || ACCEPTS_UNKNOWN_KEYS.try_with(|accepts| *accepts).unwrap_or(false);
        if !accepts_unknown && matches!(self.view().state_of_key(key, project), KeyState::Missing(_)) {
            return Err(missing(key, project));
        }
        history.accepted.clone_from(key);
        Ok(())
    }

    /// The version that the topic's next publish on this node would use or wait for.
    pub fn version_for(&self, topic: TopicKey<'_>) -> Option<KeyId> {
        let view = self.view();
        let mut candidates = topic.candidates(&view);
        candidates.retain(|key| view.offers(key, topic.topic.name.project()));

        let shared = candidates.iter().find_map(|key| view.newest_shared(key));
        let awaited =
            || candidates.iter().find_map(|key| view.enabled(key).next().cloned()).filter(|_| topic.requires_encryption());
        shared.or_else(awaited).map(|version| version.label.id)
    }

    /// What a publish to the topic would find on this node.
    pub fn state_of(&self, topic: &TopicKey<'_>) -> KeyState {
        let view = self.view();
        let (named, project) = (topic.topic.kms_key_name.as_str(), topic.topic.name.project());
        let candidates = topic.candidates(&view);
        let states: Vec<KeyState> = candidates.iter().map(|key| view.state_of_key(key, project)).collect();

        let is_ignored = !named.is_empty() && !self.is_emulator && !candidates.contains(&named);
        match states.iter().find(|state| matches!(state, KeyState::Encrypted(_))).or(states.first()) {
            None | Some(KeyState::Encrypted(_)) if is_ignored => KeyState::Ignored(named.to_owned()),
            state => state.cloned().unwrap_or(KeyState::Plain),
        }
    }
}
