//! One push: transforms, the HTTP request, and its metrics and span.

use std::{sync::Arc, time::Duration};

use http::header;
use opentelemetry::trace::SpanContext;
use tokio::time::Instant;

use super::{guard::Guard, issuer::Issuer, request};
use crate::{
    broker::{LeaseToken, Leased},
    connector::{
        Connector, SubscriptionEntry,
        meters::{Delivery, PushAnswer, SubscriptionMeter},
        traces::facts,
        traffic::Flow,
    },
    model::text::with_causes,
    telemetry::{self, Operation, Origin},
};

/// What came of one push.
pub(super) type Pushed = Result<(), Failed>;

/// Why a push was no success.
pub(super) struct Failed {
    /// For the meters.
    answer: PushAnswer,
    /// The HTTP status, if the endpoint responded.
    status: Option<u16>,
    /// For the log.
    pub why: String,
    /// The message to give back; none when it was given back.
    pub token: Option<LeaseToken>,
}

/// How this node reaches endpoints.
pub struct Outside {
    pub client: reqwest::Client,
    pub guard: Guard,
    pub issuer: Arc<Issuer>,
}

/// How long the endpoint has to respond.
pub(super) fn timeout(entry: &SubscriptionEntry) -> Duration {
    Duration::from_secs(u64::from(entry.subscription.ack_deadline_seconds))
}

/// Returns `None` if a filter or transform left nothing to push.
pub(super) async fn deliver(
    connector: &Connector,
    outside: &Outside,
    entry: &SubscriptionEntry,
    meter: &SubscriptionMeter,
    leased: Leased,
) -> Option<Pushed> {
    let internal = |error: String| Failed { answer: PushAnswer::Internal, status: None, why: error, token: None };
    let leased = match connector.deliverable(entry, vec![leased]).await {
        Ok(leased) => leased.into_iter().next(),
        Err(error) => return Some(Err(internal(error.to_string()))),
    };
    // Dropped or failed, and settled as such.
    let leased = leased?;
    meter.sent(Delivery::Push, 1, leased.message.len() as u64);
    connector.traffic.add(entry.queue.incarnation, Flow::Delivered, 1);
    let name = &entry.subscription.name;
    let created = [Origin::of(&leased.message)];
    let trace = connector.tracer().and_then(|tracer| tracer.start(None, Operation::PUSH, name.project(), name.id(), created));
    let began = Instant::now();
    let pushed = post(outside, entry, &leased, timeout(entry), trace.as_ref().and_then(|trace| trace.span_context())).await;
    if let Some(trace) = trace {
        let failed = pushed.as_ref().err().map(|failed| (failed.answer.label(), failed.why.as_str()));
        trace.end(|_| facts(&leased.message, leased.delivery_attempt), failed);
    }
    meter.push_latency.observe(began.elapsed());
    meter.pushed(pushed.as_ref().map_or_else(|failed| failed.answer, |()| PushAnswer::Acknowledged));
    connector.traffic.add(entry.queue.incarnation, Flow::Acknowledged, usize::from(pushed.is_ok()));
    if let Err(Failed { answer, status, why, .. }) = &pushed {
        connector.activity(&entry.queue).push_failed(entry, *answer, *status, why, connector.broker().now_ms());
    }
    Some(pushed)
}

/// Posts a message. Whatever keeps the endpoint from being asked is as bad as a refusal.
async fn post(
    outside: &Outside,
    entry: &SubscriptionEntry,
    leased: &Leased,
    timeout: Duration,
    trace: Option<SpanContext>,
) -> Pushed {
    let subscription = &entry.subscription;
    let failed = |answer: PushAnswer, why: String| Failed { answer, status: None, why, token: Some(leased.token) };
    let internal = |why: String| failed(PushAnswer::Internal, why);
    let unreadable = || internal(format!("the stored message {} can't be read", leased.token.sequence));
    let (mut headers, body) = request::build(subscription, leased).ok_or_else(unreadable)?;
    match outside.issuer.authorization(subscription).await {
        Ok(Some(token)) => _ = headers.insert(header::AUTHORIZATION, token),
        Ok(None) => {}
        Err(error) => return Err(internal(format!("no token: {}", error.internal().unwrap_or("the broker is busy")))),
    }
    // An attribute of that name is the publisher's own affair.
    if let Some(span) = trace {
        telemetry::inject(span, &mut headers);
    }
    let url = reqwest::Url::parse(&subscription.push_config.endpoint);
    let url = url.map_err(|error| internal(format!("the endpoint is not a valid URL: {error}")))?;
    outside.guard.check(&url).map_err(|refused| internal(refused.to_string()))?;
    match outside.client.post(url).headers(headers).body(body).timeout(timeout).send().await {
        // The status alone decides; the body is not read.
        Ok(response) if request::acknowledges(response.status().as_u16()) => Ok(()),
        Ok(response) => {
            let status = response.status();
            let failed = failed(PushAnswer::of_status(status.as_u16()), format!("the endpoint returned {status}"));
            Err(Failed { status: Some(status.as_u16()), ..failed })
        }
        Err(error) => {
            let answer = if error.is_timeout() {
                PushAnswer::DeadlineExceeded
            } else if error.is_builder() {
                PushAnswer::Internal
            } else {
                PushAnswer::Unreachable
            };
            Err(failed(answer, with_causes(&error.without_url())))
        }
    }
}
