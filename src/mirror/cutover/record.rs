//! The state of a cutover, stored at the destination so that any machine can resume or reverse it.
//!
//! The record is a subscription that receives no messages. Its labels hold the stage, and its push or export configuration is the
//! one being moved, which the destination thereby validates before the source stops pushing.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    mirror::side::{Side, field, sibling},
    model::migration::{HELPER_LABEL, digest},
    resources::import::EXPORTS,
};

const PURPOSE: &str = "cutover";
const TOPIC_ID: &str = "landline-cutover";
pub(super) const NO_MESSAGES: &str = "attributes:none AND NOT attributes:none";

/// Each stage is stored before it starts, and can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::mirror) enum Stage {
    /// Neither subscription has changed.
    Waiting,
    /// Push stops at the source, and the destination is emptied for the backlog.
    Preparing,
    /// The backlog up to the record's time is copied.
    Copying,
    /// The destination seeks to the record's time, if there is one, and takes over push.
    Switching,
    Done,
    /// The source seeks to the record's time, if there is one, and takes push back.
    Reversing,
}

#[derive(Clone)]
pub(in crate::mirror) struct Record {
    pub stage: Stage,
    pub time: Option<SystemTime>,
    /// The backlog is acknowledged at the source as it is copied.
    pub consumes: bool,
    pub push: Option<Value>,
    /// The destination pushes to another endpoint than the source.
    pub maps_endpoint: bool,
    pub export: Option<(&'static str, Value)>,
    /// The generation of the source's mirror subscription. If it has changed since, the mirror has a gap.
    pub generation: String,
    /// The source keeps the messages from before this time, but they were copied with the backlog.
    pub copied_until_ms: u64,
    /// The cutover was complete before, so the source may have purged messages that the destination holds.
    pub reopened: bool,
    /// The wait for the subscribers has left out scheduled messages. What is unacknowledged from up to this time is copied before the seek.
    pub scheduled_until: Option<SystemTime>,
}

/// A subscription's push configuration, if it is a push subscription.
pub(super) fn push_config(subscription: &Value) -> Option<Value> {
    subscription.get("pushConfig").filter(|config| !field(config, "pushEndpoint").is_empty()).cloned()
}

/// The field and value of a subscription's export configuration.
pub(super) fn export_config(subscription: &Value) -> Option<(&'static str, Value)> {
    EXPORTS.into_iter().find_map(|field| {
        let mut config = subscription[field].as_object()?.clone();
        config.remove("state");
        (!config.is_empty()).then(|| (field, config.into()))
    })
}

impl Record {
    /// The name of the record of a subscription at the destination.
    pub fn name(subscription: &str) -> String {
        sibling(subscription, "subscriptions", &format!("{TOPIC_ID}-{}", digest(subscription)))
    }

    /// The name of the topic that holds the record of a subscription.
    pub fn topic(subscription: &str) -> String {
        sibling(subscription, "topics", TOPIC_ID)
    }

    pub fn parse(stored: &Value) -> Result<Self, String> {
        let labels = &stored["labels"];
        let invalid = |label: &str| format!("the cutover record {} has an invalid {label} label", field(stored, "name"));
        let time = |label: &str| {
            let nanos = labels[label].as_str().map(str::parse::<u64>).transpose().map_err(|_| invalid(label));
            nanos.map(|nanos| nanos.map(|nanos| UNIX_EPOCH + Duration::from_nanos(nanos)))
        };
        Ok(Self {
            stage: Stage::deserialize(&labels["stage"]).map_err(|_| invalid("stage"))?,
            time: time("time")?,
            consumes: labels["consumes"] == "true",
            push: push_config(stored),
            maps_endpoint: labels["mapped"] == "true",
            export: export_config(stored),
            generation: field(labels, "generation").to_owned(),
            copied_until_ms: labels["copied"].as_str().map_or(Ok(0), str::parse).map_err(|_| invalid("copied"))?,
            reopened: labels["reopened"] == "true",
            scheduled_until: time("scheduled")?,
        })
    }

    fn labels(&self) -> Value {
        let mut labels = json!({
            HELPER_LABEL: PURPOSE, "stage": self.stage, "consumes": self.consumes.to_string(),
            "generation": self.generation, "copied": self.copied_until_ms.to_string(), "reopened": self.reopened.to_string(),
        });
        if self.maps_endpoint {
            labels["mapped"] = "true".into();
        }
        for (label, time) in [("time", self.time), ("scheduled", self.scheduled_until)] {
            if let Some(time) = time {
                labels[label] = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos().to_string().into();
            }
        }
        labels
    }

    pub async fn create(&self, side: &Side, subscription: &str) -> Result<(), String> {
        let topic = Self::topic(subscription);
        side.create(&topic, PURPOSE, json!({})).await?;
        let mut record = json!({
            "topic": topic, "filter": NO_MESSAGES, "expirationPolicy": {}, "labels": self.labels(), "pushConfig": self.push,
        });
        if let Some((field, config)) = &self.export {
            record[field] = config.clone();
        }
        side.replace(&Self::name(subscription), PURPOSE, record).await
    }

    pub async fn save(&self, side: &Side, subscription: &str) -> Result<(), String> {
        side.set_labels("subscription", &Self::name(subscription), self.labels()).await
    }
}
