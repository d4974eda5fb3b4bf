//! Encryption keys that a topic or a backlog needs and lacks.

use std::collections::BTreeSet;

use super::{ERROR, Facts, Finding, WARNING, causes};
use crate::connector::encryption::{KeyLabel, KeyState};

/// What the state of its key means for a topic.
pub(super) fn of_topic(state: &KeyState) -> Option<Finding> {
    let (cause, severity, summary, evidence) = match state {
        KeyState::Plain | KeyState::Encrypted(_) => return None,
        KeyState::Missing(key) => (
            causes::ENCRYPTION_KEY_MISSING,
            ERROR,
            "The topic rejects publishes, because this node lacks its encryption key.",
            format!("ENCRYPTION_KEYS_FILE has no enabled version of {key} for the topic's project."),
        ),
        KeyState::Unshared(key) => (
            causes::ENCRYPTION_KEY_UNSHARED,
            ERROR,
            "The topic cannot encrypt, because another node lacks its key.",
            format!("No version of {key} is on every running node."),
        ),
        KeyState::Ignored(key) => (
            causes::TOPIC_KEY_UNUSED,
            WARNING,
            "The topic names a key that does not encrypt its messages.",
            format!("An earlier release accepted {key}, and ENCRYPTION_KEYS_FILE does not have it for the topic's project."),
        ),
    };
    Some(Finding { cause, severity, summary: summary.into(), evidence: vec![evidence] })
}

/// Only what can stop the topic's publishes concerns its subscriptions.
pub(super) fn topic_key(facts: &Facts) -> Option<Finding> {
    of_topic(&facts.topic_key).filter(|finding| finding.severity == ERROR)
}

pub(super) fn waiting_messages(facts: &Facts) -> Option<Finding> {
    let versions: BTreeSet<_> = facts.sample.iter().filter_map(|sampled| sampled.missing_key.as_ref()).collect();
    let describe = |label: &&KeyLabel| format!("They need {label}, with the ID {}.", hex::encode(label.id));

    (!versions.is_empty()).then(|| Finding {
        cause: causes::ENCRYPTION_KEY_MISSING,
        severity: ERROR,
        summary: "Messages wait for an encryption key that this node lacks.".into(),
        evidence: versions.iter().map(describe).collect(),
    })
}
