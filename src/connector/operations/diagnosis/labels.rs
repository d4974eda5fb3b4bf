//! Labels that some or all nodes do not act on.

use super::{ERROR, Facts, Finding, WARNING, causes};
use crate::{
    connector::cluster::releases::Release,
    model::{
        Subscription,
        labels::{DEDUPLICATE_LABEL, Holder, features_of},
    },
    rules::{controls, misspelled_labels},
};

/// The labels that turn something on for a subscription or its topic, and that the `oldest` node ignores.
pub(super) fn ignored_by(oldest: Release, subscription: &Subscription, topic_deduplicates: bool) -> Vec<&'static str> {
    let is_on = |label: &&str| subscription.labels.get(*label).is_some_and(|value| controls::check(label, value) == Ok(true));
    let used = features_of(Holder::Subscription).filter(is_on).chain(topic_deduplicates.then_some(DEDUPLICATE_LABEL));
    used.filter(|label| oldest.ignores(label)).collect()
}

pub(super) fn ignored(facts: &Facts) -> Option<Finding> {
    (!facts.ignored_labels.is_empty()).then(|| Finding {
        cause: causes::LABEL_IGNORED,
        severity: ERROR,
        summary: "A node of an older release can ignore labels of the subscription or its topic.".into(),
        evidence: vec![format!("These labels need a later release on every node: {}.", facts.ignored_labels.join(", "))],
    })
}

pub(super) fn misspelled(facts: &Facts) -> Option<Finding> {
    let warnings = misspelled_labels::warnings(Holder::Subscription, facts.subscription.labels.keys());
    (!warnings.is_empty()).then(|| Finding {
        cause: causes::LABEL_MISSPELLED,
        severity: WARNING,
        summary: "A label of the subscription seems to be misspelled or misplaced.".into(),
        evidence: warnings.iter().map(|warning| format!("On this subscription, {warning}")).collect(),
    })
}
