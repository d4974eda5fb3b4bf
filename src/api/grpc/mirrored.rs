//! Publish requests from `landline mirror` and `landline cutover`, which carry the mirror header.

use std::collections::BTreeSet;

use percent_encoding::percent_decode;
use tonic::{Code, Request, Response, Status, metadata::MetadataValue};

use super::gate::{Gate, caller};
use crate::{
    api::{
        admission::current_reservation,
        convert,
        proto::pubsub::{PublishRequest, PublishResponse},
        status::{status_of, with_details},
    },
    broker::{PeekRequest, engine::room::Room},
    connector::{
        Connector, ConnectorError,
        publish::{self, Destination, copies::Mirrored},
    },
    model::{
        EncodedMessage, SubscriptionName, TopicName,
        access::Permission,
        migration::{
            AUDIT_HEADER, Audit, AuditPage, MIRROR_HEADER, Revision, SUBSCRIPTION_HEADER, ScheduleSummary, staging_name,
        },
    },
};

const PAUSED: &str = "Mirroring into this topic is paused while `landline cutover` copies an ordered backlog. \
                      If that command was interrupted, run it again.";
/// The bounds of one page of an audit, which is in memory as a whole.
const AUDIT_MESSAGES: usize = 1000;
const AUDIT_BYTES: u64 = 4 << 20;
/// Keeps the response header small.
const AUDIT_REVISIONS: usize = 8;
/// A backlog is only roughly in the order of publish times, so an audit reads this far past the end of its range.
const AUDIT_OVERRUN_MS: u64 = 60_000;

pub(super) fn is_mirrored(request: &Request<PublishRequest>) -> bool {
    request.metadata().contains_key(MIRROR_HEADER)
}

/// Repeats the header in every response, by which a mirror distinguishes this server from one that ignores it.
pub(super) async fn publish(
    connector: &Connector,
    gate: &Gate,
    request: Request<PublishRequest>,
) -> Result<Response<PublishResponse>, Status> {
    let mut result = handle(connector, gate, request).await;
    let metadata = match &mut result {
        Ok(response) => response.metadata_mut(),
        Err(status) => status.metadata_mut(),
    };
    metadata.insert(MIRROR_HEADER, MetadataValue::from_static("1"));
    result
}

fn response(ids: &[u64]) -> Response<PublishResponse> {
    Response::new(PublishResponse { message_ids: ids.iter().map(u64::to_string).collect() })
}

async fn handle(
    connector: &Connector,
    gate: &Gate,
    request: Request<PublishRequest>,
) -> Result<Response<PublishResponse>, Status> {
    let request = gate.admit(request).await?.0;
    let caller = caller(&request);
    let subscription = request.metadata().get(SUBSCRIPTION_HEADER);
    let subscription = subscription.map(|value| percent_decode(value.as_bytes()).decode_utf8_lossy().into_owned());
    let audit = request.metadata().get(AUDIT_HEADER).map(|value| serde_json::from_slice::<Audit>(value.as_bytes()));
    let PublishRequest { topic, messages } = request.into_inner();
    let name = convert::name(&topic)?;
    // A caller that may update the topic could also remove its transforms and its schema.
    let bypasses = subscription.is_some() || connector.publisher.has_transforms(&name).await.map_err(status_of)?;
    if bypasses {
        gate.check(&caller, |ask| ask(Permission::TopicsUpdate, &topic)).await?;
    }
    if let Some(subscription) = &subscription {
        gate.check(&caller, |ask| ask(Permission::SubscriptionsUpdate, subscription)).await?;
    }
    if let Some(audit) = audit {
        let invalid = |why: &str| with_details(Code::InvalidArgument, format!("{AUDIT_HEADER}: {why}"));
        let audit = audit.map_err(|error| invalid(&error.to_string()))?;
        let subscription = subscription.filter(|_| messages.is_empty());
        let subscription = subscription.ok_or_else(|| invalid("requires a subscription and a request without messages"))?;
        if audit.stage {
            gate.check(&caller, |ask| ask(Permission::SubscriptionsConsume, &subscription)).await?;
            gate.check(&caller, |ask| ask(Permission::SubscriptionsUpdate, &staging_name(&subscription, "subscriptions")))
                .await?;
        }
        let page = audit_page(connector, &name, &convert::name(&subscription)?, audit).await.map_err(status_of)?;
        let mut response = response(&[]);
        let page = serde_json::to_string(&page).ok().and_then(|page| page.parse().ok());
        response.metadata_mut().insert(AUDIT_HEADER, page.ok_or_else(|| Status::internal("cannot encode the audit"))?);
        return Ok(response);
    }
    // An empty request tests the caller's permissions.
    if messages.is_empty() {
        return Ok(response(&[]));
    }
    let reservation = current_reservation();
    if let Some(subscription) = &subscription {
        let subscription = convert::name(subscription)?;
        let published = connector.publisher.publish_backlog(&name, &subscription, &messages, reservation.as_ref()).await;
        return Ok(response(&published.map_err(status_of)?));
    }
    let mut may_bypass = bypasses;
    loop {
        match connector.publisher.publish_mirrored(&name, &messages, may_bypass, reservation.as_ref()).await.map_err(status_of)? {
            Mirrored::Stored(ids) => return Ok(response(&ids)),
            Mirrored::Paused => return Err(with_details(Code::Unavailable, PAUSED.to_owned())),
            Mirrored::NeedsBypass => gate.check(&caller, |ask| ask(Permission::TopicsUpdate, &topic)).await?,
        }
        may_bypass = true;
    }
}

