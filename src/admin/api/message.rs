//! The JSON form of a message.

use std::time::{Duration, UNIX_EPOCH};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::Viewer;
use crate::{
    broker::DeliveryState,
    connector::{operations::backlog::Schedule, peek::PeekedMessage},
    model::EncodedMessage,
};

fn timestamp(ms: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

pub(super) async fn published(viewer: &Viewer, id: &str, publish_time_ms: u64, message: &EncodedMessage) -> Value {
    let mut value = json!({
        "message_id": id,
        "publish_time": timestamp(publish_time_ms),
        "ordering_key": message.ordering_key(),
        "attributes": message.attribute_map(),
        "data": STANDARD.encode(message.data()),
        "size": message.data().len(),
    });
    if let Ok(text) = str::from_utf8(message.data()) {
        value["text"] = text.into();
    }
    if let Some(decoded) = viewer.access.decode(&viewer.connector, message).await {
        let (field, text) = decoded.json.map_or_else(|error| ("error", error), |json| ("json", json));
        value["decoded"] = json!({"format": decoded.format, "schema": decoded.schema, field: text});
    }
    value
}

pub(super) async fn peeked(viewer: &Viewer, peeked: &PeekedMessage, schedule: &Schedule) -> Value {
    let due_ms = schedule.due_ms_of(peeked);
    let (state, until_ms) = match peeked.standing {
        _ if due_ms.is_some() => ("scheduled", due_ms),
        DeliveryState::Waiting => ("available", None),
        DeliveryState::InLine => ("waiting_for_ordering_key", None),
        DeliveryState::Delayed { until_ms } => ("in_backoff", Some(until_ms)),
        DeliveryState::Leased { deadline_at_ms } => ("in_flight", Some(deadline_at_ms)),
        DeliveryState::Dead => ("dead_letter", None),
    };
    let mut value = published(viewer, &peeked.message_id, peeked.publish_time_ms, &peeked.message).await;
    value["state"] = state.into();
    value["failed_attempts"] = peeked.failures.into();
    value["position"] = peeked.place.into();
    if let Some(until_ms) = until_ms {
        value["state_until"] = timestamp(until_ms).into();
    }
    value
}
