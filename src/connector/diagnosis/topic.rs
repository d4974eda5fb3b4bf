//! What is wrong with a topic itself. It may have no subscription whose diagnosis would say so.

use super::{ERROR, Finding, WARNING, causes, configuration, encryption};
use crate::{
    connector::{
        encryption::{Encryption, KeyState},
        resources::topics::StoredTopic,
    },
    model::labels::{Holder, INCOMPLETE_LABEL},
    rules::{expiry::ExpiryRule, misspelled_labels},
};

pub(crate) fn findings(stored: &StoredTopic, keys: &Encryption) -> Vec<Finding> {
    let labels = &stored.topic.labels;

    let incomplete = labels.contains_key(INCOMPLETE_LABEL).then(|| Finding {
        cause: causes::TOPIC_INCOMPLETE,
        severity: ERROR,
        summary: "The topic rejects publishes until an undo, a restore or an apply has finished.".into(),
        evidence: Vec::new(),
    });

    let unchecked = stored.has_unchecked_expiry().then(|| Finding {
        cause: causes::EXPIRY_UNCHECKED,
        severity: WARNING,
        summary: "The topic's labels for expiry have no effect, because an earlier release stored them without a check.".into(),
        evidence: ExpiryRule::parse(labels, 0).err().map(|why| format!("They are invalid: {why}.")).into_iter().collect(),
    });

    let locale = configuration::unsupported_locale(&stored.topic.message_transforms);

    let warnings = misspelled_labels::warnings(Holder::Topic, labels.keys());
    let misspelled = (!warnings.is_empty()).then(|| Finding {
        cause: causes::LABEL_MISSPELLED,
        severity: WARNING,
        summary: "A label of the topic seems to be misspelled or misplaced.".into(),
        evidence: warnings.iter().map(|warning| format!("On this topic, {warning}")).collect(),
    });

    [incomplete, key_finding(stored, keys), unchecked, locale, misspelled].into_iter().flatten().collect()
}

/// The one of its [`findings`] that is about the topic's key.
pub(crate) fn key_finding(stored: &StoredTopic, keys: &Encryption) -> Option<Finding> {
    encryption::of_topic(&keys.state_of(&stored.key()))
}

/// Whether the topic has no key, although the node has keys.
pub(crate) fn is_unencrypted(stored: &StoredTopic, keys: &Encryption) -> bool {
    keys.is_configured() && keys.state_of(&stored.key()) == KeyState::Plain
}

/// `gaps` name the nodes whose use of the subscriptions is unknown.
pub(crate) fn suspended_expiry(gaps: &[String]) -> Option<Finding> {
    (!gaps.is_empty()).then(|| Finding {
        cause: causes::EXPIRY_SUSPENDED,
        severity: WARNING,
        summary: "No subscription expires by the topic's labels, because a node may be using it.".into(),
        evidence: gaps.to_vec(),
    })
}
