//! The state of all subscriptions and of the installation, and the list of nodes.

use std::sync::Arc;

use axum::{
    Extension, Json,
    extract::{Query, State},
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{ApiError, Viewer};
use crate::{
    admin::{
        Admin,
        access::Visible,
        auth::operators::Operator,
        diagnosis::{installation::FULL_WAIT, storage},
    },
    connector::{Connector, diagnosis::topic, monitor::inventory::TopicSummary},
    model::access::Permission,
};

pub(super) async fn diagnosis(State(admin): State<Arc<Admin>>, viewer: Viewer) -> Result<Json<Value>, ApiError> {
    let visible = viewer.access.visible("subscriptions");
    let (mut items, survey) = admin.surveys.complete(&viewer.connector, &visible).await?;
    let checked = items.len();
    items.retain(|item| survey.state(item).needs_attention());
    items.sort_by_key(|item| survey.state(item));
    let subscriptions = items.iter().filter_map(|item| {
        let mut entry = json!(**survey.status(item)?);
        entry["subscription"] = item.summary.name.as_str().into();
        entry["backlog_messages"] = item.stats.as_ref().map(|stats| stats.undelivered_messages).into();
        entry["scheduled_messages"] = item.stats.as_ref().map(|_| item.scheduled).into();
        Some(entry)
    });
    let subscriptions: Vec<_> = subscriptions.collect();
    let storage = storage::list_if_short(&admin, &viewer.connector, &viewer.access, &|_| true).await;
    let nodes = if viewer.access.sees_installation() { &survey.nodes[..] } else { &[] };
    Ok(Json(json!({
        "checked": checked,
        "may_list": !visible.is_empty(),
        "incomplete": survey.pending.len(),
        "subscriptions": subscriptions,
        "topics": topics_with_findings(&viewer.connector, &viewer.access.visible("topics")),
        "quotas": admin.quotas(&survey.quotas, &visible),
        "storage": storage,
        "nodes": nodes,
    })))
}

fn topics_with_findings(connector: &Connector, visible: &Visible) -> Vec<Value> {
    let topics: Vec<_> = connector.monitor.inventory.resources().topics.values().cloned().collect();
    let entry = |summary: &Arc<TopicSummary>| {
        let findings = topic::findings(&summary.settings);
        (!findings.is_empty()).then(|| json!({"topic": summary.name.as_str(), "findings": findings}))
    };
    topics.iter().filter(|summary| visible.contains(summary.name.project())).filter_map(entry).collect()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Selection {
    project: Option<String>,
}

pub(super) async fn storage(viewer: Viewer, Query(selection): Query<Selection>) -> Result<Json<Value>, ApiError> {
    if let Some(project) = &selection.project {
        for permission in [Permission::SubscriptionsList, Permission::SubscriptionsGet] {
            viewer.access.require(permission, &format!("projects/{project}")).await?;
        }
    }

    let is_selected = |project: &str| selection.project.as_ref().is_none_or(|selected| selected == project);
    Ok(Json(json!({
        "storage": storage::list(&viewer.connector, &viewer.access, &is_selected).await?,
        "may_list": !viewer.access.visible("subscriptions").is_empty(),
    })))
}

/// Unlike the other routes, it responds before the broker has been opened.
pub(super) async fn installation(State(admin): State<Arc<Admin>>, operator: Option<Extension<Operator>>) -> Json<Value> {
    let access = Operator::access_of(operator.as_deref());
    Json(json!({"findings": admin.diagnose_installation(&access, FULL_WAIT).await}))
}

pub(super) async fn nodes(viewer: Viewer) -> Result<Json<Value>, ApiError> {
    Ok(Json(json!({"nodes": viewer.connector.diagnostics.observations().await?.nodes})))
}
