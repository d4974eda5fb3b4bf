//! Checks both ends of a route before it copies anything.

use tokio_util::sync::CancellationToken;
use tonic::{Code, Response, Status};

use super::{
    audit::probe,
    endpoints::Links,
    error::{Error, Result},
    grpc::{BACKOFF, is_rejection, routed},
    progress::Progress,
    release::{headers_of, is_landline},
    route::Config,
};
use crate::{
    api::proto::pubsub::{
        GetSubscriptionRequest, GetTopicRequest, MessageTransform, Subscription, Topic, message_transform::Transform,
        publisher_client::PublisherClient, subscriber_client::SubscriberClient,
    },
    model::migration::MARKER,
    tools::resource_file::Failure,
};

/// How a route has to treat its messages.
#[derive(Default)]
pub(super) struct Findings {
    /// The topic of the subscription, if the caller may read it.
    pub source_topic: Option<String>,
    pub source_is_landline: bool,
    /// Copies are tagged, because the destination preserves the tag.
    pub tags: bool,
    /// Copies have the ID and the publish time of their originals, by which the destination detects duplicates.
    pub names_originals: bool,
    /// The destination replaces a copy's schema attributes.
    pub relabels: bool,
    /// The destination never gives a copy another schema revision, even if its topic gets a schema later.
    pub keeps_revisions: bool,
    /// A marked message is copied unless it is known to be a copy. Otherwise the marker is taken as proof of that.
    pub copies_marked: bool,
    /// A message with no room for the marker is copied without it.
    pub may_omit_marker: bool,
}

/// Retries while an endpoint is unreachable. Returns `None` if `stop` comes first.
pub(super) async fn check(
    links: &Links,
    config: &Config,
    stop: &CancellationToken,
    progress: &Progress,
) -> Result<Option<Findings>> {
    let _pending = progress.begin("the route has not started");
    let mut backoff = BACKOFF;
    while let Some(result) = stop.run_until_cancelled(inspect(links, config, progress)).await {
        match result {
            Err(error) if may_pass(&error) => progress.error(&error.to_string()),
            result => return result.map(Some),
        }
        backoff.wait_unless(stop).await;
    }
    Ok(None)
}

/// Whether a later attempt can succeed. A permission may take some time to have effect.
fn may_pass(error: &Error) -> bool {
    use Code::{FailedPrecondition, InvalidArgument, NotFound, Unauthenticated, Unimplemented};

    let Error::Grpc { status, .. } = error else { return false };
    !matches!(status.code(), NotFound | InvalidArgument | Unauthenticated | Unimplemented | FailedPrecondition)
}

async fn inspect(links: &Links, config: &Config, progress: &Progress) -> Result<Findings> {
    let topic = &progress.route.topic;
    let destination = read_topic(links, topic).await?;
    let source = read_subscription(links, &progress.route.subscription).await?;
    if source.as_ref().is_some_and(|source| !source.enable_message_ordering) {
        progress.tell("the subscription has no message ordering: messages with ordering keys may be copied out of order");
    }

    let has_transforms = source.as_ref().is_some_and(|source| source.message_transforms.iter().any(|one| !one.disabled));
    let source_topic = source.map(|source| source.topic).filter(|topic| !topic.starts_with('_'));
    let source_is_landline = match &source_topic {
        Some(topic) => is_source_landline(links, topic).await?,
        None => false,
    };

    let destination_is_landline = is_destination_landline(links, config, topic).await?;
    let tags = destination_is_landline && !config.run_transforms;

    let has_schema = destination.as_ref().map(|topic| topic.schema_settings.is_some());
    if !destination_is_landline && has_schema == Some(true) {
        progress.tell("this endpoint labels each copy with the newest schema revision that it fits, not with its original's");
    }
    let relabels = config.run_transforms || !destination_is_landline && has_schema != Some(false);

    // The opposite of an explicit route runs in another process. Copying marked messages is free of loops only if one of the two
    // routes reads tags. If that is the other route, its copies all come back once.
    let returns_copies = !config.is_project && source_topic.is_some() && !source_is_landline && tags;
    if returns_copies {
        progress
            .tell("if a route runs in the other direction, its copies come back once as duplicates; use --project --both-ways");
    }
    let copies_marked = config.is_project || returns_copies || source_is_landline && !has_transforms && !config.run_transforms;

    let mut may_omit_marker = false;
    if !destination_is_landline && !config.run_transforms {
        // An unmarked copy would be transformed again. It also comes back once, and the source must accept it with a marker then.
        may_omit_marker = check_transforms(destination.as_ref(), progress)? == Some(0) && source_is_landline;
    }

    Ok(Findings {
        source_topic,
        source_is_landline,
        tags,
        names_originals: destination_is_landline,
        relabels,
        keeps_revisions: tags,
        copies_marked,
        may_omit_marker,
    })
}

