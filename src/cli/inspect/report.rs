//! Describes a subscription's backlog, on any broker.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use serde_json::Value;

use crate::{
    broker::{DeliveryState, Engine, EngineError, Kind, PeekRequest, engine::room::Room},
    cli::admin_client::{AdminClient, AdminEndpoint, escape},
    connector::{catalog::queue_ref, operations::backlog::Schedule, record},
    model::{EncodedMessage, Subscription},
    settings::Config,
};

/// How many of the oldest messages are listed.
const MAX_MESSAGES: usize = 10;
const MAX_PEEKED_BYTES: u64 = 16 << 20;
const ADMIN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReportError {
    #[error("there is no such subscription")]
    NotFound,
    #[error("{} is not a data directory", .0.display())]
    NoDataDirectory(PathBuf),
    #[error(transparent)]
    Broker(EngineError),
    /// The broker could not be opened, and the node that may have it open could not be asked.
    #[error("{broker}; admin endpoint {admin}: {source}")]
    Unreachable { broker: EngineError, admin: SocketAddr, source: Box<dyn std::error::Error> },
}

/// Reads the broker, or asks the node's admin endpoint where only that node can open the data.
pub(super) async fn describe(config: &Config, name: &str) -> Result<String, ReportError> {
    let explain =
        |error: EngineError| if error == EngineError::Gone { ReportError::NotFound } else { ReportError::Broker(error) };
    let engine = config.broker.engine();
    if let Some(described) = engine.describe(name).await {
        return described.map_err(explain);
    }
    let opened = match engine.data_directory() {
        Some(directory) if !directory.is_dir() => return Err(ReportError::NoDataDirectory(directory.to_owned())),
        _ => engine.open_read_only().await,
    };
    match (opened, config.admin.address) {
        (Ok(opened), _) => {
            let described = from_broker(opened.broker.as_ref(), name).await;
            opened.close().await;
            described.map_err(explain)
        }
        (Err(error @ EngineError::Unavailable(_)), Some(admin)) if !engine.is_external() => from_node(config, admin, name)
            .await
            .map_err(|source| ReportError::Unreachable { broker: error, admin, source })?
            .ok_or(ReportError::NotFound),
        (Err(error), _) => Err(explain(error)),
    }
}

fn row(label: &str, value: impl std::fmt::Display) -> String {
    format!("{label:<42} {value}\n")
}

async fn from_broker(broker: &dyn Engine, name: &str) -> Result<String, EngineError> {
    let found = broker.get(Kind::Subscription, name).await?.ok_or(EngineError::Gone)?;
    let subscription: Subscription =
        record::decode(&found).map_err(|error| EngineError::Corrupt(error.internal().unwrap_or_default().to_owned()))?;
    let queue = queue_ref(&subscription);
    let (stats, now_ms) = (broker.stats(&queue).await?, broker.now_ms());
    let oldest = stats.oldest_unacked_ms.map(|ms| format!("published {} s ago", now_ms.saturating_sub(ms) / 1000));
    let mut rows = vec![
        row("subscription", name),
        row("unacknowledged", format!("{} messages, {} bytes", stats.undelivered_messages, stats.backlog_bytes)),
        row("leased", stats.outstanding_messages),
        row("oldest unacknowledged message", oldest.as_deref().unwrap_or("none")),
        row("acknowledged and retained", stats.retained_acked_messages),
        row("in retry backoff", stats.delayed_messages),
        row("dead letters", stats.dead_letters),
    ];
    let request = PeekRequest { queue, from: 0, max_messages: MAX_MESSAGES, max_bytes: MAX_PEEKED_BYTES };
    let schedule = Schedule::new(&subscription, now_ms);
    for peeked in broker.peek(request, Room::unlimited()).await?.value.messages {
        let (id, publish_time_ms) = EncodedMessage::sealed(&peeked.message).unwrap_or_default();
        let message = EncodedMessage::scan_system(peeked.message.clone()).ok();
        let due_ms = message.and_then(|message| schedule.due_ms(&message, publish_time_ms, peeked.standing, peeked.failures));
        let state = match peeked.standing {
            _ if due_ms.is_some() => format!("scheduled, {} s left", (due_ms.unwrap_or(now_ms) - now_ms) / 1000),
            DeliveryState::Waiting => "available".to_owned(),
            DeliveryState::InLine => "queued behind its ordering key".to_owned(),
            DeliveryState::Delayed { until_ms } => format!("in backoff, {} s left", until_ms.saturating_sub(now_ms) / 1000),
            DeliveryState::Leased { deadline_at_ms, .. } => {
                format!("in flight, {} s left", deadline_at_ms.saturating_sub(now_ms) / 1000)
            }
            DeliveryState::Dead => "waiting for the dead-letter topic".to_owned(),
        };
        rows.push(row(&format!("message {id}"), format!("{state}; {} failed attempts", peeked.failures)));
    }
    Ok(rows.concat())
}

/// Returns `None` if the node has no such subscription.
async fn from_node(config: &Config, admin: SocketAddr, name: &str) -> Result<Option<String>, Box<dyn std::error::Error>> {
    let client = AdminClient::anonymous(&AdminEndpoint::default(), config)?;
    let request = client.request(http::Method::GET, &format!("/drained?timeout=0s&subscription={}", escape(name)));
    let response = request.timeout(ADMIN_TIMEOUT).send().await?;
    let status = response.status();
    if status == http::StatusCode::NOT_FOUND {
        return Ok(None);
    }
    let body: Value = serde_json::from_slice(&response.bytes().await?).unwrap_or_default();
    let count = |field: &str| body["subscriptions"][0][field].as_u64().ok_or_else(|| format!("unexpected response ({status})"));
    let (waiting, leased, scheduled) = (count("waiting")?, count("leased")?, count("scheduled")?);
    let rows = [
        row("subscription", name),
        row("reported by", admin),
        row("unacknowledged", format!("{} messages", waiting + leased + scheduled)),
        row("leased", leased),
    ];
    Ok(Some(rows.concat()))
}
