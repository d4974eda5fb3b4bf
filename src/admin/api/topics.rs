//! The diagnosis of a topic, with the subscriptions that its labels will expire.

use std::sync::Arc;

use axum::extract::{Path, State};

use super::{
    ApiError, Sorted, Viewer,
    responses::{ExpiringSubscription, ExpiryForecast, Finding, Quota, TopicDiagnosis},
};
use crate::{
    admin::{
        Admin,
        diagnosis::storage::{self, timestamp},
    },
    connector::{diagnosis::topic, expiry::leftovers::Forecast},
    model::TopicName,
};

const MAX_LISTED: usize = 1000;

pub(super) async fn diagnosis(
    State(admin): State<Arc<Admin>>,
    Viewer { connector, access, .. }: Viewer,
    Path((project, id)): Path<(String, String)>,
) -> Result<Sorted<TopicDiagnosis>, ApiError> {
    let name = TopicName::new(&project, &id)?;
    let (stored, _) = connector.resources.records.read_stored_topic(&name).await?;
    let forecast = connector.expiry.forecast_expiry(&stored).await?;

    let mut findings = topic::findings(&stored, connector.encryption());
    findings.extend(forecast.as_ref().and_then(|forecast| topic::suspended_expiry(&forecast.gaps)));

    connector.monitor.inventory.sync().await?;
    let visible = access.visible("subscriptions");
    let mut quotas = admin.quotas(&admin.surveys.recent(&connector).await.quotas, &visible);
    quotas.retain(|status| status.project == project && status.kind.is_storage());

    Ok(Sorted(TopicDiagnosis {
        topic: name.to_string(),
        findings: findings.into_iter().map(Finding::from).collect(),
        expiry: forecast.map(|forecast| expiry(forecast, visible.contains(&project))),
        quotas: quotas.into_iter().map(Quota::from).collect(),
        storage: storage::list_if_short(&admin, &connector, &access, &|other| other == project).await,
    }))
}

fn expiry(Forecast { expiry, subscriptions, disturbed_ms, .. }: Forecast, is_visible: bool) -> ExpiryForecast {
    let listed = subscriptions.iter().take(if is_visible { MAX_LISTED } else { 0 }).map(|(name, last, deadline_ms)| {
        ExpiringSubscription {
            subscription: name.to_string(),
            in_use: last.is_open,
            last_use_time: timestamp(last.used_ms),
            expire_time: deadline_ms.and_then(timestamp),
        }
    });
    let listed: Vec<_> = listed.collect();

    ExpiryForecast {
        after_seconds: expiry.period_ms / 1000,
        prefix: expiry.prefix,
        restart_time: timestamp(disturbed_ms).filter(|_| disturbed_ms > expiry.since_ms),
        omitted: subscriptions.len() - listed.len(),
        subscriptions: listed,
    }
}
