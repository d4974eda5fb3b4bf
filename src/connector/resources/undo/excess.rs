//! Limits the number of undo records in a project.
//!
//! Tests and other programs create and delete many short-lived resources. Their records must neither fill the broker nor displace
//! the record of a deletion by mistake. So the records with the largest backlogs stay, and each [`Class`] has its own limit.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
};

use super::{Action, Cleanup, RecordedChange};
use crate::connector::ConnectorError;

const MAX_PER_PROJECT: usize = 1000;

/// Each class may have [`MAX_PER_PROJECT`] records, so the records of one class do not displace those of another.
#[derive(PartialEq, Eq, Hash)]
enum Class {
    /// The deletion of a topic whose subscriptions still exist.
    TopicWithSubscriptions,
    /// The deletion of a subscription together with its topic. Without this record, an undo would restore the topic without the
    /// subscription.
    DeletedWithTopic,
    /// The expiry of a subscription by its topic's labels. That is routine, so even a large backlog must not displace other
    /// records.
    Leftover,
    Other,
}

impl Cleanup {
    /// Removes the records beyond the limits. After a failure, it continues with the other records and then returns the error.
    pub(super) async fn remove_excess_changes(&self, mut changes: Vec<&RecordedChange>) -> Result<(), ConnectorError> {
        let mut counts = HashMap::<&str, usize>::new();
        for change in &changes {
            *counts.entry(change.project()).or_default() += 1;
        }
        changes.retain(|change| counts[change.project()] > MAX_PER_PROJECT);

        let mut subscribed = HashSet::new();
        if changes.iter().any(|change| is_undoable_topic_deletion(change)) {
            subscribed.extend(self.records.subscribed_topics(|_| true).await?.into_keys().map(|(_, incarnation)| incarnation));
        }

        let mut outcome = Ok(());
        for change in excess(changes, &subscribed) {
            match self.undo.remove_change(change).await {
                Ok(true) if !change.has_ended() => {
                    self.undo.record_loss(change, "its project has too many changes that can be undone")
                }
                Ok(_) => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }
}

fn is_undoable_topic_deletion(change: &RecordedChange) -> bool {
    change.action == Action::DeleteTopic && !change.has_ended()
}

/// Returns the records to remove. `subscribed` has the incarnations of the topics that have subscriptions.
fn excess<'a>(mut changes: Vec<&'a RecordedChange>, subscribed: &HashSet<u64>) -> Vec<&'a RecordedChange> {
    let mut topics = HashMap::new();
    let mut largest_of_topic = HashMap::<u64, (u64, u64)>::new();
    for &change in &changes {
        let incarnation = change.snapshot.topic_incarnation;
        if is_undoable_topic_deletion(change) {
            topics.insert(incarnation, change);
        }

        let largest = largest_of_topic.entry(incarnation).or_default();
        *largest = change.backlog.unwrap_or_default().max(*largest);
    }

    let topic_deleted_with =
        |change: &RecordedChange| topics.get(&change.snapshot.topic_incarnation).filter(|topic| change.went_with(topic));

    // The records to keep come first. A backlog cannot be restored without its topic, so a topic's deletion ranks with the
    // largest backlog of that topic. Among equal backlogs, so does a subscription that was deleted with the topic.
    changes.sort_by_cached_key(|change| {
        let largest = largest_of_topic[&change.snapshot.topic_incarnation];
        let backlog = if is_undoable_topic_deletion(change) { largest } else { change.backlog.unwrap_or_default() };
        let topic_backlog = topic_deleted_with(change).map(|_| largest);
        Reverse((change.is_restoring(), change.is_pending(), backlog, topic_backlog, !change.has_ended(), change.at_ms))
    });

    let newest = newest_of_repeated_names(&changes);
    let mut counts = HashMap::<(&str, Class), usize>::new();
    changes.retain(|&change| {
        let class = match topic_deleted_with(change) {
            Some(_) => Class::DeletedWithTopic,
            None if is_undoable_topic_deletion(change) && subscribed.contains(&change.resource_incarnation) => {
                Class::TopicWithSubscriptions
            }
            None if change.is_leftover() => Class::Leftover,
            None => Class::Other,
        };

        let count = counts.entry((change.project(), class)).or_default();
        *count += 1;
        *count > MAX_PER_PROJECT && !newest.contains(&change.id())
    });
    changes
}

/// For each resource name with several records, the ID of the newest. It must stay, or an undo would select an earlier change.
fn newest_of_repeated_names(changes: &[&RecordedChange]) -> HashSet<u64> {
    let mut by_name = HashMap::<&str, Vec<&RecordedChange>>::new();
    for change in changes {
        by_name.entry(&change.resource_name).or_default().push(change);
    }

    let repeated = by_name.into_values().filter(|records| records.len() > 1);
    let newest = repeated.filter_map(|records| records.into_iter().max_by_key(|found| (found.at_ms, found.version)));
    newest.map(RecordedChange::id).collect()
}
