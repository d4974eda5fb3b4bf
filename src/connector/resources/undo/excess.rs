//! Limits the number of records in a project, so that short-lived resources neither fill the broker nor push out a real accident.
//!
//! The largest backlogs stay. Some kinds of changes have a limit of their own: see [`Class`].

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
};

use super::{Action, Cleanup, RecordedChange};
use crate::connector::ConnectorError;

const MAX_PER_PROJECT: usize = 1000;

/// The changes of one class do not displace those of another.
#[derive(PartialEq, Eq, Hash)]
enum Class {
    /// The deletion of a topic whose subscriptions still exist.
    SurvivedTopic,
    /// The deletion of a subscription that went with its topic. Without it, the topic would return incomplete.
    Companion,
    /// The expiry of a subscription by its topic's labels, which must not displace an accident however large its backlog is.
    Leftover,
    Other,
}

impl Cleanup {
    /// One record that cannot be removed does not keep the others.
    pub(super) async fn remove_excess_changes(&self, mut changes: Vec<&RecordedChange>) -> Result<(), ConnectorError> {
        let mut counts = HashMap::<&str, usize>::new();
        for change in &changes {
            *counts.entry(change.project()).or_default() += 1;
        }
        changes.retain(|change| counts[change.project()] > MAX_PER_PROJECT);

        let mut subscribed = HashSet::new();
        if changes.iter().any(|change| is_kept_topic(change)) {
            subscribed.extend(self.resources.subscribed_topics(|_| true).await?.into_keys().map(|(_, incarnation)| incarnation));
        }

        let mut outcome = Ok(());
        for change in excess(changes, &subscribed) {
            match self.resources.remove_change(change).await {
                Ok(true) if !change.has_ended() => {
                    self.resources.record_loss(change, "its project has too many changes that can be undone")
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

    let companion_of =
        |change: &RecordedChange| topics.get(&change.snapshot.topic_incarnation).filter(|topic| change.went_with(topic));

    // A topic's deletion is worth as much as the backlogs that need the topic.
    changes.sort_by_cached_key(|change| {
        let largest = largest_of_topic[&change.snapshot.topic_incarnation];
        let backlog = if is_kept_topic(change) { largest } else { change.backlog.unwrap_or_default() };
        let accident = companion_of(change).map(|_| largest);
        Reverse((change.is_restoring(), change.is_pending(), backlog, accident, !change.has_ended(), change.at_ms))
    });

    let superseding = superseding_records(&changes);
    let mut counts = HashMap::<(&str, Class), usize>::new();
    changes.retain(|&change| {
        let class = match companion_of(change) {
            Some(_) => Class::Companion,
            None if is_kept_topic(change) && subscribed.contains(&change.resource_incarnation) => Class::SurvivedTopic,
            None if change.is_leftover() => Class::Leftover,
            None => Class::Other,
        };

        let count = counts.entry((change.project(), class)).or_default();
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
