//! Diagnosis, consumers, message search and redrive.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Path, Query, State},
};
use serde::Deserialize;
use tonic::Code;

use super::{
    ApiError, Authorized, Reader, Sorted, Viewer, message,
    responses::{Finding, Messages, SubscriptionDiagnosis},
};
use crate::{
    admin::{
        Admin,
        audit::finish,
        diagnosis::{diagnose, hide_principals, storage},
    },
    audit::method,
    connector::{
        diagnosis::{Consumers, Diagnosis},
        peek::MAX_FOUND,
        replay::{Destination, Redriven},
        selector::{Criteria, Selector},
    },
    model::{SubscriptionName, TopicName, access::Permission},
};

const DEFAULT_LIMIT: usize = 20;

type ResourcePath = Path<(String, String)>;

pub(super) async fn diagnosis(
    State(admin): State<Arc<Admin>>,
    viewer: Viewer,
    Path((project, id)): ResourcePath,
) -> Result<Sorted<SubscriptionDiagnosis>, ApiError> {
    let Viewer { connector, access, operator, peer } = viewer;
    let name = SubscriptionName::new(&project, &id)?;
    let Diagnosis { subscription, findings, backlog, consumers, nodes, unreachable_nodes, .. } =
        diagnose(&admin, &connector, operator.as_ref(), peer, &name).await?;
    let findings = findings.into_iter().map(Finding::from).collect();

    let entry = connector.resources.subscription(&name).await?;
    let is_related = |other: &str| other == project || other == entry.subscription.topic.project();
    let storage = storage::list_if_short(&admin, &connector, &access, &is_related).await;
    Ok(Sorted(SubscriptionDiagnosis { subscription, findings, backlog, consumers, nodes, unreachable_nodes, storage }))
}

pub(super) async fn consumers(viewer: Viewer, Path((project, id)): ResourcePath) -> Result<Json<Consumers>, ApiError> {
    let name = SubscriptionName::new(&project, &id)?;
    let mut listed = viewer.connector.diagnostics.consumers(&name).await?;
    hide_principals(&mut listed.consumers, viewer.operator.as_ref());
    Ok(Json(listed))
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Search {
    from: u64,
    limit: Option<usize>,
    contains: String,
    filter: String,
    ordering_key: String,
    /// Separated by commas.
    message_id: String,
}

pub(super) async fn messages(
    Reader(caller): Reader,
    Path((project, id)): ResourcePath,
    Query(search): Query<Search>,
) -> Result<Sorted<Messages>, ApiError> {
    let name = SubscriptionName::new(&project, &id)?;
    let Search { from, limit, contains, filter, ordering_key, message_id } = search;
    let limit = limit.unwrap_or(DEFAULT_LIMIT);
    if !(1..=MAX_FOUND).contains(&limit) {
        return Err(ApiError::bad(format!("limit must be from 1 to {MAX_FOUND}.")));
    }
    let message_ids = message_id.split_terminator(',').map(str::to_owned).collect();
    let selector = Selector::new(Criteria { contains, filter, ordering_key, message_ids })?;
    let found = caller.connector.operations.search(&name, &selector, from, limit).await?;
    caller.audit((method::VIEW_MESSAGES, "peek"), name.as_str()).finish(Code::Ok, &format!("{} messages", found.messages.len()));
    let schedule = caller.connector.operations.schedule(&name).await?;
    let mut messages = Vec::with_capacity(found.messages.len());
    for peeked in &found.messages {
        messages.push(message::peeked(&caller, peeked, &schedule).await);
    }
    Ok(Sorted(Messages { messages, next: found.next, scanned: found.scanned, unsearched: found.unsearched }))
}

/// Unknown fields are rejected, because a misspelled criterion would select every message.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Redrive {
    to: Option<String>,
    limit: Option<usize>,
    cutoff_ms: Option<u64>,
    contains: String,
    filter: String,
    ordering_key: String,
    message_ids: Option<Vec<String>>,
}

pub(super) async fn redrive(
    caller: Authorized,
    Path((project, id)): ResourcePath,
    Json(request): Json<Redrive>,
) -> Result<Json<Redriven>, ApiError> {
    let name = SubscriptionName::new(&project, &id)?;
    let Redrive { to, limit, cutoff_ms, contains, filter, ordering_key, message_ids } = request;
    let to = to.unwrap_or_else(|| "source_subscription".into());
    let destination = match to.as_str() {
        "source_subscription" => Destination::SourceSubscription,
        "source_topic" => Destination::SourceTopic,
        topic => Destination::Topic(
            TopicName::parse(topic)
                .map_err(|_| ApiError::bad("to must be source_subscription, source_topic or a full topic name."))?,
        ),
    };
    if let Destination::Topic(topic) = &destination {
        caller.access.require(Permission::TopicsPublish, topic.as_str()).await?;
    }

    if message_ids.as_ref().is_some_and(Vec::is_empty) {
        return Err(ApiError::bad("message_ids is empty. Omit it to select messages regardless of their IDs."));
    }
    let selector = Selector::new(Criteria { contains, filter, ordering_key, message_ids: message_ids.unwrap_or_default() })?;
    // A task, so that the audit record has the outcome even if the client disconnects.
    let task = crate::util::task::spawn(async move {
        let pending = caller.audit((method::REDRIVE, "redrive"), name.as_str());
        let redriver = caller.access.redriver(&caller.connector, &pending.record);
        let result = caller
            .connector
            .operations
            .redrive_until(&name, destination, selector, limit.unwrap_or(usize::MAX), cutoff_ms, Some(redriver))
            .await;

        finish(pending, result, |done| format!("{} moved to {to}, {} failed", done.moved, done.failed))
    });
    Ok(Json(task.await.map_err(|error| crate::connector::ConnectorError::Internal(error.to_string()))??))
}
