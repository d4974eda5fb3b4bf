//! StreamingPull: one session for each stream.
//!
//! A stream has two halves that share `Shared`. The incoming half is a task: it settles what the client sends, follows
//! the subscription's settings and decides when the stream ends. The outgoing half runs only when the transport asks for
//! the next response, so a client that does not read holds no more than one response. The keeper looks after the
//! messages that were sent but not read.

mod hang_up;
mod incoming;
mod keeper;
mod liveness;
mod outgoing;
mod replacement;
mod retirement;
mod returns;
mod shared;
mod sharing;
mod suspensions;
mod unread;
mod vacancies;

use std::{sync::Arc, time::Duration};

use futures::{Stream, TryStreamExt};
use rand::Rng;
use tokio::{sync::oneshot, time::Instant};

pub(crate) use self::{
    hang_up::HangUp,
    liveness::{LastRead, Liveness, PING_INTERVAL},
    retirement::Retirement,
};
use self::{incoming::Incoming, keeper::Keeper, outgoing::Outgoing, shared::Shared};
pub(super) use self::{replacement::Replacements, returns::Returns, vacancies::Vacancies};
use super::{Delivery, pull::Delivered};
use crate::{
    budget::Permit,
    connector::{
        ConnectorError, SubscriptionEntry,
        observer::activity::{Client, OpenStream},
    },
    model::{SubscriptionName, limits::MAX_STREAM_MESSAGES},
    rules::flow_control::Limits,
    telemetry,
};

/// Streams end after their time give or take this part of it, so that they don't all come back at once.
const CLOSE_JITTER: f64 = 0.1;
/// Allows for the time between the start of a client's deadline and the arrival of its request, as a share of a stream's life.
const DEADLINE_MARGIN: f64 = 0.02;

/// The age at which a stream gets its empty response. It is below the request timeouts of proxies, and it is not zero, so that
/// a client still backs off from streams that fail at once.
const EMPTY_RESPONSE_AGE: Duration = Duration::from_secs(10);

/// Whether a stream gets one response without messages, for a client that counts a stream without any response as a failure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum EmptyResponse {
    #[default]
    Never,
    UnlessExactlyOnce,
    Always,
}

/// What a stream's client, proxy and connection need from it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Timing {
    /// The proxy's deadline for the stream. It gets no jitter: Traefik can withhold the end of a stream until its own timeout, and
    /// the client receives nothing in between.
    pub closes_by: Option<Instant>,
    /// The deadline that the client has set for the call.
    pub client_timeout: Option<Duration>,
    pub empty_response: EmptyResponse,
    pub retirement: Arc<Retirement>,
    pub liveness: Liveness,
    /// `None` for a stream without a connection.
    pub hang_up: Option<HangUp>,
}

/// The first request of a stream.
#[derive(Debug, Clone)]
pub struct Opening {
    pub subscription: SubscriptionName,
    /// Lease length of what this stream delivers, 10 to 600.
    pub stream_ack_deadline_seconds: i32,
    /// Zero or less for none.
    pub max_outstanding_messages: i64,
    /// Zero or less for none.
    pub max_outstanding_bytes: i64,
    /// From 1 on, the client expects an answer to its pings.
    pub protocol_version: i64,
    /// What the first request asks for besides.
    pub request: StreamRequest,
}

/// What any request of a stream may ask for.
#[derive(Debug, Clone, Default)]
pub struct StreamRequest {
    pub ack_ids: Vec<String>,
    pub modify_deadline_ack_ids: Vec<String>,
    /// One for each of `modify_deadline_ack_ids`.
    pub modify_deadline_seconds: Vec<i32>,
    /// A new lease length for what is delivered from now on; 0 keeps the old one.
    pub stream_ack_deadline_seconds: i32,
}

impl StreamRequest {
    fn only_acks(&self) -> bool {
        let modifies = !self.modify_deadline_ack_ids.is_empty() || !self.modify_deadline_seconds.is_empty();
        !self.ack_ids.is_empty() && !modifies && self.stream_ack_deadline_seconds == 0
    }

    /// Whether the client only wants to hear that the server is there.
    fn is_ping(&self) -> bool {
        self.ack_ids.is_empty() && self.modify_deadline_ack_ids.is_empty()
    }
}

/// A response of a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StreamResponse {
    pub messages: Vec<Delivered>,
    /// With exactly-once delivery: what became of the ids acknowledged on this stream.
    pub acknowledged: Confirmation,
    /// With exactly-once delivery: what became of the deadlines changed on this stream.
    pub modified: Confirmation,
    /// The subscription's settings now.
    pub exactly_once: bool,
    pub ordered: bool,
}

/// A response, and what its messages hold until they are sent.
pub(crate) type Response = (StreamResponse, Option<Handover>);

pub(crate) struct Handover {
    pub permit: Permit,
    pub response: LatestResponse,
}

/// The messages of a stream's latest response.
pub(crate) struct LatestResponse(Arc<Shared>);

