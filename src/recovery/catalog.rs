//! The records of topics, subscriptions and snapshots, grouped by the topic whose messages they share.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use super::Error;
use crate::{
    broker::{Filter, Kind, QueueConfig, Record, engine::bulk::Scope},
    connector::{
        catalog::{compile_filter, topic_ref},
        queue_config, record,
    },
    model::{Snapshot, Subscription, Topic, TopicName},
};

/// Topics are listed last, so a topic that is missing was deleted and is not merely new.
pub(super) const KINDS: [Kind; 3] = [Kind::Subscription, Kind::Snapshot, Kind::Topic];

pub(super) struct Group {
    pub name: TopicName,
    pub scope: Scope,
    /// `None` if the topic was deleted.
    pub topic: Option<(Topic, Record)>,
    pub subscriptions: Vec<(Subscription, Record)>,
    pub snapshots: Vec<(Snapshot, Record)>,
}

/// By the topic's incarnation.
#[derive(Default)]
pub(super) struct Catalog(pub BTreeMap<u64, Group>);

impl Group {
    /// A subscription's record in an older archive can lack its topic's longer retention period.
    pub fn extend_retention(&self, config: QueueConfig) -> QueueConfig {
        let of_topic_ms = self.topic.as_ref().and_then(|(topic, _)| topic.message_retention_ms);
        QueueConfig { retention_ms: config.retention_ms.max(of_topic_ms.unwrap_or(0)), ..config }
    }
}

impl Catalog {
    fn group(&mut self, name: &TopicName, incarnation: u64) -> &mut Group {
        self.0.entry(incarnation).or_insert_with(|| Group {
            name: name.clone(),
            scope: Scope { topic: topic_ref(name, incarnation), queues: Vec::new(), snapshots: Vec::new(), includes_log: true },
            topic: None,
            subscriptions: Vec::new(),
            snapshots: Vec::new(),
        })
    }

    /// Ignores a record that is not of one of the [`KINDS`].
    pub fn add(&mut self, kind: Kind, stored: Record) -> Result<(), Error> {
        match kind {
            Kind::Topic => {
                let topic: Topic = record::decode(&stored)?;
                let group = self.group(&topic.name, topic.incarnation);
                group.topic = Some((topic, stored));
            }
            Kind::Subscription => {
                let subscription: Subscription = record::decode(&stored)?;
                let config = queue_config(&record::decode(&stored)?);
                let group = self.group(&subscription.topic, subscription.topic_incarnation);
                let filter =
                    compile_filter(&subscription)?.map(|filter| -> Filter { Arc::new(move |message| filter.matches(message)) });
                group.scope.queues.extend((!subscription.detached).then_some((config, filter)));
                group.subscriptions.push((subscription, stored));
            }
            Kind::Snapshot => {
                let snapshot: Snapshot = record::decode(&stored)?;
                let group = self.group(&snapshot.topic, snapshot.topic_incarnation);
                group.scope.snapshots.push(snapshot.incarnation);
                group.snapshots.push((snapshot, stored));
            }
            Kind::Schema | Kind::Policy | Kind::System => {}
        }
        Ok(())
    }

    /// Deleted topics come first, because a restore needs their names for a moment. A dead-letter topic follows its sources, so a
    /// message that is forwarded during a backup is found in at least one of the two.
    pub fn in_export_order(&self) -> Vec<&Group> {
        let (live, mut order): (Vec<&Group>, Vec<&Group>) = self.0.values().partition(|group| group.topic.is_some());
        let mut sources: HashMap<&str, Vec<&Group>> = HashMap::new();
        for &group in &live {
            let policies = group.subscriptions.iter().filter_map(|(subscription, _)| subscription.dead_letter_policy.as_ref());
            for topic in policies.filter_map(|policy| policy.dead_letter_topic.as_ref()) {
                sources.entry(topic.as_str()).or_default().push(group);
            }
        }
        let (mut stack, mut visited): (Vec<_>, _) = (live.into_iter().map(|group| (group, false)).collect(), HashSet::new());
        while let Some((group, sources_done)) = stack.pop() {
            if sources_done {
                order.push(group);
            } else if visited.insert(group.name.as_str()) {
                stack.push((group, true));
                stack.extend(sources.remove(group.name.as_str()).into_iter().flatten().map(|source| (source, false)));
            }
        }
        order
    }
}
