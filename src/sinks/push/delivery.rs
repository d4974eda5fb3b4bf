//! A push endpoint as a sink: one HTTP request per message, with its metrics and span.

use std::{sync::Arc, time::Duration};

use futures::future::OptionFuture;
use http::header;
use opentelemetry::trace::SpanContext;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use super::{
    client::{self, Body, Client, Target},
    guard::{Guard, Refused},
    issuer::Issuer,
    request, response,
    window::Window,
};
use crate::{
    broker::{Leased, engine::room::Cost},
    budget::{CHUNK_BYTES, Chunks, Permit, Revoked, Transfer},
    connector::{
        Connector, ConnectorConfig, SubscriptionEntry,
        delivery::{
            batch::{LeaseBatch, Verdict},
            consumer::Wanted,
            profile::{BUFFERED_BYTES, Profile},
            sink::{Limits, Sink, Term},
            subscription_state::SubscriptionState,
        },
        observer::{
            activity::{CONNECT_ERROR, Registration},
            meters::{DeliveryType, PushAnswer},
            traces::facts,
        },
    },
    model::{
        Subscription,
        limits::{DEFAULT_MIN_BACKOFF_SECONDS, MAX_PULL_BYTES},
        text::with_causes,
    },
    telemetry::{self, Operation, Origin},
};

/// The lease outlasts the request's timeout by this much, so that the response decides the message's fate.
const LEASE_MARGIN: Duration = Duration::from_secs(5);
/// The task, connection and TLS buffers of one request.
const REQUEST_BYTES: usize = 32 * 1024;
/// The backoff of an [excused](Sent::Excused) message, which lets other messages pass.
const EXCUSED_BACKOFF_MS: u64 = DEFAULT_MIN_BACKOFF_SECONDS as u64 * 1000;

/// Why a push failed.
struct Failed {
    answer: PushAnswer,
    /// The HTTP status, if the endpoint responded.
    status: Option<u16>,
    why: String,
    is_denied: bool,
}

impl Failed {
    fn new(answer: PushAnswer, why: String) -> Self {
        Self { answer, status: None, why, is_denied: false }
    }

    fn denied(refused: &Refused) -> Self {
        Self { is_denied: true, ..Self::new(PushAnswer::Internal, refused.to_string()) }
    }
}

/// How a push ended that is not a failed delivery attempt.
enum Sent {
    Acknowledged,
    /// The request was abandoned, because its lease expired or other subscriptions needed its memory.
    Withdrawn,
    /// The node's settings forbid the endpoint. That says nothing about the message, so it must not become a dead letter.
    Denied,
    /// The endpoint returned an error, and may not know the signing key yet. That must not make a dead letter either. Endpoints
    /// report an invalid token with all kinds of statuses.
    Excused,
}

/// How this node reaches endpoints.
pub struct Outside {
    pub client: Client,
    pub guard: Guard,
    pub issuer: Arc<Issuer>,
}

/// The endpoint of one subscription.
pub(super) struct Endpoint {
    connector: Arc<Connector>,
    outside: Arc<Outside>,
    state: Arc<SubscriptionState>,
    pacing: Mutex<Pacing>,
    /// The latest valid URL, and its parsed form.
    target: Mutex<Option<(String, Arc<Target>)>>,
    _registration: Registration,
}

struct Pacing {
    /// The endpoint that the window describes.
    url: String,
    window: Window,
    not_before: Instant,
    /// Set by `Retry-After`. Unlike a backoff, it does not end when another request succeeds.
    held_until: Instant,
    /// Moving the emulator's clock ends a backoff.
    clock: watch::Receiver<()>,
}

impl Pacing {
    fn resumes_at(&self) -> Instant {
        self.not_before.max(self.held_until)
    }
}

pub(super) fn is_pushed(subscription: &Subscription) -> bool {
    !subscription.detached && !subscription.push_config.endpoint.is_empty()
}

/// How long the endpoint has to respond.
fn timeout(entry: &SubscriptionEntry) -> Duration {
    Duration::from_secs(u64::from(entry.subscription.ack_deadline_seconds))
}

impl Sink for Endpoint {
    /// A message is briefly in memory as it was read and, in base64, as JSON.
    const PROFILE: &'static Profile = &Profile::delivering(DeliveryType::Push, Cost { copies: 3, per_message: REQUEST_BYTES });

    fn serves(_: &ConnectorConfig, entry: &SubscriptionEntry) -> bool {
        is_pushed(&entry.subscription)
    }

    fn interval(entry: &SubscriptionEntry) -> Option<Duration> {
        entry.controls.push_rate.map(|rate| rate.interval)
    }

