//! The JSON form of a message.

use base64::{Engine, engine::general_purpose::STANDARD};

use super::{
    Viewer,
    responses::{BacklogMessage, Decoded, Message},
};
use crate::{
    broker::DeliveryState,
    connector::{encryption::key_of, operations::backlog::Schedule, peek::PeekedMessage},
    model::EncodedMessage,
    util::rfc3339::{self, Digits},
};

fn timestamp(ms: u64) -> String {
    rfc3339::format_ms(ms, Digits::Millis)
}

pub(super) async fn published(viewer: &Viewer, id: &str, publish_time_ms: u64, message: &EncodedMessage) -> Message {
    let decoded = viewer.access.decode(&viewer.connector, message).await.map(|decoded| {
        let (json, error) = decoded.json.map_or_else(|error| (None, Some(error)), |json| (Some(json), None));
        Decoded { format: decoded.format.into(), schema: decoded.schema, json, error }
    });

    Message {
        message_id: id.into(),
        publish_time: timestamp(publish_time_ms),
        ordering_key: message.ordering_key().into(),
        attributes: message.attribute_map(),
        data: STANDARD.encode(message.data()),
        size: message.data().len(),
        text: str::from_utf8(message.data()).ok().filter(|_| !message.is_encrypted()).map(str::to_owned),
        missing_key: key_of(message.wire()).map(|key| key.to_string()),
        decoded,
    }
}

pub(super) async fn peeked(viewer: &Viewer, peeked: &PeekedMessage, schedule: &Schedule) -> BacklogMessage {
    let due_ms = schedule.due_ms_of(peeked);
    let (state, until_ms) = match peeked.standing {
        _ if due_ms.is_some() => ("scheduled", due_ms),
        DeliveryState::Waiting => ("available", None),
        DeliveryState::InLine => ("waiting_for_ordering_key", None),
        DeliveryState::Delayed { until_ms } => ("in_backoff", Some(until_ms)),
        DeliveryState::Leased { deadline_at_ms, .. } => ("in_flight", Some(deadline_at_ms)),
        DeliveryState::Dead => ("dead_letter", None),
    };

    BacklogMessage {
        message: published(viewer, &peeked.message_id, peeked.publish_time_ms, &peeked.message).await,
        state: state.into(),
        state_until: until_ms.map(timestamp),
        failed_attempts: peeked.failures,
        position: peeked.place,
    }
}
