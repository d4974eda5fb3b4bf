//! Marks the topics whose logs may hold messages for only some subscriptions.
//!
//! A seek has to read the messages that it adds to a backlog to leave those out. Other topics are spared that cost. The marker is
//! an empty system record. It outlives its topic for as long as the topic's subscriptions or snapshots do.

use std::collections::HashMap;

use bytes::Bytes;
use serde::Deserialize;

use super::{
    ConnectorError,
    cluster::records::{self, ADDRESSED_TOPICS},
    record,
    retry_budget::unless_conflict,
};
use crate::{
    broker::{Engine, EngineError, Kind, engine::pages::Pages},
    model::TopicName,
};

/// The record of a subscription or a snapshot.
#[derive(Deserialize)]
struct OnTopic {
    topic: String,
}

fn name(topic: &TopicName) -> String {
    format!("{ADDRESSED_TOPICS}{topic}")
}

pub(crate) async fn is_marked(broker: &dyn Engine, topic: &TopicName) -> Result<bool, EngineError> {
    Ok(broker.get(Kind::System, &name(topic)).await?.is_some())
}

/// Call before such a message is stored.
pub(crate) async fn mark(broker: &dyn Engine, topic: &TopicName) -> Result<(), EngineError> {
    if is_marked(broker, topic).await? {
        return Ok(());
    }
    records::create_if_absent(broker, &name(topic), Bytes::from_static(b"{}")).await
}

/// Removes the markers of deleted topics that no resource refers to.
///
/// A topic that is created and marked meanwhile can lose its marker until its next such message. Delivery drops what a seek then
/// fails to leave out.
pub(super) async fn remove_unused(broker: &dyn Engine) -> Result<(), ConnectorError> {
    let mut unused = HashMap::new();
    let mut markers = Pages::new(broker, Kind::System, ADDRESSED_TOPICS);
    while let Some(marker) = markers.next_record().await? {
        let topic = &marker.name[ADDRESSED_TOPICS.len()..];
        if broker.get(Kind::Topic, topic).await?.is_none() {
            unused.insert(topic.to_owned(), marker);
        }
    }

    for kind in [Kind::Subscription, Kind::Snapshot] {
        let mut records = Pages::new(broker, kind, "projects/");
        while !unused.is_empty()
            && let Some(found) = records.next_record().await?
        {
            unused.remove(&record::decode::<OnTopic>(&found)?.topic);
        }
    }

    for marker in unused.into_values() {
        unless_conflict(broker.change(records::change(&marker.name, marker.version, None)).await)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connector::rig::Rig;

    #[tokio::test]
    async fn a_marker_stays_while_its_topic_or_a_subscription_of_it_does() {
        let rig = Rig::new().await;
        let broker = rig.connector.engine().as_ref();
        let topic = rig.topic("marked").await;
        mark(broker, &topic).await.unwrap();
        let is_kept = async || {
            remove_unused(broker).await.unwrap();
            is_marked(broker, &topic).await.unwrap()
        };
        assert!(is_kept().await);

        let subscription = rig.subscription_on("sub", "marked", |_| {}).await;
        rig.delete_topic(&topic).await;
        assert!(is_kept().await);

        rig.delete(&subscription).await;
        assert!(!is_kept().await);
    }
}
