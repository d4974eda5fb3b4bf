//! Logs the effective durability when the broker opens and whenever it changes.

use std::{sync::Weak, time::Duration};

use crate::broker::{Engine, Guarantee};

const INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn log_changes(broker: Weak<dyn Engine>) {
    let mut logged: Option<Guarantee> = None;
    while let Some(current) = broker.upgrade().map(|broker| broker.guarantee()) {
        if logged.as_ref() != Some(&current) {
            tracing::info!(durability = current.to_string(), "effective durability");
            for risk in current.risks.iter().filter(|risk| logged.as_ref().is_none_or(|logged| !logged.risks.contains(risk))) {
                tracing::warn!("{risk}");
            }
            logged = Some(current);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