    fn limits(&self, entry: &SubscriptionEntry) -> Limits {
        let (pacing, now) = (&mut *self.pacing.lock(), Instant::now());
        let url = &entry.subscription.push_config.endpoint;
        if pacing.url != *url {
            (pacing.url, pacing.window, pacing.not_before) = (url.clone(), Window::default(), now);
            pacing.held_until = now;
        }
        if pacing.clock.borrow_and_update().has_changed() {
            pacing.not_before = now;
            pacing.held_until = now;
        }
        let recheck_at = Some(pacing.resumes_at()).filter(|at| *at > now);
        let wanted = Wanted {
            messages: 1,
            bytes: MAX_PULL_BYTES as u64,
            deadline_ms: (timeout(entry) + LEASE_MARGIN).as_millis() as u64,
            max_inflight: self.connector.config().max_inflight_per_subscription,
        };
        Limits { deliveries: if recheck_at.is_some() { 0 } else { pacing.window.size() }, wanted, recheck_at }
    }

    async fn deliver(&self, entry: &SubscriptionEntry, batch: &mut LeaseBatch, term: &Arc<Term>) -> Vec<Verdict> {
        // A backoff may have begun during the lease call.
        if self.pacing.lock().resumes_at() > Instant::now() {
            return vec![Verdict::Release];
        }
        let (mut messages, permit) = batch.send();
        let Some(leased) = messages.pop() else { return Vec::new() };
        let verdict = match self.push(entry, leased, permit, term).await {
            Some(Sent::Withdrawn) => return vec![Verdict::Release],
            Some(Sent::Acknowledged) => Verdict::Ack,
            Some(Sent::Denied) => Verdict::Release,
            Some(Sent::Excused) => Verdict::Defer { until_ms: self.connector.engine().now_ms() + EXCUSED_BACKOFF_MS },
            None => Verdict::Nack(self.connector.config().nack_backoff()),
        };
        let pushed = matches!(verdict, Verdict::Ack);
        let (pacing, now) = (&mut *self.pacing.lock(), Instant::now());
        if pacing.url == entry.subscription.push_config.endpoint {
            let is_backing_off = pacing.not_before > now;
            pacing.window.answered(pushed, is_backing_off);
            if pushed || !is_backing_off {
                pacing.not_before = now + pacing.window.pause();
            }
        }
        vec![verdict]
    }
}

impl Endpoint {
    pub fn new(connector: Arc<Connector>, outside: Arc<Outside>, state: &Arc<SubscriptionState>) -> Self {
        let (url, window, clock) = (String::new(), Window::default(), connector.delivery.clock_moves());
        let pacing = Mutex::new(Pacing { url, window, not_before: Instant::now(), held_until: Instant::now(), clock });
        let registration = state.activity.connect(None, connector.engine().now_ms());
        Self { connector, outside, state: state.clone(), pacing, target: Mutex::default(), _registration: registration }
    }

    /// The error says why nothing may be sent to this URL.
    fn target(&self, url: &str) -> Result<Arc<Target>, Failed> {
        let mut cached = self.target.lock();
        if let Some((_, target)) = cached.as_ref().filter(|(known, _)| known == url) {
            return Ok(target.clone());
        }
        let invalid = |error: String| Failed::new(PushAnswer::Internal, format!("the endpoint is not a valid URL: {error}"));
        let parsed = reqwest::Url::parse(url).map_err(|error| invalid(error.to_string()))?;
        self.outside.guard.check(&parsed).map_err(|refused| Failed::denied(&refused))?;
        let target = Arc::new(Target::new(parsed).map_err(|error| invalid(error.to_string()))?);
        *cached = Some((url.to_owned(), target.clone()));
        Ok(target)
    }

    /// Starts no request for this long, unless the subscription has moved to another URL.
    fn hold(&self, url: &str, delay: Duration) {
        let mut pacing = self.pacing.lock();
        if pacing.url == url {
            pacing.held_until = pacing.held_until.max(Instant::now() + delay);
        }
    }

