//! StreamingPull.

use std::{net::SocketAddr, num::NonZeroU64, pin::Pin, sync::Arc, time::Duration};

use futures::{Stream, StreamExt, TryStreamExt};
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status, Streaming};
use tracing::Instrument;

use super::{
    libraries::{Library, lacks_lasting_id, reader},
    received,
    tracked::{Responses, Tracking},
};
use crate::{
    api::{
        grpc::{
            gate::{self, Gate},
            publish_order::{PUBLISHES, Pace},
        },
        proto::pubsub::{
            StreamingPullRequest, StreamingPullResponse,
            streaming_pull_response::{AcknowledgeConfirmation, ModifyAckDeadlineConfirmation, SubscriptionProperties},
        },
        proxy::Proxy,
        status::{end_of_stream, status_of},
    },
    audit::method,
    auth::Caller,
    broker::ClientTag,
    connector::{
        Connector, ConnectorError,
        observer::activity::Client,
        session::{Opening, StreamRequest, StreamResponse, Timing},
    },
    model::{SubscriptionName, text::clipped},
};

/// How long a stream may stay without its first request: as long as the clients give any other call.
const FIRST_REQUEST_WAIT: Duration = Duration::from_secs(60);

/// With this header, a proxy that limits the duration of requests has the node end a stream before the proxy would reset it.
const CLOSE_SECONDS_HEADER: &str = "x-landline-stream-close-seconds";

/// The responses of a stream.
pub type StreamingPullStream = Pin<Box<dyn Stream<Item = Result<StreamingPullResponse, Status>> + Send>>;

/// Opens a stream. The response headers are sent once the first request is accepted.
pub async fn streaming_pull(
    connector: &Arc<Connector>,
    gate: &Gate,
    request: Request<Streaming<StreamingPullRequest>>,
) -> Result<Response<StreamingPullStream>, Status> {
    let responses = open(connector, gate, request).await.map_err(end_of_stream)?;
    let (tracking, responses) = Tracking::stream(Box::pin(responses.map_err(end_of_stream)));

    let mut response = Response::new(responses);
    response.extensions_mut().insert(tracking);
    Ok(response)
}

async fn open(
    connector: &Arc<Connector>,
    gate: &Gate,
    request: Request<Streaming<StreamingPullRequest>>,
) -> Result<Responses, Status> {
    let caller = gate::caller(&request);
    let timing = timing(&request).map_err(status_of)?;
    let address = request.extensions().get::<SocketAddr>().map(SocketAddr::to_string).unwrap_or_default();
    let user_agent = request.metadata().get("user-agent").and_then(|value| value.to_str().ok());
    let user_agent = clipped(user_agent.unwrap_or_default()).into_owned();
    let (connection, mut pace) = (request.extensions().get::<SocketAddr>().copied(), Pace::new());
    let is_proxied = request.extensions().get::<Proxy>().is_some();
    let (metadata, _, mut requests) = request.into_parts();
    let first = tokio::select! {
        biased;
        () = connector.stopping() => {
            // The connection is closed only after the drain. Until then each retry would come here, and Google's Python client
            // pauses for ten seconds after five.
            connector.drain().await;
            return Err(status_of(ConnectorError::Closing));
        }
        first = tokio::time::timeout(FIRST_REQUEST_WAIT, requests.message()) => match first {
            Ok(first) => first?.ok_or_else(|| status_of(ConnectorError::Argument("subscription".into())))?,
            Err(_) => return Err(status_of(ConnectorError::Closing)),
        },
    };
    gate.admit_settling_by(&caller, &first).await?;
    let subscription = StreamingPullRequest { subscription: first.subscription.clone(), ..Default::default() };
    let (identity, is_tag_shared) = match (lacks_lasting_id(&metadata), is_proxied) {
        // A proxy shares its connections among its clients.
        (true, true) => (metadata.get("x-forwarded-for").and_then(|value| value.to_str().ok()).unwrap_or_default(), true),
        (true, false) => (address.as_str(), false),
        (false, _) => (first.client_id.as_str(), false),
    };
    let tag = tag_of(&caller, identity);
    let refused = gate.until_refused(caller.clone(), subscription);
    let principal = caller.principal().map(str::to_owned);
    let id = clipped(&first.client_id).into_owned();
    let client = Client { id, principal, tag, is_tag_shared, is_proxied, address, user_agent, reader: reader(&metadata, &first) };
    let name = first.subscription.clone();
    let opening = opening(first).map_err(status_of)?;
    let requests = requests.flat_map(|request| futures::stream::iter(later(request).into_iter().flatten()));
    let span = tracing::info_span!("stream", subscription = %opening.subscription);
    let responses =
        connector.delivery.stream(client, timing, opening, requests).instrument(span.clone()).await.map_err(status_of)?;
    gate.guard().record_read(&caller, method::STREAMING_PULL, &name);

    let responses = responses.then(move |response| {
        let quiet = pace.count();
        async move {
            let (response, handover) = response.map_err(status_of)?;
            if quiet && let Some(first) = response.messages.first() {
                PUBLISHES.before_delivery(&first.message, connection).await;
            }
            Ok::<_, Status>((encode(response), handover))
        }
    });
    let mut responses: Responses = match refused {
        None => Box::pin(responses),
        Some(refused) => ended_by(Box::pin(responses), refused),
    };
    Ok(Box::pin(futures::stream::poll_fn(move |cx| span.in_scope(|| responses.poll_next_unpin(cx)))))
}