/// Examines one page of the backlog, outstanding messages included, without leasing anything.
async fn audit_page(
    connector: &Connector,
    topic: &TopicName,
    name: &SubscriptionName,
    audit: Audit,
) -> Result<AuditPage, ConnectorError> {
    let entry = connector.resources.subscription(name).await?;
    if entry.subscription.topic != *topic {
        return Err(ConnectorError::argument("topic", "the subscription is attached to another topic"));
    }
    let request =
        PeekRequest { queue: entry.queue.clone(), from: audit.position, max_messages: AUDIT_MESSAGES, max_bytes: AUDIT_BYTES };
    let page = connector.engine().peek(request, Room::unlimited()).await?.value;
    let (mut found, mut next) = (Vec::new(), page.next);
    let mut revisions = BTreeSet::new();
    for peeked in page.messages.into_iter().filter(|peeked| entry.is_recipient(&peeked.message)) {
        if revisions.len() == AUDIT_REVISIONS {
            next = Some(peeked.sequence);
            break;
        }
        let published_ms = EncodedMessage::sealed(&peeked.message).map_or(0, |(_, time_ms)| time_ms);
        if published_ms > audit.until_ms.saturating_add(AUDIT_OVERRUN_MS) {
            next = None;
        }
        let is_addressed = EncodedMessage::recipient_of(&peeked.message).is_some();
        let message = EncodedMessage::scan_system(peeked.message)?;
        if entry.filter.as_ref().is_some_and(|filter| !filter.matches(&message)) {
            continue;
        }
        revisions.extend(Revision::of(&message));
        if audit.finds(&message, published_ms, is_addressed) {
            let untagged = || message.with_only_attributes(message.attributes());
            found.push(if audit.invert || audit.stage { untagged() } else { message });
        }
    }
    if audit.keep || audit.stage {
        let staging = SubscriptionName::parse(&staging_name(name.as_str(), "subscriptions"))?;
        let destination = Destination::Subscription(if audit.stage { &staging } else { name });
        connector.publisher.publish(publish::PublishRequest::accepted(destination, &found)).await?;
    }
    let mut schedule = None;
    if audit.until_ms == 0 {
        let backlog = connector.operations.backlog(name).await?;
        schedule = Some(ScheduleSummary { scheduled: backlog.scheduled, oldest_due_ms: backlog.stats.oldest_unacked_ms });
    }
    Ok(AuditPage { found: found.len() as u64, next, revisions: Some(revisions), schedule })
}