    /// Returns `None` for a failed delivery attempt.
    async fn push(&self, entry: &SubscriptionEntry, leased: Leased, permit: Permit, term: &Arc<Term>) -> Option<Sent> {
        let (name, meter) = (&entry.subscription.name, &self.state.meter);
        let trace = self.connector.tracer().and_then(|tracer| {
            let trace = tracer.start(None, Operation::PUSH, name.project(), name.id(), [Origin::of(&leased.message)])?;
            Some((trace, facts(&leased.message, leased.delivery_attempt)))
        });
        let began = Instant::now();
        let pushed = self.post(entry, leased, permit, term, trace.as_ref().and_then(|(trace, _)| trace.span_context())).await;
        if let Ok(Sent::Withdrawn) = pushed {
            return Some(Sent::Withdrawn);
        }
        if let Some((trace, facts)) = trace {
            trace.end(|_| facts.clone(), pushed.as_ref().err().map(|failed| (failed.answer.label(), failed.why.as_str())));
        }
        meter.push_latency.observe(began.elapsed());
        meter.pushed(pushed.as_ref().map_or_else(|failed| failed.answer, |_| PushAnswer::Acknowledged));
        let Err(Failed { answer, status, why, is_denied }) = pushed else { return Some(Sent::Acknowledged) };
        self.state.activity.push_failed(entry.version, answer, status, &why, self.connector.engine().now_ms());
        if self.state.warnings.is_due() {
            tracing::warn!(subscription = %name, "pushes fail: {why}");
        } else {
            tracing::debug!(subscription = %name, "a push failed: {why}");
        }

        let may_dead_letter = entry.subscription.dead_letter_policy.is_some();
        if status.is_some() && may_dead_letter && self.outside.issuer.is_in_doubt(&entry.subscription).await {
            return Some(Sent::Excused);
        }
        is_denied.then_some(Sent::Denied)
    }

    async fn post(
        &self,
        entry: &SubscriptionEntry,
        leased: Leased,
        mut permit: Permit,
        term: &Arc<Term>,
        trace: Option<SpanContext>,
    ) -> Result<Sent, Failed> {
        let (subscription, outside) = (&entry.subscription, &self.outside);
        let failed = Failed::new;
        let internal = |why: String| failed(PushAnswer::Internal, why);
        let unreadable = || internal(format!("the stored message {} can't be read", leased.token.sequence));
        let (mut headers, body) =
            request::build(subscription, &leased, self.connector.config().emulator).ok_or_else(unreadable)?;
        drop(leased);
        match outside.issuer.bearer_token(subscription).await {
            Ok(Some(token)) => _ = headers.insert(header::AUTHORIZATION, token),
            Ok(None) => {}
            Err(error) => return Err(internal(format!("no token: {}", error.internal().unwrap_or("the broker is busy")))),
        }
        // An attribute of that name is the publisher's own affair.
        if let Some(span) = trace {
            telemetry::inject(span, &mut headers);
        }
        let target = self.target(&subscription.push_config.endpoint)?;

        let buffered = REQUEST_BYTES + body.len().min(BUFFERED_BYTES);
        let (body, revoked) = if body.len() > CHUNK_BYTES {
            let unsent = permit.split(permit.size().saturating_sub(buffered));
            let mut transfer = Transfer::new(Chunks::copy_of(&body), Some(unsent), (|| {}) as fn());
            drop(body);
            let revoked = transfer.revoked();
            (Body::Large(transfer), Some(revoked))
        } else {
            permit.resize(buffered);
            (Body::Small(body.into()), None)
        };
        if !permit.prolong().await {
            return Ok(Sent::Withdrawn);
        }

        let contact = client::Contact::default();
        let timed_out = |why: String| {
            if contact.has_connected() {
                failed(PushAnswer::DeadlineExceeded, why)
            } else {
                // With this prefix, the diagnosis knows that the text does not come from the endpoint.
                failed(PushAnswer::Unreachable, format!("{CONNECT_ERROR}: the attempt to connect timed out"))
            }
        };

        let response = tokio::select! {
            biased;
            Some(revoked) = OptionFuture::from(revoked) => return match revoked {
                Revoked::ForWaiter => Ok(Sent::Withdrawn),
                Revoked::Stalled => Err(timed_out("the endpoint stopped reading the request".into())),
            },
            response = tokio::time::timeout(timeout(entry), outside.client.post(&target, headers, body, term, &contact)) => response,
        };
        let response = match response {
            Ok(Ok(response)) => response,
            Ok(Err(error)) if term.has_ended() && !error.is_connect() => return Ok(Sent::Withdrawn),
            Ok(Err(error)) if client::is_timeout(&error) => return Err(timed_out(with_causes(&error))),
            Ok(Err(error)) => {
                let unreachable = || failed(PushAnswer::Unreachable, with_causes(&error));
                return Err(client::refusal(&error).map_or_else(unreachable, Failed::denied));
            }
            Err(_) => return Err(timed_out("the request timed out at the ack deadline".into())),
        };

        permit.note_response(timeout(entry));

        let status = response.status();
        let delay = response::retry_after(&response);
        if let Some(delay) = delay {
            self.hold(&subscription.push_config.endpoint, delay);
        }
        response::discard(response.into_body()).await;

        if !request::acknowledges(status.as_u16()) {
            let pause = delay.map(|delay| format!("; Retry-After pauses pushes for {delay:.0?}")).unwrap_or_default();
            let why = format!("the endpoint returned {status}{pause}");
            return Err(Failed { status: Some(status.as_u16()), ..failed(PushAnswer::of_status(status.as_u16()), why) });
        }
        Ok(Sent::Acknowledged)
    }
}
