//! Opens what the server stands on: the broker, and the use cases over it.

use std::{sync::Arc, time::Duration};

use super::{
    Error,
    emulator::{faults::Faults, inject::Injector},
    exports::Exports,
    node, preload,
    pushing::Pushing,
    security,
};
use crate::{
    api::grpc::{self, Gate},
    audit::AuditLog,
    broker::{BrokerError, Engine},
    connector::{self, Connector, CustomRoles, Options},
    model::budget::Pools,
    retry::Backoff,
    server::dispatch::Services,
    settings::Settings,
};

/// Delays between attempts to reach the broker.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The parts behind the API.
pub struct Core {
    pub broker: Arc<dyn Engine>,
    pub connector: Arc<Connector>,
    pub push: Pushing,
    pub exports: Exports,
    /// Identifies the broker's data at the time of preloading.
    pub preload_marker: Option<bytes::Bytes>,
}

/// Opens everything once. `port` is the one that the server listens on.
///
/// # Errors
/// [`Error::Broker`], which [may pass](may_pass) where the broker is another process; [`Error::NodeId`];
/// [`Error::Preload`]; [`Error::Push`].
pub async fn open(settings: &Settings, port: u16, pools: &Arc<Pools>, audit_log: &AuditLog) -> Result<Core, Error> {
    let engine = settings.broker.engine();
    engine.check_url().map_err(Error::BrokerUrl)?;
    let exports = Exports::load(settings)?;
    let broker = engine.open(&settings.engine_options()).await?;
    let node_id = node::id(&settings.connector.node_id, engine.data_directory()).map_err(Error::NodeId)?;
    let options = Options { node_id, ..settings.connector.clone() };
    let connector = Connector::start_with_pools(broker.clone(), options, pools.clone()).await;
    let connector = connector.map_err(|error| Error::Broker(broker_error(error)))?;
    connector.resources.use_audit_log(audit_log.clone());
    // Preloaded policies may bind them.
    connector.resources.set_custom_roles(CustomRoles::Defined(security::projects(&settings.auth)?.custom_roles()));
    exports.attach(&connector);
    let preload_marker = preload::initial_marker(settings, &connector).await;
    match preload::create(settings, &connector).await {
        // The node must start, or consumers could not free space.
        Err(error @ Error::Broker(BrokerError::Full(_))) => tracing::warn!(%error, "some preloaded resources were not created"),
        created => created?,
    }
    let push = Pushing::start(settings, &connector, port)?;
    connector.peers.join(&connector.supervisor).await;
    // With its jitter, a stream can then end within the 45 seconds that C# 3.27 counts as a failure.
    if settings.connector.stream_close_seconds < 50 {
        tracing::warn!("short streams can stop idle C# subscribers: set STREAM_CLOSE_SECONDS to 60 or more");
    }
    Ok(Core { broker, connector, push, exports, preload_marker })
}

/// The services that need the broker. Only the emulator has fault rules.
pub fn services(connector: &Arc<Connector>, gate: &Gate, faults: Option<&Arc<Faults>>) -> Services {
    let mut services = Services::default();
    // Each service has its own type.
    macro_rules! add {
        ($build:path) => {
            let service = $build(connector.clone(), gate.clone());
            services = match faults {
                Some(faults) => services.with(Injector { service, faults: faults.clone() }),
                None => services.with(service),
            };
        };
    }
    add!(grpc::publisher);
    add!(grpc::subscriber);
    add!(grpc::iam);
    add!(grpc::scaler);
    #[cfg(feature = "schemas")]
    add!(grpc::schemas);
    #[cfg(feature = "transforms")]
    add!(grpc::transforms);
    services
}

/// What kept the use cases from starting was the broker, told in their words.
pub(crate) fn broker_error(error: connector::Error) -> BrokerError {
    let text = error.internal().map_or_else(|| error.to_string(), str::to_owned);
    match error {
        connector::Error::Internal(_) => BrokerError::Damaged(text),
        connector::Error::Full(_) => BrokerError::Full(text),
        _ => BrokerError::Unavailable(text),
    }
}

/// Opens everything, however often it takes.
///
/// # Errors
/// Only what does not pass by waiting.
pub async fn open_patiently(settings: &Settings, port: u16, pools: &Arc<Pools>, audit_log: &AuditLog) -> Result<Core, Error> {
    let mut backoff = BACKOFF;
    let mut said = String::new();
    loop {
        backoff.wait().await;
        match open(settings, port, pools, audit_log).await {
            Err(error) if may_pass(&error, settings) => {
                if std::mem::replace(&mut said, error.to_string()) != said {
                    tracing::warn!(%error, "still not ready");
                }
            }
            opened => return opened,
        }
    }
}

/// True for a broker that may come back by itself: another process that can't be reached.
pub fn may_pass(error: &Error, settings: &Settings) -> bool {
    matches!(error, Error::Broker(BrokerError::Unavailable(_))) && settings.broker.engine().is_external()
}
