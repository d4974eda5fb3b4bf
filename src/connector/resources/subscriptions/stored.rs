//! A subscription's record.

use serde::{Deserialize, Serialize};

use crate::{
    connector::resources::{delay::retention_guard::RetentionGuard, exact_durations::ExactDurations, redis_stream},
    model::{Subscription, export::Export, recipients::Sources},
    rules::{
        controls::Controls,
        delay::{DelayHistory, ReplayHistory, Timetable},
    },
};

/// The public [`Subscription`], and beside its fields what only the server reads. An earlier release preserves the fields that it
/// does not know.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(crate) struct Stored {
    #[serde(flatten)]
    pub subscription: Subscription,
    #[serde(default, skip_serializing_if = "Export::is_none")]
    pub export: Export,
    #[serde(default, skip_serializing_if = "ExactDurations::is_empty")]
    pub exact_durations: ExactDurations,
    /// The filter as its creator wrote it, if that differs from the stored form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_filter: Option<String>,
    #[serde(default, skip_serializing_if = "DelayHistory::is_empty")]
    pub delay_history: DelayHistory,
    #[serde(default, skip_serializing_if = "ReplayHistory::is_empty")]
    pub replay_history: ReplayHistory,
    /// Those of the snapshot that it last sought to.
    #[serde(default, skip_serializing_if = "Sources::is_empty")]
    pub sources: Sources,
    /// A copy of the topic's retention period if that is longer than the subscription's, or 0. It outlasts the topic.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub extended_retention_ms: u64,
    /// Decoding applies and removes it.
    #[serde(default, skip_serializing)]
    pub retention_guard: Option<RetentionGuard>,
}

fn is_zero(ms: &u64) -> bool {
    *ms == 0
}

impl Stored {
    pub fn new(subscription: Subscription, export: Export) -> Self {
        Self {
            subscription,
            export,
            exact_durations: ExactDurations::default(),
            written_filter: None,
            delay_history: DelayHistory::default(),
            replay_history: ReplayHistory::default(),
            sources: Sources::default(),
            extended_retention_ms: 0,
            retention_guard: None,
        }
    }

    pub fn timetable(&self) -> Option<Timetable> {
        let mut timetable = Timetable::of(&self.subscription, &self.delay_history)?;
        timetable.retention_ms = self.retention_ms();
        Some(timetable)
    }

    /// Whether nodes push or export its messages or copy them to a Redis stream, which needs no consumer.
    pub fn is_sending(&self) -> bool {
        let is_bridged = redis_stream::is_labelled(&self.subscription.labels);
        let is_pulled = self.subscription.push_config.endpoint.is_empty() && self.export.is_none() && !is_bridged;
        !is_pulled && !Controls::of(&self.subscription.labels).is_paused
    }

    /// An older node can add a push endpoint without removing the export. It then pushes, so push takes precedence.
    pub fn effective(mut self) -> Self {
        if !self.subscription.push_config.endpoint.is_empty() {
            self.export = Export::default();
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        broker::{Change, Effect, Engine, Expect, Kind, embedded::Embedded},
        connector::record,
        model::{SubscriptionName, TopicName, export::BigQuery},
    };

    #[test]
    fn revision_2_of_the_record_can_be_read_with_or_without_its_new_field() {
        let fixture = std::fs::read_to_string("tests/formats/subscription-revision-2.json").unwrap();
        let stored: Stored = serde_json::from_str(&fixture).unwrap();

        assert_eq!(serde_json::to_value(&stored).unwrap()["written_filter"], "attributes:clé");
        assert_eq!(serde_json::from_str::<Subscription>(&fixture).unwrap().filter, r#"attributes:"clé""#);
    }

    /// These calls update a record while knowing only [`Subscription`].
    #[tokio::test]
    async fn an_older_release_reads_the_record_and_keeps_the_export() {
        let name = SubscriptionName::new("p1", "s11").unwrap();
        let subscription = Subscription::plain(name.clone(), u64::MAX, TopicName::new("p1", "t11").unwrap(), 8);
        let plain = Stored::new(subscription.clone(), Export::default());
        assert_eq!(record::encode(&plain).unwrap(), record::encode(&subscription).unwrap());

        let bigquery_config = Some(BigQuery { table: "p.d.t".into(), ..BigQuery::default() });
        let stored = Stored::new(subscription, Export { bigquery_config, ..Export::default() });
        let change = |expect, body| Change::new(Kind::System, name.to_string(), expect, Some(body), Effect::None);
        let broker = Embedded::memory();
        let version = broker.change(change(Expect::Absent, record::encode(&stored).unwrap())).await.unwrap();
        let read = async || broker.get(Kind::System, name.as_str()).await.unwrap().unwrap();
        let old = Subscription { ack_deadline_seconds: 77, ..record::decode(&read().await).unwrap() };
        let update = change(Expect::Version(version), record::encode(&old).unwrap());
        broker.change(record::preserve_unknown_fields::<Subscription>(broker.as_ref(), update).await.unwrap()).await.unwrap();
        let updated: Stored = record::decode(&read().await).unwrap();
        assert_eq!((updated.subscription, updated.export), (old, stored.export));
    }
}