/// A client chooses its own ID and headers, so the tag includes the caller: no caller can take over the streams of another.
fn tag_of(caller: &Caller, client: &str) -> Option<ClientTag> {
    if client.is_empty() { None } else { ClientTag::new(&format!("{}\n{client}", caller.members().first()?)) }
}

fn timing<T>(request: &Request<T>) -> Result<Timing, ConnectorError> {
    let metadata = request.metadata();
    let invalid = || ConnectorError::argument(CLOSE_SECONDS_HEADER, "the header must be a positive number of seconds");
    let seconds = metadata.get(CLOSE_SECONDS_HEADER).map(|value| value.to_str().ok()?.parse::<NonZeroU64>().ok());
    let close_seconds = seconds.map(|parsed| parsed.ok_or_else(invalid)).transpose()?;

    // The proxy counts from the start of the request, so the limit includes the time that the stream takes to open.
    let closes_by = close_seconds.and_then(|seconds| Instant::now().checked_add(Duration::from_secs(seconds.get())));
    let retirement = request.extensions().get().cloned().unwrap_or_default();
    let liveness = request.extensions().get().cloned().unwrap_or_default();
    let hang_up = request.extensions().get().cloned();
    let client_timeout = metadata.get("grpc-timeout").and_then(|value| super::grpc_timeout(value.to_str().ok()?));
    let empty_response = Library::of_stream(metadata).empty_response;
    Ok(Timing { closes_by, client_timeout, empty_response, retirement, liveness, hang_up })
}

/// The responses up to a refusal, which is the last.
fn ended_by(responses: Responses, refused: impl Future<Output = Status> + Send + 'static) -> Responses {
    let state = Some((responses, Box::pin(refused)));
    Box::pin(futures::stream::unfold(state, |state| async move {
        let (mut responses, mut refused) = state?;
        tokio::select! {
            response = responses.next() => response.map(|response| (response, Some((responses, refused)))),
            status = &mut refused => Some((Err(status), None)),
        }
    }))
}

fn opening(request: StreamingPullRequest) -> Result<Opening, ConnectorError> {
    Ok(Opening {
        subscription: SubscriptionName::parse(&request.subscription)?,
        stream_ack_deadline_seconds: request.stream_ack_deadline_seconds,
        max_outstanding_messages: request.max_outstanding_messages,
        max_outstanding_bytes: request.max_outstanding_bytes,
        protocol_version: request.protocol_version,
        request: asked(request),
    })
}