async fn read_topic(links: &Links, topic: &str) -> Result<Option<Topic>> {
    let request = routed(GetTopicRequest { topic: topic.to_owned() }, "topic", topic);
    unless_denied(topic, PublisherClient::new(links.destination.take()).get_topic(request).await)
}

async fn read_subscription(links: &Links, subscription: &str) -> Result<Option<Subscription>> {
    let attempt = || async {
        let request = routed(GetSubscriptionRequest { subscription: subscription.to_owned() }, "subscription", subscription);
        match SubscriberClient::new(links.source.take()).get_subscription(request).await {
            Err(status) if status.code() == Code::NotFound => Err(Failure::of(&status)),
            result => Ok(result),
        }
    };
    let result = links.source_catalog.api.created.wait_for(&[subscription], attempt).await;
    unless_denied(subscription, result.unwrap_or_else(|failure| Err(Status::not_found(failure.message))))
}

/// A caller that may publish or pull is not always allowed to read the resource.
fn unless_denied<T>(name: &str, result: Result<Response<T>, Status>) -> Result<Option<T>> {
    match result {
        Ok(response) => Ok(Some(response.into_inner())),
        Err(status) if status.code() == Code::PermissionDenied => Ok(None),
        Err(status) => Err(Error::grpc(name, status)),
    }
}

/// A caller that may pull is not always allowed to publish.
async fn is_source_landline(links: &Links, topic: &str) -> Result<bool> {
    let probed = probe(&links.source.take(), topic, None).await;
    let headers = headers_of(probed).map_err(|status| Error::grpc(topic, status))?;
    Ok(is_landline(&headers))
}

/// Fails if the route is going to send mirrored publishes, and the caller may not.
async fn is_destination_landline(links: &Links, config: &Config, topic: &str) -> Result<bool> {
    let probed = probe(&links.destination.take(), topic, None).await;
    match if config.run_transforms { headers_of(probed) } else { probed } {
        Ok(headers) => Ok(is_landline(&headers)),
        Err(status) if is_rejection(&status) && !is_landline(status.metadata()) => Ok(false),
        Err(status) => Err(Error::grpc(topic, status)),
    }
}

/// Fails if another service would transform the copies again. Returns the number of enabled transforms, if that is known.
fn check_transforms(destination: Option<&Topic>, progress: &Progress) -> Result<Option<usize>> {
    let Some(destination) = destination else {
        progress.tell("cannot read the destination topic; if it has transforms, they run again on mirrored messages");
        return Ok(None);
    };

    let enabled: Vec<_> = destination.message_transforms.iter().filter(|transform| !transform.disabled).collect();
    if !enabled.iter().all(|transform| is_guarded(transform)) {
        let topic = &progress.route.topic;
        return Err(Error::grpc(topic, Status::failed_precondition(remedy(topic))));
    }
    Ok(Some(enabled.len()))
}

fn is_guarded(transform: &MessageTransform) -> bool {
    matches!(&transform.transform, Some(Transform::JavascriptUdf(function)) if function.code.contains(MARKER))
}

fn remedy(topic: &str) -> String {
    format!(
        "this endpoint would run the topic's transforms a second time on mirrored messages. Start each function with\n\
         \x20   if (message.attributes && message.attributes[\"{MARKER}\"] === \"{topic}\") return message;\n\
         and disable other kinds of transforms, or pass --run-transforms if they should run"
    )
}
