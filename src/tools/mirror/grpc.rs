//! What the mirror's Publish and StreamingPull calls share: headers, timeouts and the meaning of status codes.

use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tonic::{Code, Request, Status, metadata::MetadataValue};

use crate::{
    api::proto::pubsub::PublishRequest,
    model::migration::{MIRROR_HEADER, SUBSCRIPTION_HEADER},
    util::retry::Backoff,
};

/// Delays before a request is retried.
pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(15));
/// A request without a response is sent again after this time.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Adds the header by which load balancers find the node of a resource.
pub(super) fn routed<T>(message: T, field: &str, name: &str) -> Request<T> {
    let mut request = Request::new(message);
    let name = utf8_percent_encode(name, NON_ALPHANUMERIC);
    if let Ok(value) = format!("{field}={name}").parse() {
        request.metadata_mut().insert("x-goog-request-params", value);
    }
    request
}

/// Marks a publish as mirrored, and optionally as meant for one subscription.
pub(super) fn mark(request: &mut Request<PublishRequest>, subscription: Option<&str>) -> Result<(), Status> {
    request.metadata_mut().insert(MIRROR_HEADER, MetadataValue::from_static("1"));
    if let Some(name) = subscription {
        let name = utf8_percent_encode(name, NON_ALPHANUMERIC).to_string();
        let value = name.parse().map_err(|_| Status::internal("the subscription name is not a valid header value"))?;
        request.metadata_mut().insert(SUBSCRIPTION_HEADER, value);
    }
    Ok(())
}

pub(super) async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let result = tokio::time::timeout(TIMEOUT, call).await;
    result.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response within a minute")))
}

/// True if the messages themselves were rejected, so that a retry cannot succeed.
pub(super) fn is_rejection(status: &Status) -> bool {
    matches!(status.code(), Code::InvalidArgument | Code::OutOfRange)
}

/// The codes that Google's clients retry for Publish.
pub(super) fn is_transient(status: &Status) -> bool {
    use Code::{Aborted, Cancelled, DeadlineExceeded, Internal, ResourceExhausted, Unavailable, Unknown};
    matches!(status.code(), Aborted | Cancelled | DeadlineExceeded | Internal | ResourceExhausted | Unavailable | Unknown)
}

/// A status in one line.
pub(super) fn text(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}
