//! The metrics that are served, with Google's names, kinds, units and resource types.

use std::time::Duration;

use tonic::{Code, Status};

use super::{
    filter::{Fields, METRIC_LABELS, METRIC_TYPE, PROJECT, RESOURCE_TYPE},
    not_served,
};
use crate::{
    api::{
        convert::DELETED_TOPIC,
        proto::google_api::{
            LabelDescriptor, MetricDescriptor,
            metric_descriptor::{MetricDescriptorMetadata, MetricKind, ValueType},
        },
        status::with_details,
    },
    connector::{
        monitor::minutes::{CURRENT_MS, MINUTE_MS, Quantity, Source},
        observer::traffic::Flow,
    },
    model::{access::Permission, text::clipped},
};

/// Every type of a Pub/Sub metric begins with this.
pub const SERVICE: &str = "pubsub.googleapis.com";
pub const REGION: &str = "metric.labels.region";
pub const DELIVERY_TYPE: &str = "metric.labels.delivery_type";
pub const DELIVERY_TYPES: [&str; 4] = ["pull", "push", "bigquery", "cloud_storage"];
const TOPIC_OF_SUBSCRIPTION: &str = "metadata.system_labels.topic_id";

/// A query for a minute that is overdue by `CURRENT_MS` fails instead of omitting it. The rest allows for the collector's clock.
const INGEST_DELAY: Duration = Duration::from_millis(2 * CURRENT_MS);

const BY_REGION: &[(&str, &str)] = &[(REGION, "global")];
/// Failures are not counted.
const RESPONSE_CODE: (&str, &str) = ("metric.labels.response_code", "success");
const RESPONSE_CLASS: (&str, &str) = ("metric.labels.response_class", "success");

#[derive(PartialEq)]
pub struct ResourceType {
    name: &'static str,
    /// The field that identifies a series of a metric in a project.
    pub id_field: &'static str,
    pub collection: &'static str,
    pub get: Permission,
    pub list: Permission,
}

impl ResourceType {
    pub const TOPIC: Self = Self {
        name: "pubsub_topic",
        id_field: "resource.labels.topic_id",
        collection: "topics",
        get: Permission::TopicsGet,
        list: Permission::TopicsList,
    };
    const SUBSCRIPTION: Self = Self {
        name: "pubsub_subscription",
        id_field: "resource.labels.subscription_id",
        collection: "subscriptions",
        get: Permission::SubscriptionsGet,
        list: Permission::SubscriptionsList,
    };
}

