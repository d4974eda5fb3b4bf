//! A node's side of a partial restore.

use std::{collections::BTreeSet, ops::Range};

use futures::future::try_join_all;

use super::protocol::{Existing, Found, Survivor};
use crate::{
    broker::{
        EngineError, Kind,
        engine::{bulk::Load, pages::Pages},
    },
    connector::{
        Connector, ConnectorError,
        catalog::topic_ref,
        publish::{Destination, PublishRequest, Recipient},
        record,
        resources::{archived::Archived, checkpoints::Claim},
    },
    model::{EncodedMessage, Subscription, SubscriptionName, TopicName, labels::DELIVER_AT_LABEL, limits::MAX_PUBLISH_MESSAGES},
};

/// Fails if the resource is missing and could not be created.
pub(crate) async fn inspect(connector: &Connector, resource: &Archived) -> Result<Found, ConnectorError> {
    let resources = &connector.resources;
    if resources.broker.get(resource.kind(), resource.name()).await?.is_none() {
        return resources.restorer.check(resource).await.map(|()| Found::Nothing);
    }
    let Archived::Subscription(archived) = resource else { return Ok(Found::SchemaOrTopic) };

    let (stored, _) = resources.records.read_stored_subscription(&archived.subscription.name).await?;
    let subscription = &stored.subscription;
    let topic = resources.broker.get(Kind::Topic, subscription.topic.as_str()).await?;
    let has_topic = topic.and_then(|topic| topic.incarnation()) == Some(subscription.topic_incarnation);

    Ok(Found::Subscription(Existing {
        incarnation: subscription.incarnation,
        topic: (has_topic && !subscription.detached).then(|| subscription.topic.clone()),
        filter: subscription.filter.clone(),
        deliver_at: subscription.labels.get(DELIVER_AT_LABEL).cloned(),
        is_ordered: subscription.enable_message_ordering,
        backlog: resources.records.backlog(&subscription.name).await?.undelivered_messages,
        is_sending: stored.is_sending(),
    }))
}

/// They can be in any project.
pub(crate) async fn survivors(connector: &Connector, topics: BTreeSet<TopicName>) -> Result<Vec<Survivor>, ConnectorError> {
    let mut survivors = Vec::new();
    let mut subscriptions = Pages::new(connector.resources.broker.as_ref(), Kind::Subscription, "projects/");
    while let Some(found) = subscriptions.next_record().await? {
        // An unreadable record must not prevent the restore of other resources.
        let Ok(Subscription { name, topic, topic_incarnation, detached, .. }) = record::decode(&found) else { continue };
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
    if loads.is_empty() {
        return Ok(None);
    }
    let loads: Vec<_> = loads.into_iter().map(|(topic, load)| (topic_ref(&topic, 0), load)).collect();

    match connector.engine().bulk().check_space(&loads).await {
        Ok(()) => Ok(None),
        Err(EngineError::Full(cause)) => Ok(Some(format!("The broker lacks space: {cause}. Add or free space, or select less."))),
        Err(error) => Err(error.into()),
    }
}

/// A claim, and the recipients whose messages its checkpoint counts, with their incarnations.
pub(crate) type Claimed<'a> = (Claim, &'a [(Recipient, u64)]);

/// Stores each message once for all its recipients, as long as the claims hold. Returns the claims in their order.
///
/// The checkpoints advance after each publish request, so a failure can duplicate the messages of one request but not lose them.
pub(crate) async fn store(
    connector: &Connector,
    claimed: Vec<Claimed<'_>>,
    messages: &[EncodedMessage],
) -> Result<Vec<Claim>, ConnectorError> {
    let resources = &connector.resources;
    let (mut claims, groups): (Vec<_>, Vec<_>) = claimed.into_iter().unzip();
    let recipients = || groups.iter().copied().flatten();

    for (Recipient { indexes, .. }, _) in recipients() {
        if !indexes.is_sorted_by(|a, b| a < b) || indexes.last().is_some_and(|last| *last as usize >= messages.len()) {
            return Err(ConnectorError::argument("body", "a recipient's indexes are invalid"));
        }
    }

    for (number, request) in messages.chunks(MAX_PUBLISH_MESSAGES).enumerate() {
        let start = (number * MAX_PUBLISH_MESSAGES) as u32;
        let range = start..start + request.len() as u32;

        try_join_all(recipients().map(|(recipient, incarnation)| check_exists(connector, &recipient.name, *incarnation))).await?;
        try_join_all(claims.iter().map(|claim| resources.checkpoints.check(claim))).await?;

        let addressed = recipients().map(|(to, _)| Recipient { name: to.name.clone(), indexes: within(to, &range).collect() });
        let addressed: Vec<_> = addressed.filter(|recipient| !recipient.indexes.is_empty()).collect();
        connector.publisher.publish(PublishRequest::accepted(Destination::Subscriptions(&addressed), request)).await?;

        let advances = claims.into_iter().zip(&groups).map(|(claim, group)| {
            let added = group.iter().map(|(recipient, incarnation)| (*incarnation, within(recipient, &range).count() as u64));
            resources.checkpoints.advance(claim, added.collect())
        });
        claims = try_join_all(advances.collect::<Vec<_>>()).await?;
    }
    Ok(claims)
}

/// A recipient's indexes in a range, counted from its start.
fn within<'a>(recipient: &'a Recipient, range: &'a Range<u32>) -> impl Iterator<Item = u32> + 'a {
    recipient.indexes.iter().filter(|index| range.contains(index)).map(|index| index - range.start)
}

async fn check_exists(connector: &Connector, name: &SubscriptionName, incarnation: u64) -> Result<(), ConnectorError> {
    let (stored, _) = connector.resources.records.read_stored_subscription(name).await?;
    if stored.subscription.incarnation != incarnation {
        return Err(ConnectorError::Text(format!("{name} was deleted during the restore.")));
    }

    // A long restore must not let its target expire.
    connector.resources.uses.record_use(incarnation);
    Ok(())
}
