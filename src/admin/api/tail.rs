//! Live tail, as a stream of JSON lines.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    body::Body,
    extract::{Path, Query, State},
    response::{IntoResponse, Response},
    routing::{MethodRouter, get},
};
use futures::{StreamExt, stream};
use http::{HeaderMap, StatusCode};
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, timeout};
use tonic::Code;

use super::{ApiError, Reader, Viewer, message, responses::TailEvent};
use crate::{
    admin::{
        Admin, auth,
        http::slots::{Slot, Slots},
    },
    audit::method,
    connector::{
        key_uses::KeyInUse,
        operations::tail::{Source, Tail},
        selector::Criteria,
    },
    model::{NameError, SubscriptionName, TopicName, access::Permission},
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Keeps proxies from closing an idle stream, and reveals clients that are gone.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Leaves connections for probes and scrapes.
const MAX_TAILS: usize = 16;
static TAILS: Slots = Slots::new(MAX_TAILS);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Parameters {
    contains: String,
    filter: String,
    ordering_key: String,
}

pub(super) fn of_subscription() -> MethodRouter<Arc<Admin>> {
    route(|project, id| SubscriptionName::new(project, id).map(Source::Subscription))
}

pub(super) fn of_topic() -> MethodRouter<Arc<Admin>> {
    route(|project, id| TopicName::new(project, id).map(Source::Topic))
}

fn route(source: fn(&str, &str) -> Result<Source, NameError>) -> MethodRouter<Arc<Admin>> {
    get(
        move |State(admin): State<Arc<Admin>>,
              Reader(caller): Reader,
              headers: HeaderMap,
              Path((project, id)): Path<(String, String)>,
              Query(parameters): Query<Parameters>| async move {
            open(admin, caller, headers, source(&project, &id)?, parameters).await
        },
    )
}

async fn open(
    admin: Arc<Admin>,
    caller: Viewer,
    headers: HeaderMap,
    source: Source,
    parameters: Parameters,
) -> Result<Response, ApiError> {
    let project = match &source {
        Source::Topic(name) => name.project(),
        Source::Subscription(name) => name.project(),
    };
    let busy = format!("This node already serves {MAX_TAILS} tails, or this project's share of them.");
    let slot = TAILS.take(&caller.access, project).ok_or_else(|| ApiError::new(StatusCode::TOO_MANY_REQUESTS, busy))?;

    let (Parameters { contains, filter, ordering_key }, name) = (parameters, source.name().to_owned());
    let is_topic = matches!(source, Source::Topic(_));

    let tail = Tail::new(
        caller.connector.operations.clone(),
        source,
        Criteria { contains, filter, ordering_key, ..Criteria::default() },
    )
    .await?;
    caller.audit((method::VIEW_MESSAGES, "tail"), &name).finish(Code::Ok, "started");
    let key = caller.access.use_key();
    let mut feed = Feed { admin, caller, headers, name, is_topic, tail, unreachable_nodes: Vec::new(), _slot: slot, _key: key };
    let first = feed.poll().await?;
    let rest = stream::unfold(Some(feed), |feed| async move {
        let mut feed = feed?;
        Some(match feed.next().await {
            Ok(lines) => (lines, Some(feed)),
            Err(error) => (line(&TailEvent::Error { error: error.text }), None),
        })
    });
    let lines = stream::iter([line(&TailEvent::Ready) + &first]).chain(rest);
    let headers = [("content-type", "application/x-ndjson"), ("x-accel-buffering", "no")];
    Ok((headers, Body::from_stream(lines.map(Ok::<_, Infallible>))).into_response())
}

fn line(event: &TailEvent) -> String {
    format!("{}\n", json!(event))
}

struct Feed {
    admin: Arc<Admin>,
    caller: Viewer,
    headers: HeaderMap,
    name: String,
    is_topic: bool,
    tail: Tail,
    unreachable_nodes: Vec<String>,
    _slot: Slot,
    _key: Option<KeyInUse>,
}

impl Feed {
    async fn next(&mut self) -> Result<String, ApiError> {
        let began = Instant::now();
        while began.elapsed() < HEARTBEAT_INTERVAL {
            if timeout(POLL_INTERVAL, self.caller.connector.stopping()).await.is_ok() {
                return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "The node is shutting down."));
            }

            let access =
                auth::current_access(&self.admin, self.caller.operator.as_ref(), &self.headers, self.caller.peer).await?;
            let revoked = || ApiError::new(StatusCode::UNAUTHORIZED, "The session has ended or the password has changed.");
            self.caller.access = access.ok_or_else(revoked)?;
            if self.is_topic {
                self.caller.access.require(Permission::TopicsAttachSubscription, &self.name).await?;
            } else {
                self.caller.access.require_stored_messages(&self.name).await?;
            }

            let lines = self.poll().await?;
            if !lines.is_empty() {
                return Ok(lines);
            }
        }
        Ok(line(&TailEvent::Heartbeat))
    }

    async fn poll(&mut self) -> Result<String, ApiError> {
        let (batch, mut lines) = (self.tail.poll().await?, String::new());
        for (publish_time_ms, id, message) in &batch.messages {
            let message = message::published(&self.caller, &id.to_string(), *publish_time_ms, message).await;
            lines += &line(&TailEvent::Message { message: Box::new(message) });
        }
        if batch.skipped > 0 {
            lines += &line(&TailEvent::Skipped { count: batch.skipped });
        }
        if batch.unsearched > 0 {
            lines += &line(&TailEvent::Unsearched { count: batch.unsearched });
        }
        for node in batch.unreachable_nodes.iter().filter(|node| !self.unreachable_nodes.contains(node)) {
            lines += &line(&TailEvent::Unreachable { node: node.clone() });
        }
        self.unreachable_nodes = batch.unreachable_nodes;
        Ok(lines)
    }
}
