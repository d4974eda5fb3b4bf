//! Limits the number of records in a project, so that short-lived resources neither fill the broker nor push out a real accident.
//!
//! An *accident* is a topic's deletion with the subscriptions that went with it, or any other change by itself. Accidents with
//! larger backlogs stay. A topic whose subscriptions survive has no backlog of its own to show its value, so those topics have a
//! separate limit.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
};

use super::{Action, RecordedChange};
use crate::connector::{ConnectorError, resources::Resources};

const MAX_PER_PROJECT: usize = 1000;

impl Resources {
    /// One record that cannot be removed does not keep the others.
    pub(super) async fn remove_excess_changes(&self, mut changes: Vec<&RecordedChange>) -> Result<(), ConnectorError> {
        let mut counts = HashMap::<&str, usize>::new();
        for change in &changes {
            *counts.entry(change.project()).or_default() += 1;
        }
        changes.retain(|change| counts[change.project()] > MAX_PER_PROJECT);

        let mut subscribed = HashSet::new();
        if changes.iter().any(|change| is_kept_topic(change)) {
            subscribed.extend(self.subscribed_topics(|_| true).await?.into_iter().map(|(_, incarnation)| incarnation));
        }

        let mut outcome = Ok(());
        for change in excess(changes, &subscribed) {
            match self.remove_change(change).await {
                Ok(true) if !change.has_ended() => {
                    self.record_loss(change, "its project has too many changes that can be undone")
                }
                Ok(_) => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }
}

fn is_kept_topic(change: &RecordedChange) -> bool {
    change.action == Action::DeleteTopic && !change.has_ended()
}

/// `subscribed` has the incarnations of the topics that have subscriptions.
fn excess<'a>(mut changes: Vec<&'a RecordedChange>, subscribed: &HashSet<u64>) -> Vec<&'a RecordedChange> {
    let mut topics = HashMap::new();
    let mut largest_of_topic = HashMap::<u64, (u64, u64)>::new();
    for &change in &changes {
        let incarnation = change.snapshot.topic_incarnation;
        if is_kept_topic(change) {
            topics.insert(incarnation, change);
        }

        let largest = largest_of_topic.entry(incarnation).or_default();
        *largest = change.backlog.unwrap_or_default().max(*largest);
    }

    // The topic's deletion, if the change is part of that accident.
    let topic_of = |change: &RecordedChange| {
        let topic = topics.get(&change.snapshot.topic_incarnation).copied()?;
        (topic.id() == change.id() || change.went_with(topic)).then_some(topic)
    };

    changes.sort_by_cached_key(|change| {
        let backlog = change.backlog.unwrap_or_default();
        let accident = match topic_of(change) {
            Some(topic) => (largest_of_topic[&topic.resource_incarnation], true, topic.at_ms),
            None => (backlog, !change.has_ended(), change.at_ms),
        };
        Reverse((change.is_restoring(), change.is_pending(), accident, is_kept_topic(change), backlog, change.at_ms))
    });

    let superseding = superseding_records(&changes);
    let mut counts = HashMap::<(&str, bool), usize>::new();
    changes.retain(|&change| {
        let has_survivors = topic_of(change).is_some_and(|topic| subscribed.contains(&topic.resource_incarnation));
        let count = counts.entry((change.project(), has_survivors)).or_default();
        *count += 1;
        *count > MAX_PER_PROJECT && !superseding.contains(&change.id())
    });
    changes
}

/// The ID of the newest record of each name that has several. Without it, an undo would select an earlier change.
fn superseding_records(changes: &[&RecordedChange]) -> HashSet<u64> {
    let mut by_name = HashMap::<&str, Vec<&RecordedChange>>::new();
    for change in changes {
        by_name.entry(&change.resource_name).or_default().push(change);
    }

    let repeated = by_name.into_values().filter(|records| records.len() > 1);
    let newest = repeated.filter_map(|records| records.into_iter().max_by_key(|found| (found.at_ms, found.version)));
    newest.map(RecordedChange::id).collect()
}
