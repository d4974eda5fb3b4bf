//! Labels that some nodes do not act on.

use super::{ERROR, Facts, Finding};
use crate::{
    connector::{Error, operations::Operations, resources::deduplication::Deduplication},
    model::{Topic, migration::DEDUPLICATE_LABEL},
};

impl Operations {
    /// Whether the topic asks for duplicate detection while a node without it is running.
    pub(super) async fn is_deduplication_ignored(&self, topic: Option<&Topic>) -> Result<bool, Error> {
        Ok(topic.and_then(Deduplication::of).is_some() && self.peers.is_older_node_running().await?)
    }
}

pub(super) fn ignored(facts: &Facts) -> Option<Finding> {
    facts.is_deduplication_ignored.then(|| Finding {
        cause: "label_ignored",
        severity: ERROR,
        summary: "A node of an older release ignores the topic's duplicate detection, so it stores duplicates.".into(),
        evidence: vec![format!(
            "{} has the label {DEDUPLICATE_LABEL}, and a node of release 0.2.0 or older is running.",
            facts.subscription.topic
        )],
        remedy: "Upgrade or stop the older nodes.",
    })
}
