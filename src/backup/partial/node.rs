//! A node's side of a partial restore.

use std::collections::BTreeSet;

use futures::future::try_join_all;

use super::protocol::{Existing, Found, Survivor};
use crate::{
    broker::{EngineError, Kind, bulk::Load, pages::Pages},
    connector::{
        Connector, ConnectorError,
        catalog::topic_ref,
        publish::{Destination, PublishRequest, Recipient},
        record,
        resources::{archived::Archived, checkpoints::Claim},
    },
    model::{EncodedMessage, Subscription, TopicName, limits::MAX_PUBLISH_MESSAGES},
    rules::controls::DELIVER_AT_LABEL,
};

/// Fails if the resource is missing and could not be created.
pub(crate) async fn inspect(connector: &Connector, resource: &Archived) -> Result<Found, ConnectorError> {
    let resources = &connector.resources;
    if resources.broker.get(resource.kind(), resource.name()).await?.is_none() {
        return resources.check_archived(resource).await.map(|()| Found::Nothing);
    }
    let Archived::Subscription(archived) = resource else { return Ok(Found::SchemaOrTopic) };

    let (stored, _) = resources.read_stored(&archived.subscription.name).await?;
    let subscription = &stored.subscription;
    let topic = resources.broker.get(Kind::Topic, subscription.topic.as_str()).await?;
    let has_topic = topic.and_then(|topic| topic.incarnation()) == Some(subscription.topic_incarnation);

    Ok(Found::Subscription(Existing {
        incarnation: subscription.incarnation,
        topic: (has_topic && !subscription.detached).then(|| subscription.topic.clone()),
        filter: subscription.filter.clone(),
        deliver_at: subscription.labels.get(DELIVER_AT_LABEL).cloned(),
        is_ordered: subscription.enable_message_ordering,
        backlog: resources.backlog(&subscription.name).await?.undelivered_messages,
        is_sending: stored.is_sending(),
    }))
}

/// They can be in any project.
pub(crate) async fn survivors(connector: &Connector, topics: BTreeSet<TopicName>) -> Result<Vec<Survivor>, ConnectorError> {
    let mut survivors = Vec::new();
    let mut subscriptions = Pages::new(connector.resources.broker.as_ref(), Kind::Subscription, "projects/");
    while let Some(found) = subscriptions.next_record().await? {
        // An unreadable record must not prevent the restore of other resources.
        let Ok(Subscription { name, topic, topic_incarnation, detached, .. }) = record::deserialize(&found) else { continue };
        if !detached && topics.contains(&topic) {
            survivors.push(Survivor { name, topic, topic_incarnation });
        }
    }
    Ok(survivors)
}

/// Says why the messages do not fit into the broker, if they do not.
pub(crate) async fn lack_of_space(
    connector: &Connector,
    loads: Vec<(TopicName, Load)>,
) -> Result<Option<String>, ConnectorError> {
    let Some(bulk) = connector.resources.broker.bulk().filter(|_| !loads.is_empty()) else { return Ok(None) };
    let loads: Vec<_> = loads.into_iter().map(|(topic, load)| (topic_ref(&topic, 0), load)).collect();

    match bulk.check_space(&loads).await {
        Ok(()) => Ok(None),
        Err(EngineError::Full(cause)) => Ok(Some(format!("The broker lacks space: {cause}. Add or free space, or select less."))),
        Err(error) => Err(error.into()),
    }
}

/// Stores a batch and then the checkpoint, so that a failure can duplicate the batch but not lose it.
pub(crate) async fn store(
    connector: &Connector,
    claim: Claim,
    recipients: &[(Recipient, u64)],
    messages: &[EncodedMessage],
) -> Result<Claim, ConnectorError> {
    publish(connector, std::slice::from_ref(&claim), recipients, messages).await?;

    let added = recipients.iter().map(|(recipient, incarnation)| (*incarnation, recipient.indexes.len() as u64));
    connector.resources.advance_restore(claim, added.collect()).await
}

/// Stores each message once for all its recipients, as long as the claims hold.
pub(crate) async fn publish(
    connector: &Connector,
    claims: &[Claim],
    recipients: &[(Recipient, u64)],
    messages: &[EncodedMessage],
) -> Result<(), ConnectorError> {
    let resources = &connector.resources;
    for (Recipient { name, indexes }, incarnation) in recipients {
        if !indexes.is_sorted_by(|a, b| a < b) || indexes.last().is_some_and(|last| *last as usize >= messages.len()) {
            return Err(ConnectorError::argument("body", "a recipient's indexes are invalid"));
        }
        if resources.read_stored(name).await?.0.subscription.incarnation != *incarnation {
            return Err(ConnectorError::Text(format!("{name} was deleted during the restore.")));
        }
    }

    for (recipients, chunk) in requests(recipients, messages) {
        let of_chunk = recipients.into_iter().map(|(recipient, _)| recipient);
        let of_chunk: Vec<_> = of_chunk.filter(|recipient| !recipient.indexes.is_empty()).collect();

        try_join_all(claims.iter().map(|claim| resources.check_claim(claim))).await?;
        connector.publisher.publish(PublishRequest::accepted(Destination::Subscriptions(&of_chunk), chunk)).await?;
    }
    Ok(())
}

/// Recipients with their incarnations, and the messages that their indexes refer to.
type Request<'a> = (Vec<(Recipient, u64)>, &'a [EncodedMessage]);

/// Divides a batch into publish requests. Each has all recipients, even those without a message in it.
pub(crate) fn requests<'a>(recipients: &[(Recipient, u64)], messages: &'a [EncodedMessage]) -> Vec<Request<'a>> {
    let mut requests = Vec::new();
    for (number, chunk) in messages.chunks(MAX_PUBLISH_MESSAGES).enumerate() {
        let start = (number * MAX_PUBLISH_MESSAGES) as u32;
        let of_chunk = recipients.iter().map(|(Recipient { name, indexes }, incarnation)| {
            let indexes = indexes.iter().filter_map(|index| index.checked_sub(start));
            let indexes = indexes.take_while(|index| (*index as usize) < chunk.len()).collect();
            (Recipient { name: name.clone(), indexes }, *incarnation)
        });
        requests.push((of_chunk.collect(), chunk));
    }
    requests
}
