//! The state of a cutover, stored at the destination so that any machine can resume or reverse it.
//!
//! The record is a subscription that receives no messages. Its labels hold the stage, and its push or export configuration is the
//! one being moved, which the destination thereby validates before the source stops delivering.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::{
    delivery::Delivery,
    stage::{Handover, Stage},
    unknown_fields::UnknownFields,
};
use crate::{
    api::proto::pubsub::Subscription,
    model::{migration::digest, resource::Labels},
    tools::mirror::{
        error::{Error, Result},
        resource::{NEVER_EXPIRES, Purpose, label, sibling},
        side::Side,
    },
};

const TOPIC_ID: &str = "landline-cutover";
/// A filter that no message matches.
pub(super) const NO_MESSAGES: &str = "attributes:none AND NOT attributes:none";

#[derive(Debug, Clone, PartialEq)]
pub(in crate::tools::mirror) struct Record {
    pub stage: Stage,
    /// The source's push or export configuration.
    pub delivery: Option<Delivery>,
    /// The destination pushes to another endpoint than the source.
    pub maps_endpoint: bool,
    /// The generation of the source's mirror subscription. If it has changed since, the mirror has a gap.
    pub generation: String,
    /// The source keeps the messages from before this time, but they were copied with the backlog.
    pub copied_until_ms: u64,
    /// The backlog is acknowledged at the source as it is copied.
    pub consumes: bool,
    /// The cutover was complete before, so the source may have purged messages that the destination holds.
    pub reopened: bool,
}

impl Record {
    pub fn new(delivery: Option<Delivery>, generation: String) -> Self {
        Self {
            stage: Stage::Waiting,
            delivery,
            maps_endpoint: false,
            generation,
            copied_until_ms: 0,
            consumes: false,
            reopened: false,
        }
    }

    /// The name of the record of a subscription at the destination.
    pub fn name(subscription: &str) -> String {
        sibling(subscription, "subscriptions", &format!("{TOPIC_ID}-{}", digest(subscription)))
    }

    /// The name of the topic that holds the record of a subscription.
    pub fn topic(subscription: &str) -> String {
        sibling(subscription, "topics", TOPIC_ID)
    }

    pub fn exports(&self) -> bool {
        self.delivery.as_ref().is_some_and(Delivery::is_export)
    }

    pub fn parse(stored: &Subscription) -> Result<Self> {
        let labels = &stored.labels;
        let invalid = |label| Error::InvalidRecord { record: stored.name.clone(), label };
        let is_set = |key| label(labels, key) == Some("true");

        let mut delivery = Delivery::of(stored);
        if let Some(delivery) = &mut delivery {
            delivery.unknown_fields = UnknownFields::from_labels(labels).ok_or_else(|| invalid("unknown"))?;
        }

        Ok(Self {
            stage: parse_stage(labels).map_err(invalid)?,
            delivery,
            maps_endpoint: is_set("mapped"),
            generation: label(labels, "generation").unwrap_or_default().to_owned(),
            copied_until_ms: parse_number(labels, "copied").map_err(invalid)?.unwrap_or(0),
            consumes: is_set("consumes"),
            reopened: is_set("reopened"),
        })
    }

    fn labels(&self) -> Labels {
        let mut labels = Purpose::Cutover.labels();
        labels.extend(stage_labels(self.stage));
        labels.insert("generation".to_owned(), self.generation.clone());
        labels.insert("copied".to_owned(), self.copied_until_ms.to_string());
        labels.insert("consumes".to_owned(), self.consumes.to_string());
        labels.insert("reopened".to_owned(), self.reopened.to_string());

        if self.maps_endpoint {
            labels.insert("mapped".to_owned(), "true".to_owned());
        }
        if let Some(delivery) = &self.delivery {
            labels.extend(delivery.unknown_fields.to_labels());
        }
        labels
    }

    pub async fn create(&self, side: &Side, subscription: &str) -> Result<()> {
        let topic = Self::topic(subscription);
        side.create_topic(Purpose::Cutover, &topic).await?;

        let mut record = Subscription {
            name: Self::name(subscription),
            topic,
            filter: NO_MESSAGES.to_owned(),
            expiration_policy: NEVER_EXPIRES,
            labels: self.labels(),
            ..Subscription::default()
        };
        if let Some(delivery) = &self.delivery {
            delivery.set_known_fields(&mut record);
        }
        side.replace_subscription(Purpose::Cutover, record).await
    }

    pub async fn save(&self, side: &Side, subscription: &str) -> Result<()> {
        side.set_subscription_labels(&Self::name(subscription), self.labels()).await
    }
}