/// A field whose value depends on the resource, and how to read it.
pub type OwnField = (&'static str, fn(&Source) -> &str);

pub struct Metric {
    pub name: &'static str,
    pub quantity: Quantity,
    /// Each label has one value.
    labels: &'static [(&'static str, &'static str)],
}

const fn metric(name: &'static str, quantity: Quantity, labels: &'static [(&'static str, &'static str)]) -> Metric {
    Metric { name, quantity, labels }
}

pub static METRICS: [Metric; 11] = [
    metric("pubsub.googleapis.com/subscription/ack_message_count", Quantity::Count(Flow::Acknowledged), &[]),
    metric("pubsub.googleapis.com/subscription/backlog_bytes", Quantity::BacklogBytes, &[]),
    metric("pubsub.googleapis.com/subscription/dead_letter_message_count", Quantity::Count(Flow::DeadLettered), &[RESPONSE_CODE]),
    metric("pubsub.googleapis.com/subscription/num_outstanding_messages", Quantity::OutstandingMessages, &[]),
    metric("pubsub.googleapis.com/subscription/num_unacked_messages_by_region", Quantity::BacklogMessages, BY_REGION),
    metric("pubsub.googleapis.com/subscription/num_undelivered_messages", Quantity::BacklogMessages, &[]),
    metric("pubsub.googleapis.com/subscription/oldest_unacked_message_age", Quantity::OldestAgeSeconds, &[]),
    metric("pubsub.googleapis.com/subscription/oldest_unacked_message_age_by_region", Quantity::OldestAgeSeconds, BY_REGION),
    metric("pubsub.googleapis.com/subscription/sent_message_count", Quantity::Count(Flow::Delivered), &[]),
    metric("pubsub.googleapis.com/subscription/unacked_bytes_by_region", Quantity::BacklogBytes, BY_REGION),
    metric(
        "pubsub.googleapis.com/topic/send_message_operation_count",
        Quantity::Count(Flow::Published),
        &[RESPONSE_CLASS, RESPONSE_CODE],
    ),
];

/// The error for a metric type, or a filter, that selects none of the metrics.
pub fn unknown(selector: &str) -> Status {
    if !selector.contains(SERVICE) {
        return not_served();
    }

    let served: Vec<_> = METRICS.iter().map(|metric| &metric.name[SERVICE.len() + 1..]).collect();
    with_details(Code::NotFound, format!("No metric matches {}. Landline serves {}.", clipped(selector), served.join(", ")))
}

impl Metric {
    pub fn find(name: &str) -> Result<&'static Self, Status> {
        METRICS.iter().find(|metric| metric.name == name).ok_or_else(|| unknown(name))
    }

    pub fn resource(&self) -> &'static ResourceType {
        if matches!(self.quantity, Quantity::Count(Flow::Published)) { &ResourceType::TOPIC } else { &ResourceType::SUBSCRIPTION }
    }

    pub fn kind(&self) -> MetricKind {
        if matches!(self.quantity, Quantity::Count(_)) { MetricKind::Delta } else { MetricKind::Gauge }
    }

    pub fn unit(&self) -> &'static str {
        match self.quantity {
            Quantity::BacklogBytes => "By",
            Quantity::OldestAgeSeconds => "s",
            _ => "1",
        }
    }

    fn description(&self) -> &'static str {
        match self.quantity {
            Quantity::BacklogMessages => "Messages that the subscription has not acknowledged.",
            Quantity::BacklogBytes => "Size of the messages that the subscription has not acknowledged.",
            Quantity::OutstandingMessages => "Messages that have been delivered and are neither acknowledged nor expired.",
            Quantity::OldestAgeSeconds => "Age of the oldest message that the subscription has not acknowledged.",
            Quantity::Count(Flow::Published) => "Messages published to the topic.",
            Quantity::Count(Flow::Delivered) => "Messages sent to subscribers, including redeliveries.",
            Quantity::Count(Flow::Acknowledged) => "Messages acknowledged.",
            Quantity::Count(Flow::DeadLettered) => "Messages forwarded to the dead-letter topic.",
        }
    }

    /// The fields that all of its series in a project share.
    pub fn fields<'a>(&self, project: &'a str) -> Fields<'a> {
        let mut fields = vec![(METRIC_TYPE, self.name), (RESOURCE_TYPE, self.resource().name), (PROJECT, project)];
        fields.extend(self.labels);
        fields
    }

    /// The fields that differ between its series, beginning with the ID. They show nothing that a get of the resource does not.
    pub fn own_fields(&self) -> Vec<OwnField> {
        let mut fields: Vec<OwnField> = vec![(self.resource().id_field, Source::id)];

        if matches!(self.quantity, Quantity::Count(Flow::Acknowledged | Flow::Delivered)) {
            fields.push((DELIVERY_TYPE, |source| source.delivery));
        }
        if *self.resource() == ResourceType::SUBSCRIPTION {
            fields.push((TOPIC_OF_SUBSCRIPTION, |source| source.topic.as_ref().map_or(DELETED_TOPIC, |topic| topic.id())));
        }
        fields
    }

    pub fn descriptor(&self, project: &str) -> MetricDescriptor {
        let fields = self.labels.iter().map(|(field, _)| *field).chain(self.own_fields().into_iter().map(|(field, _)| field));
        let labels = fields.filter_map(|field| Some(LabelDescriptor { key: field.strip_prefix(METRIC_LABELS)?.into() }));

        MetricDescriptor {
            name: format!("projects/{project}/metricDescriptors/{}", self.name),
            r#type: self.name.into(),
            labels: labels.collect(),
            metric_kind: self.kind().into(),
            value_type: ValueType::Int64.into(),
            unit: self.unit().into(),
            description: self.description().into(),
            metadata: Some(MetricDescriptorMetadata {
                sample_period: Duration::from_millis(MINUTE_MS).try_into().ok(),
                ingest_delay: INGEST_DELAY.try_into().ok(),
            }),
            monitored_resource_types: vec![self.resource().name.into()],
        }
    }
}
