//! Publish requests from `landline mirror` and `landline cutover`, which carry the mirror header.

use percent_encoding::percent_decode;
use tonic::{Code, Request, Response, Status, metadata::MetadataValue};

use super::gate::{Gate, caller};
use crate::{
    api::{
        convert,
        proto::pubsub::{PublishRequest, PublishResponse},
        status::{to_status, with_details},
    },
    connector::Connector,
    model::{
        access::Permission,
        migration::{MIRROR_HEADER, SUBSCRIPTION_HEADER},
    },
};

const PAUSED: &str = "Mirroring into this topic is paused while `landline cutover` copies an ordered backlog. \
                      If that command was interrupted, run it again.";

pub(super) fn is_mirrored(request: &Request<PublishRequest>) -> bool {
    request.metadata().contains_key(MIRROR_HEADER)
}

/// Repeats the header in every response, by which a mirror distinguishes this server from one that ignores it.
pub(super) async fn publish(
    connector: &Connector,
    gate: &Gate,
    request: Request<PublishRequest>,
) -> Result<Response<PublishResponse>, Status> {
    let ids = store(connector, gate, request).await;
    let mut result = ids.map(|ids| Response::new(PublishResponse { message_ids: ids.iter().map(u64::to_string).collect() }));
    let metadata = match &mut result {
        Ok(response) => response.metadata_mut(),
        Err(status) => status.metadata_mut(),
    };
    metadata.insert(MIRROR_HEADER, MetadataValue::from_static("1"));
    result
}

async fn store(connector: &Connector, gate: &Gate, request: Request<PublishRequest>) -> Result<Vec<u64>, Status> {
    let request = gate.admit(request).await?.0;
    let caller = caller(&request);
    let subscription = request.metadata().get(SUBSCRIPTION_HEADER);
    let subscription = subscription.map(|value| percent_decode(value.as_bytes()).decode_utf8_lossy().into_owned());
    let PublishRequest { topic, messages } = request.into_inner();
    let name = convert::name(&topic)?;
    // A caller that may update the topic could also remove its transforms and its schema.
    let bypasses = subscription.is_some() || connector.has_transforms(&name).await.map_err(to_status)?;
    if bypasses {
        gate.check(&caller, |ask| ask(Permission::TopicsUpdate, &topic)).await?;
    }
    if let Some(subscription) = &subscription {
        gate.check(&caller, |ask| ask(Permission::SubscriptionsUpdate, subscription)).await?;
    }
    // An empty request tests the caller's permissions.
    if messages.is_empty() {
        return Ok(Vec::new());
    }
    if let Some(subscription) = &subscription {
        return connector.publish_backlog(&name, &convert::name(subscription)?, messages).await.map_err(to_status);
    }
    let ids = connector.publish_mirrored(&name, messages, bypasses).await.map_err(to_status)?;
    ids.ok_or_else(|| with_details(Code::Unavailable, PAUSED.to_owned()))
}