impl LatestResponse {
    /// The client has stalled. Its messages are released, but its acks are still processed.
    pub fn release(&self) {
        self.0.release_unsent();
    }
}

/// What became of ack ids.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Confirmation {
    pub done: Vec<String>,
    pub invalid: Vec<String>,
    /// May be repeated.
    pub failed: Vec<String>,
}

impl Confirmation {
    /// Whether there is nothing to confirm.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn len(&self) -> usize {
        self.done.len() + self.invalid.len() + self.failed.len()
    }

    /// Removes and returns up to `count` IDs.
    fn take(&mut self, mut count: usize) -> Self {
        if self.len() <= count {
            return std::mem::take(self);
        }

        let mut take = |ids: &mut Vec<String>| {
            let taken: Vec<_> = ids.drain(..count.min(ids.len())).collect();
            count -= taken.len();
            taken
        };
        Self { done: take(&mut self.done), invalid: take(&mut self.invalid), failed: take(&mut self.failed) }
    }
}

impl Delivery {
    /// Opens a stream that operators see under the identity of `client`.
    pub(crate) async fn stream(
        self: &Arc<Self>,
        client: Client,
        timing: Timing,
        opening: Opening,
        requests: impl Stream<Item = Result<StreamRequest, ConnectorError>> + Send + 'static,
    ) -> Result<impl Stream<Item = Result<Response, ConnectorError>> + Send + 'static, ConnectorError> {
        let (deadline_ms, entry) = match self.accept(&opening).await {
            Ok(accepted) => accepted,
            // The client would wait for the broker a second time.
            Err(error @ ConnectorError::Unavailable(_)) => return Err(error),
            Err(error) => {
                Box::pin(self.acknowledge_valid(&opening.subscription, opening.request.ack_ids)).await;
                return Err(error);
            }
        };
        let state = self.state(&entry.queue);
        let limits = Limits::new(
            opening.max_outstanding_messages,
            opening.max_outstanding_bytes,
            self.node.options.max_outstanding_messages,
        )
        .capped(MAX_STREAM_MESSAGES);
        let life = self.stream_life(timing.closes_by, timing.client_timeout);

        let consumer = outgoing::consumer(&state, &client);
        let stream = OpenStream::new(client, consumer.session().clone(), limits);
        let shared = Arc::new(Shared::new(entry, deadline_ms, life, timing.retirement, stream));

        let failure = shared.clone();
        let requests = requests.inspect_err(move |_| failure.note_failure());
        let (alive, gone) = oneshot::channel();
        let incoming = Incoming {
            delivery: self.clone(),
            state: state.clone(),
            shared: shared.clone(),
            keeper: Keeper::new(self.clone(), state.clone(), shared.clone(), timing.hang_up),
            answers_pings: opening.protocol_version > 0,
            closes_at: Instant::now() + life,
            empty_response: timing.empty_response,
            empty_response_at: Instant::now() + EMPTY_RESPONSE_AGE.min(life / 2),
        };
        let parent = telemetry::caller();
        let incoming = incoming.run(opening.request, Box::pin(requests), gone);
        self.tasks.spawn(crate::util::task::boxed(telemetry::with_caller(parent.clone(), incoming)));
        Ok(Outgoing::new(self.clone(), state, shared, consumer, timing.liveness, alive, parent).into_stream())
    }

    /// Returns the length of the stream's leases in milliseconds, and its subscription.
    async fn accept(&self, opening: &Opening) -> Result<(u64, Arc<SubscriptionEntry>), ConnectorError> {
        let deadline_ms = self.node.options.stream_deadline_ms(opening.stream_ack_deadline_seconds)?;
        let entry = self.pullable(&opening.subscription).await?;
        if self.draining.is_cancelled() {
            return Err(ConnectorError::Closing);
        }
        Ok((deadline_ms, entry))
    }

    fn stream_life(&self, closes_by: Option<Instant>, client_timeout: Option<Duration>) -> Duration {
        let configured = Duration::from_secs(self.node.options.stream_close_seconds);
        let limit = closes_by.map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()));
        if limit <= configured {
            return limit;
        }

        with_jitter(configured, client_timeout).min(limit)
    }
}

/// Stays below a client's deadline that is within the jitter. That of Node.js equals the default life, and a client whose
/// deadline passes drops the messages that are on their way. A much shorter deadline is meant to end the call, and still does.
fn with_jitter(life: Duration, client_timeout: Option<Duration>) -> Duration {
    let shortest = 1.0 - CLOSE_JITTER;
    let deadline = client_timeout.map(|timeout| timeout.div_duration_f64(life) - DEADLINE_MARGIN);
    let longest = deadline.filter(|deadline| *deadline > shortest).unwrap_or(f64::MAX).min(1.0 + CLOSE_JITTER);

    life.mul_f64(rand::rng().random_range(shortest..longest))
}

#[cfg(test)]
mod tests;
