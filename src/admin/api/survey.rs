//! The state of all subscriptions and of the installation, and the list of nodes.

use std::sync::Arc;

use axum::{Extension, Json, extract::State};
use serde_json::{Value, json};

use super::{ApiError, Viewer};
use crate::{
    admin::{Admin, access::Visible, auth::operators::Operator, installation::FULL_WAIT},
    connector::{
        Connector,
        operations::diagnosis::{Finding, causes},
    },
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
    let nodes = if viewer.access.sees_installation() { &survey.nodes[..] } else { &[] };
    Ok(Json(json!({
        "checked": checked,
        "incomplete": survey.pending.len(),
        "subscriptions": subscriptions,
        "topics": incomplete_topics(&viewer.connector, &viewer.access.visible("topics")),
        "quotas": admin.quotas(&survey.quotas, &visible),
        "nodes": nodes,
    })))
}

/// Such a topic may have no subscription yet whose diagnosis would report it.
fn incomplete_topics(connector: &Connector, visible: &Visible) -> Vec<Value> {
    let finding = Finding {
        cause: causes::TOPIC_INCOMPLETE,
        severity: "error",
        summary: "The topic rejects publishes until an undo, a restore or an apply has finished.".into(),
        evidence: Vec::new(),
    };

    let resources = connector.monitor.inventory.resources();
    let topics = resources.topics.values().filter(|topic| topic.is_incomplete && visible.contains(topic.name.project()));
    topics.map(|topic| json!({"topic": topic.name.as_str(), "findings": [finding]})).collect()
}

/// Unlike the other routes, it responds before the broker has been opened.
pub(super) async fn installation(State(admin): State<Arc<Admin>>, operator: Option<Extension<Operator>>) -> Json<Value> {
    let access = Operator::access_of(operator.as_deref());
    Json(json!({"findings": admin.diagnose_installation(&access, FULL_WAIT).await}))
}

pub(super) async fn nodes(viewer: Viewer) -> Result<Json<Value>, ApiError> {
    Ok(Json(json!({"nodes": viewer.connector.operations.observations().await?.nodes})))
}