/// A request after the first. What belongs to the first only, ends the stream after the request's acks; a client id is tolerated.
fn later(request: Result<StreamingPullRequest, Status>) -> [Option<Result<StreamRequest, ConnectorError>>; 2] {
    let request = match request {
        Ok(request) => request,
        Err(status) => return [Some(Err(broken(status))), None],
    };

    let first_only = [
        ("subscription", !request.subscription.is_empty()),
        ("max_outstanding_messages", request.max_outstanding_messages != 0),
        ("max_outstanding_bytes", request.max_outstanding_bytes != 0),
        ("protocol_version", request.protocol_version != 0),
    ];
    let Some((field, _)) = first_only.into_iter().find(|(_, set)| *set) else { return [Some(Ok(asked(request))), None] };

    let acks = StreamRequest { ack_ids: request.ack_ids, ..StreamRequest::default() };
    let error = ConnectorError::argument(field, "only the first request of a stream may set it");
    [(!acks.ack_ids.is_empty()).then_some(Ok(acks)), Some(Err(error))]
}

fn asked(request: StreamingPullRequest) -> StreamRequest {
    StreamRequest {
        ack_ids: request.ack_ids,
        modify_deadline_ack_ids: request.modify_deadline_ack_ids,
        modify_deadline_seconds: request.modify_deadline_seconds,
        stream_ack_deadline_seconds: request.stream_ack_deadline_seconds,
    }
}

/// A request that could not be read: the client has gone, or it sent something that is not a request.
fn broken(status: Status) -> ConnectorError {
    match status.code() {
        Code::Internal | Code::InvalidArgument | Code::OutOfRange | Code::ResourceExhausted => {
            ConnectorError::argument("request", status.message())
        }
        _ => ConnectorError::Closing,
    }
}

fn encode(response: StreamResponse) -> StreamingPullResponse {
    let StreamResponse { messages, acknowledged, modified, exactly_once, ordered } = response;
    StreamingPullResponse {
        received_messages: messages.into_iter().map(received).collect(),
        acknowledge_confirmation: (!acknowledged.is_empty()).then_some(AcknowledgeConfirmation {
            ack_ids: acknowledged.done,
            invalid_ack_ids: acknowledged.invalid,
            unordered_ack_ids: Vec::new(),
            temporary_failed_ack_ids: acknowledged.failed,
        }),
        modify_ack_deadline_confirmation: (!modified.is_empty()).then_some(ModifyAckDeadlineConfirmation {
            ack_ids: modified.done,
            invalid_ack_ids: modified.invalid,
            temporary_failed_ack_ids: modified.failed,
        }),
        subscription_properties: Some(SubscriptionProperties {
            exactly_once_delivery_enabled: exactly_once,
            message_ordering_enabled: ordered,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_of_the_first_request_are_refused_later() {
        let request = StreamingPullRequest::default;
        for (field, request) in [
            ("subscription", StreamingPullRequest { subscription: "projects/p1/subscriptions/s11".into(), ..request() }),
            ("max_outstanding_messages", StreamingPullRequest { max_outstanding_messages: 1, ..request() }),
            ("max_outstanding_bytes", StreamingPullRequest { max_outstanding_bytes: -1, ..request() }),
            ("protocol_version", StreamingPullRequest { protocol_version: 1, ..request() }),
        ] {
            assert!(matches!(later(Ok(request)), [None, Some(Err(ConnectorError::Argument(text)))] if text.starts_with(field)));
        }
        for request in [StreamingPullRequest { client_id: "c".into(), stream_ack_deadline_seconds: 60, ..request() }, request()] {
            assert!(matches!(later(Ok(request)), [Some(Ok(_)), None]));
        }
    }

    #[test]
    fn every_response_tells_the_subscriptions_properties() {
        let encoded = encode(StreamResponse { exactly_once: true, ..StreamResponse::default() });
        let properties = encoded.subscription_properties.unwrap();
        assert!(properties.exactly_once_delivery_enabled && !properties.message_ordering_enabled);
        assert_eq!((encoded.acknowledge_confirmation, encoded.modify_ack_deadline_confirmation), (None, None));
    }
}
