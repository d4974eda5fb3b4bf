//! The state of all subscriptions and of the installation, and the list of nodes.

use std::sync::Arc;

use axum::{
    Extension,
    extract::{Query, State},
};
use serde::Deserialize;

use super::{
    ApiError, Sorted, Viewer,
    responses::{Finding, Installation, Nodes, Problem, Quota, Storage, SubscriptionStatus, Survey, TopicFindings},
};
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

pub(super) async fn diagnosis(State(admin): State<Arc<Admin>>, viewer: Viewer) -> Result<Sorted<Survey>, ApiError> {
    let visible = viewer.access.visible("subscriptions");
    let (mut items, survey) = admin.surveys.complete(&viewer.connector, &visible).await?;
    let checked = items.len();
    items.retain(|item| survey.state(item).needs_attention());
    items.sort_by_key(|item| survey.state(item));
    let subscriptions = items.iter().filter_map(|item| {
        let status = survey.status(item)?;
        Some(SubscriptionStatus {
            subscription: item.summary.name.to_string(),
            state: status.state,
            findings: status.findings.iter().map(Problem::from).collect(),
            consumer_count: status.consumer_count,
            backlog_messages: item.stats.as_ref().map(|stats| stats.undelivered_messages),
            scheduled_messages: item.stats.as_ref().map(|_| item.scheduled),
        })
    });
    let subscriptions: Vec<_> = subscriptions.collect();
    let storage = storage::list_if_short(&admin, &viewer.connector, &viewer.access, &|_| true).await;
    Ok(Sorted(Survey {
        checked,
        may_list: !visible.is_empty(),
        incomplete: survey.pending.len(),
        subscriptions,
        topics: topics_with_findings(&viewer.connector, &viewer.access.visible("topics")),
        quotas: admin.quotas(&survey.quotas, &visible).into_iter().map(Quota::from).collect(),
        storage,
        nodes: if viewer.access.sees_installation() { survey.nodes } else { Vec::new() },
    }))
}

fn topics_with_findings(connector: &Connector, visible: &Visible) -> Vec<TopicFindings> {
    let topics: Vec<_> = connector.monitor.inventory.resources().topics.values().cloned().collect();
    let entry = |summary: &Arc<TopicSummary>| {
        let findings: Vec<_> =
            topic::findings(&summary.settings, connector.encryption()).into_iter().map(Finding::from).collect();
        (!findings.is_empty()).then(|| TopicFindings { topic: summary.name.to_string(), findings })
    };
    topics.iter().filter(|summary| visible.contains(summary.name.project())).filter_map(entry).collect()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Selection {
    project: Option<String>,
}

pub(super) async fn storage(viewer: Viewer, Query(selection): Query<Selection>) -> Result<Sorted<Storage>, ApiError> {
    if let Some(project) = &selection.project {
        for permission in [Permission::SubscriptionsList, Permission::SubscriptionsGet] {
            viewer.access.require(permission, &format!("projects/{project}")).await?;
        }
    }

    let is_selected = |project: &str| selection.project.as_ref().is_none_or(|selected| selected == project);
    Ok(Sorted(Storage {
        storage: storage::list(&viewer.connector, &viewer.access, &is_selected).await?,
        may_list: !viewer.access.visible("subscriptions").is_empty(),
    }))
}

/// Unlike the other routes, it responds before the broker has been opened.
pub(super) async fn installation(State(admin): State<Arc<Admin>>, operator: Option<Extension<Operator>>) -> Sorted<Installation> {
    let access = Operator::access_of(operator.as_deref());
    let findings = admin.diagnose_installation(&access, FULL_WAIT).await;
    let connector = admin.connector().filter(|_| access.sees_installation());
    let declared = connector.map(|connector| connector.engine().guarantee().declared).unwrap_or_default();

    Sorted(Installation { findings, declared })
}

pub(super) async fn nodes(viewer: Viewer) -> Result<Sorted<Nodes>, ApiError> {
    Ok(Sorted(Nodes { nodes: viewer.connector.diagnostics.observations().await?.nodes }))
}