fn stage_labels(stage: Stage) -> Labels {
    let (name, time) = match stage {
        Stage::Waiting => ("waiting", None),
        Stage::Preparing => ("preparing", None),
        Stage::Copying { until } => ("copying", Some(until)),
        Stage::Switching(handover) => ("switching", handover.seek_time()),
        Stage::Done => ("done", None),
        Stage::Reversing(handover) => ("reversing", handover.seek_time()),
    };
    let nanos = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos().to_string();

    let mut labels = Labels::from([("stage".to_owned(), name.to_owned())]);
    if let Some(time) = time {
        labels.insert("time".to_owned(), nanos(time));
    }
    if let Stage::Switching(Handover::CopyScheduled { until, .. }) | Stage::Reversing(Handover::CopyScheduled { until, .. }) =
        stage
    {
        labels.insert("scheduled".to_owned(), nanos(until));
    }
    labels
}

/// The error is the key of the invalid label.
fn parse_stage(labels: &Labels) -> Result<Stage, &'static str> {
    let time = parse_time(labels, "time")?;
    let handover = match (time, parse_time(labels, "scheduled")?) {
        (None, _) => Handover::KeepBacklog,
        (Some(time), None) => Handover::Seek(time),
        (Some(seek_to), Some(until)) => Handover::CopyScheduled { until, seek_to },
    };

    match label(labels, "stage") {
        Some("waiting") => Ok(Stage::Waiting),
        Some("preparing") => Ok(Stage::Preparing),
        Some("copying") => Ok(Stage::Copying { until: time.ok_or("time")? }),
        Some("switching") => Ok(Stage::Switching(handover)),
        Some("done") => Ok(Stage::Done),
        Some("reversing") => Ok(Stage::Reversing(handover)),
        _ => Err("stage"),
    }
}

fn parse_time(labels: &Labels, key: &'static str) -> Result<Option<SystemTime>, &'static str> {
    Ok(parse_number(labels, key)?.map(|nanos| UNIX_EPOCH + Duration::from_nanos(nanos)))
}

fn parse_number(labels: &Labels, key: &'static str) -> Result<Option<u64>, &'static str> {
    label(labels, key).map(str::parse).transpose().map_err(|_| key)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(text: &str) -> Labels {
        let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap());
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    fn parse(text: &str) -> Result<Record> {
        Record::parse(&Subscription { name: "r".into(), labels: labels(text), ..Subscription::default() })
    }

    fn at(nanos: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_nanos(nanos)
    }

    #[test]
    fn every_stage_keeps_the_labels_of_earlier_releases() {
        let facts = "landline-migration=cutover generation=ab copied=9 consumes=true reopened=false mapped=true";
        for (text, stage) in [
            ("stage=waiting", Stage::Waiting),
            ("stage=preparing", Stage::Preparing),
            ("stage=copying time=5", Stage::Copying { until: at(5) }),
            ("stage=switching", Stage::Switching(Handover::KeepBacklog)),
            ("stage=switching time=5", Stage::Switching(Handover::Seek(at(5)))),
            ("stage=switching time=5 scheduled=7", Stage::Switching(Handover::CopyScheduled { until: at(7), seek_to: at(5) })),
            ("stage=done", Stage::Done),
            ("stage=reversing", Stage::Reversing(Handover::KeepBacklog)),
            ("stage=reversing time=5", Stage::Reversing(Handover::Seek(at(5)))),
            ("stage=reversing time=5 scheduled=7", Stage::Reversing(Handover::CopyScheduled { until: at(7), seek_to: at(5) })),
        ] {
            let text = format!("{facts} {text}");
            let record =
                Record { stage, maps_endpoint: true, copied_until_ms: 9, consumes: true, ..Record::new(None, "ab".into()) };

            assert_eq!(parse(&text).unwrap(), record);
            assert_eq!(record.labels(), labels(&text));
        }
    }

    #[test]
    fn a_cancelled_copy_of_scheduled_messages_is_not_resumed() {
        assert_eq!(parse("stage=reversing scheduled=7").unwrap().stage, Stage::Reversing(Handover::KeepBacklog));
    }

    #[test]
    fn an_invalid_label_is_named() {
        for (text, key) in [("", "stage"), ("stage=later", "stage"), ("stage=copying", "time"), ("stage=done copied=x", "copied")]
        {
            assert_eq!(parse(text).unwrap_err().to_string(), format!("the cutover record r has an invalid {key} label"));
        }
    }
}
