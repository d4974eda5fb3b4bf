//! Labels that some nodes do not act on.

use super::{ERROR, Facts, Finding};
use crate::{
    connector::{Error, cluster::older::Feature, operations::Operations},
    model::{Subscription, migration::DEDUPLICATE_LABEL},
    rules::controls,
};

/// The labels of a subscription that turn a delay, a pause or a limit on.
fn controls_in_use(subscription: &Subscription) -> Vec<&'static str> {
    let is_on = |label: &&str| subscription.labels.get(*label).is_some_and(|value| controls::check(label, value) == Ok(true));
    controls::LABELS.into_iter().filter(is_on).collect()
}

/// What the labels of a subscription and its topic ask of every node.
pub(super) fn features(subscription: &Subscription, topic_deduplicates: bool) -> Vec<Feature> {
    let is_used = |feature: &Feature| match feature {
        Feature::Deduplication => topic_deduplicates,
        Feature::Controls => !controls_in_use(subscription).is_empty(),
        Feature::RateUnits => controls::Controls::of(&subscription.labels).has_rate_unit(),
    };
    Feature::ALL.into_iter().filter(is_used).collect()
}

impl Operations {
    /// Those of the features that a running node lacks.
    pub(super) async fn ignored_features(&self, features: Vec<Feature>) -> Result<Vec<Feature>, Error> {
        let mut ignored = Vec::new();
        for feature in features {
            if self.peers.is_any_node_without(feature).await? {
                ignored.push(feature);
            }
        }
        Ok(ignored)
    }
}

pub(super) fn ignored(facts: &Facts) -> impl Iterator<Item = Finding> {
    facts.ignored_features.iter().map(|feature| {
        let subscription = &facts.subscription;
        let (summary, evidence) = match feature {
            Feature::Deduplication => (
                "A node of an older release ignores the topic's duplicate detection, so it stores duplicates.",
                format!(
                    "{} has the label {DEDUPLICATE_LABEL}, and a node of release 0.2.0 or older is running.",
                    subscription.topic
                ),
            ),
            Feature::Controls => (
                "A node of an older release ignores the subscription's delay, pause and limits.",
                format!("A node of release 0.3.0 or older is running, and ignores {}.", controls_in_use(subscription).join(", ")),
            ),
            Feature::RateUnits => (
                "A node of an older release ignores the subscription's push rate.",
                format!(
                    "A node of release 0.4.0 or older is running, and accepts only a number in {}.",
                    controls::PUSH_RATE_LABEL
                ),
            ),
        };
        Finding {
            cause: "label_ignored",
            severity: ERROR,
            summary: summary.into(),
            evidence: vec![evidence],
            remedy: "Upgrade or stop the older nodes.",
        }
    })
}
