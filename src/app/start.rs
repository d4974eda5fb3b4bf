//! Opens what the server stands on: the broker, and the use cases over it.

use std::{sync::Arc, time::Duration};

use super::{
    Error, encryption, error::broker_error, exports::Exports, node, preload::Preload, pushing::Pushing, rejected_chains, security,
};
use crate::{
    admin::ListenerTls,
    audit::AuditLog,
    broker::{Engine, EngineError, factory},
    budget::Pools,
    connector::{self, Connector, ConnectorConfig, CustomRoles, NodeParts, cluster::pulse::Pulse},
    settings::Config,
    util::retry::Backoff,
};

/// Delays between attempts to reach the broker.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// What a node has before its broker is open.
#[derive(Default)]
pub struct Context {
    /// The port that the API listens on.
    pub port: u16,
    pub pools: Arc<Pools>,
    pub audit_log: AuditLog,
    pub tracer: Option<Arc<crate::telemetry::Tracer>>,
    pub tls: ListenerTls,
    pub start_error: crate::admin::StartError,
}

/// The parts behind the API.
pub struct Core {
    pub broker: Arc<dyn Engine>,
    pub connector: Arc<Connector>,
    pub push: Pushing,
    pub exports: Exports,
    pub preload: Preload,
}

/// Opens everything once.
///
/// # Errors
/// [`Error::Broker`], which [may pass](may_pass) where the broker is another process; [`Error::NodeId`];
/// [`Error::Preload`]; [`Error::Push`].
pub async fn open(config: &Config, context: &Context) -> Result<Core, Error> {
    let engine = config.broker.engine();
    engine.check_url().map_err(Error::BrokerUrl)?;
    config.broker.check_choice().map_err(Error::BrokerUrl)?;
    let exports = Exports::load(config)?;
    let encryption_keys = encryption::load(config)?;
    let signing_secret = security::signing_secret(config)?;

    // The emulator's clock jumps on request, and the leases that this ends must expire.
    let expects_service = !config.connector.emulator;
    let broker = engine.open(&factory::Options { expects_service, ..config.engine_options() }).await?;
    if !config.broker.move_from.as_os_str().is_empty() {
        super::moving::require_moved(broker.as_ref(), &config.broker.move_from).await?;
    }
    let max_life_ms = u64::from(config.connector.max_ack_extension_seconds) * 1000;
    let pulse = if expects_service { Some(Pulse::read(broker.clone(), max_life_ms).await.map_err(broker_error)?) } else { None };
    rejected_chains::check(broker.as_ref(), &context.tls).await?;

    let node_id = node::id(&config.connector.node_id, engine.data_directory()).map_err(Error::NodeId)?;
    let options = ConnectorConfig { node_id, ..config.connector.clone() };
    let parts = NodeParts {
        pools: context.pools.clone(),
        audit_log: context.audit_log.clone(),
        destinations: exports.destinations(),
        tracer: context.tracer.clone(),
        encryption_keys,
        signing_secret,
    };
    let connector = Connector::start(broker.clone(), options, parts).await.map_err(broker_error)?;

    connector::data_id::maintain(broker.clone(), &connector.supervisor).await;

    // Preloaded policies may bind them.
    connector.resources.policies.set_custom_roles(CustomRoles::Defined(security::projects(&config.auth)?.custom_roles()));
    let preload = Preload::run(config, &connector, context.port).await?;

    let push = Pushing::start(config, &connector, context.port)?;
    connector.peers.join(&connector.supervisor).await;
    if let Some(pulse) = pulse {
        pulse.start(&connector.supervisor).await;
    }
    // With its jitter, a stream can then end within the 45 seconds that C# 3.27 counts as a failure.
    if config.connector.stream_close_seconds < 50 {
        tracing::warn!("short streams can stop idle C# subscribers: set STREAM_CLOSE_SECONDS to 60 or more");
    }
    if config.connector.max_message_bytes > crate::model::limits::MAX_REQUEST_BYTES {
        tracing::warn!("MAX_MESSAGE_BYTES has no effect above its default, because a publish request is limited to 10 MB");
    }

    encryption::follow(config, &connector);
    Ok(Core { broker, connector, push, exports, preload })
}

/// Opens everything, however often it takes.
///
/// # Errors
/// Only what does not pass by waiting.
pub async fn open_patiently(config: &Config, context: &Context) -> Result<Core, Error> {
    let mut backoff = BACKOFF;
    let mut said = String::new();
    loop {
        backoff.wait().await;
        match open(config, context).await {
            Err(error) if may_pass(&error, config) => {
                *context.start_error.lock() = Some(error.to_string());
                if std::mem::replace(&mut said, error.to_string()) != said {
                    tracing::warn!(%error, "still not ready");
                }
            }
            opened => return opened,
        }
    }
}

/// True for a broker that may come back by itself: another process that can't be reached.
pub fn may_pass(error: &Error, config: &Config) -> bool {
    matches!(error.of_broker(), Some(EngineError::Unavailable(_))) && config.broker.engine().is_external()
}
