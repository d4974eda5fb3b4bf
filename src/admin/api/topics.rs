//! The diagnosis of a topic, with the subscriptions that its labels will expire.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Path, State},
};
use serde_json::{Value, json};

use super::{ApiError, Viewer};
use crate::{
    admin::{
        Admin,
        diagnosis::storage::{self, timestamp},
    },
    connector::{diagnosis::topic, resources::leftovers::Forecast},
    model::TopicName,
};

const MAX_LISTED: usize = 1000;

pub(super) async fn diagnosis(
    State(admin): State<Arc<Admin>>,
    Viewer { connector, access, .. }: Viewer,
    Path((project, id)): Path<(String, String)>,
) -> Result<Json<Value>, ApiError> {
    let name = TopicName::new(&project, &id)?;
    let (stored, _) = connector.resources.read_stored_topic(&name).await?;
    let forecast = connector.resources.forecast_expiry(&stored).await?;

    let mut findings = topic::findings(&stored);
    findings.extend(forecast.as_ref().and_then(|forecast| topic::suspended_expiry(&forecast.gaps)));

    connector.monitor.inventory.sync().await?;
    let visible = access.visible("subscriptions");
    let mut quotas = admin.quotas(&admin.surveys.recent(&connector).await.quotas, &visible);
    quotas.retain(|status| status.project == project && status.kind.is_storage());

    Ok(Json(json!({
        "topic": name.as_str(),
        "findings": findings,
        "expiry": forecast.map(|forecast| expiry(forecast, visible.contains(&project))),
        "quotas": quotas,
        "storage": storage::list_if_short(&admin, &connector, &access, &|other| other == project).await,
    })))
}

fn expiry(Forecast { expiry, subscriptions, disturbed_ms, .. }: Forecast, is_visible: bool) -> Value {
    let listed = subscriptions.iter().take(if is_visible { MAX_LISTED } else { 0 }).map(|(name, last, deadline_ms)| {
        json!({
            "subscription": name.as_str(),
            "in_use": last.is_open,
            "last_use_time": timestamp(last.used_ms),
            "expire_time": deadline_ms.and_then(timestamp),
        })
    });
    let listed: Vec<_> = listed.collect();

    json!({
        "after_seconds": expiry.period_ms / 1000,
        "prefix": expiry.prefix,
        "restart_time": timestamp(disturbed_ms).filter(|_| disturbed_ms > expiry.since_ms),
        "omitted": subscriptions.len() - listed.len(),
        "subscriptions": listed,
    })
}
