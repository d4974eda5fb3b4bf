//! Puts the parts together: the process from start to drain.
//!
//! The modules `apply`, `cli`, `healthcheck`, `import`, `keys`, `mirror`, `reset` and `wait` belong to the command line. They are
//! re-exported here only for programs written against 0.1.0 and 0.2.0; new programs call [`run`](crate::run).

mod auditing;
pub(crate) mod check;
mod durability;
mod emulator;
mod exporting;
mod exports;
mod files;
pub mod floor;
pub mod logs;
mod node;
mod preload;
mod pushing;
mod security;
pub(crate) mod signals;
mod start;
mod welcome;

use std::{
    io::{self, Write},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use prost_reflect::{DescriptorPool, MethodDescriptor, ServiceDescriptor};
use tokio::{net::TcpListener, task::JoinSet};
use tokio_util::sync::CancellationToken;
use tonic_health::pb::health_server::HealthServer;

use self::{auditing::Auditing, exporting::Exporting, security::Security, signals::Signals, start::Core};
pub use crate::released::app::*;
use crate::{
    admin::{Admin, ListenerTls, Requests},
    api::proto::FILE_DESCRIPTOR_SET,
    auth::KeysError,
    broker::{BrokerError, EngineError},
    model::budget::Pools,
    platform,
    server::{
        connection::Server,
        dispatch::{Dispatch, Services},
        health::Readiness,
        listen::{self, ListenError},
        reflection,
        workers::Workers,
    },
    settings::Settings,
    tls::TlsError,
};

/// Why the program failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("can't listen on {0}: {1}")]
    Listen(SocketAddr, #[source] io::Error),
    #[error("{0}")]
    Broker(#[from] BrokerError),
    #[error("CONNECTORS_GCP_BROKER_URL: {0}")]
    BrokerUrl(String),
    #[error("{0}")]
    Tls(#[from] TlsError),
    #[error("{0}")]
    Auth(String),
    #[error("{0}")]
    Console(String),
    #[error("{0}")]
    File(String),
    #[error(transparent)]
    Keys(#[from] KeysError),
    #[error("can't store the node ID in the data directory: {0}")]
    NodeId(#[source] io::Error),
    #[error("can't create {0}: {1}")]
    Preload(String, String),
    #[error("the built-in API descriptors are invalid: {0}")]
    Descriptors(String),
    #[error("can't create a thread, a signal handler or an event queue: {0}")]
    System(#[source] io::Error),
    #[error("can't write to standard output: {0}")]
    Output(#[source] io::Error),
    #[error("{0}: {1}")]
    Unhealthy(String, String),
    #[error("inspect {0}")]
    Inspect(String),
    #[error("apply: {0}")]
    Apply(String),
    #[error("mirror: {0}")]
    Mirror(String),
    #[error("reset: {0}")]
    Reset(String),
    #[error("wait: {0}")]
    Wait(String),
    #[error("import: {0}")]
    Import(String),
    #[error("bench: {0}")]
    Bench(String),
    #[error("push: {0}")]
    Push(String),
    #[error("{0}")]
    Telemetry(String),
}

impl From<EngineError> for Error {
    fn from(error: EngineError) -> Self {
        Self::Broker(error.into())
    }
}

impl From<ListenError> for Error {
    fn from(ListenError(address, error): ListenError) -> Self {
        Self::Listen(address, error)
    }
}

/// Exit code when a second signal cuts the drain short.
pub(crate) const EXIT_CUT_SHORT: i32 = 130;
/// Time the broker gets, after the drain, to write what is pending.
const BROKER_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the server until it is asked to stop and has drained.
///
/// # Errors
/// Whatever keeps it from serving.
pub fn serve(mut settings: Settings) -> Result<(), Error> {
    settings.complete();
    settings.apply_to_process();

    if let Err(error) = platform::raise_open_files() {
        tracing::debug!(%error, "can't raise the limit of open files");
    }
    if let Err(error) = platform::disable_huge_pages() {
        tracing::debug!(%error, "can't disable transparent huge pages");
    }
    // Connections have threads of their own; this one starts, watches and ends things.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::System)?;
    let done = runtime.block_on(run(settings.clone())).map_err(|error| files::blame(&settings, error));
    runtime.shutdown_background();
    done
}

async fn run(mut settings: Settings) -> Result<(), Error> {
    let mut signals = Signals::new().map_err(Error::System)?;
    // First, so that a busy port is noticed before anything is touched. Nothing is answered yet.
    let listeners = listen::open(&settings)?;
    let teams = settings.additional().teams.clone();
    let auditing = Auditing::start(teams.audit_topic.clone(), settings.connector.emulator);
    let files::Parts { tls, admin_tls, security, console, exporting } = files::open(&settings, &auditing.log)?;
    let admin_listener = match listen::open_admin(&settings) {
        // Google's emulator needs only one port, so a conflict on the second must not stop its replacement.
        Err(error) if settings.connector.emulator => {
            tracing::warn!(%error, "the console is not available");
            None
        }
        opened => opened?,
    };
    settings.connector.tracer = exporting.tracer().cloned();
    let readiness = Readiness::default();
    let port = listeners.first().and_then(|listener| listener.local_addr().ok()).map_or(settings.port, |address| address.port());
    let requests = Requests::new(methods()?);
    let early = early_services(&settings, &readiness)?;
    let traced = exporting.tracer().is_some();
    let pools = Arc::new(Pools::default());
    let dispatch =
        Dispatch::new(early, security.authenticator.clone(), requests.clone(), pools.clone(), &settings.cors_origins, traced)
            .map_err(|e| Error::Descriptors(e.to_string()))?;
    let admin = Admin::new(readiness.probe(), requests, console);
    admin.watch_pools(pools.clone());
    admin.watch_refusals(security.authenticator.clone());
    for acceptor in tls.iter().chain(&admin_tls) {
        crate::task::spawn(acceptor.clone().follow());
    }
    admin.use_tls(ListenerTls { api: tls.clone(), admin: admin_tls });
    let admin_address = serve_admin(&admin, admin_listener);
    if let Some(address) = teams.console_address {
        let listener = TcpListener::bind(address).await.map_err(|error| Error::Listen(address, error))?;
        crate::task::spawn(admin.clone().serve_console(listener));
    }
    let dispatch = dispatch.with_addresses(port, admin_address);

    let mut core = tokio::select! {
        opened = start::open(&settings, port, &pools, &auditing.log) => match opened {
            Err(error) if start::may_pass(&error, &settings) => {
                tracing::warn!(%error, "the broker is not ready: health is NOT_SERVING, requests return UNAVAILABLE");
                None
            }
            opened => Some(opened?),
        },
        _ = signals.next() => return Ok(()),
    };
    let front = Front {
        security: &security,
        auditing: &auditing,
        dispatch: &dispatch,
        readiness: &readiness,
        admin: &admin,
        pools: &pools,
        exporting: &exporting,
        shutdown: CancellationToken::new(),
    };
    if let Some(core) = &core {
        front.open(&settings, core).await?;
    }

    let drain = CancellationToken::new();
    let server = Server::new(&settings, tls, dispatch.clone(), drain.clone());
    let serving = Serving::start(&settings, listeners, &server, drain).map_err(Error::System)?;
    admin.watch_connections(serving.workers.counter());
    announce(&settings, &serving.addresses, admin_address, core.as_ref())?;

    let signal = tokio::select! {
        signal = signals.next() => signal,
        () = front.shutdown.cancelled() => "POST /shutdown",
        error = front.open_later(&settings, port, &mut core) => return Err(error),
    };
    tracing::info!(signal, seconds = settings.drain_seconds, "draining");
    tokio::select! {
        () = serving.stop(&settings, core, &front) => {
            tracing::info!("stopped");
            Ok(())
        }
        signal = signals.next() => {
            tracing::warn!(signal, "stopped without waiting");
            std::process::exit(EXIT_CUT_SHORT)
        }
    }
}

/// Services that answer whether or not the broker is there.
fn early_services(settings: &Settings, readiness: &Readiness) -> Result<Services, Error> {
    let services = Services::default().with(HealthServer::new(readiness.clone()));
    if settings.enable_reflection { reflection::add(services).map_err(Error::Descriptors) } else { Ok(services) }
}

/// What stands before the core, and hears of it once it is there.
struct Front<'r> {
    security: &'r Security,
    auditing: &'r Auditing,
    dispatch: &'r Dispatch,
    readiness: &'r Readiness,
    admin: &'r Arc<Admin>,
    pools: &'r Arc<Pools>,
    exporting: &'r Exporting,
    /// Cancelled by the emulator's `POST /shutdown`.
    shutdown: CancellationToken,
}

impl Front<'_> {
    /// Serves everything from now on.
    async fn open(&self, settings: &Settings, core: &Core) -> Result<(), Error> {
        self.auditing.open(&core.connector).await;
        let gate = self.security.start(&core.connector).await?;
        let services = if settings.connector.emulator {
            emulator::services(settings, &core.connector, &gate, self.shutdown.clone())
        } else {
            start::services(&core.connector, &gate, None)
        };
        #[cfg(feature = "push")]
        self.dispatch.publish(core.push.issuer.clone());
        self.dispatch.open(services);
        core.connector.delivery.start_bridge(&core.connector.supervisor);
        core.exports.start(&core.connector);
        if !settings.connector.emulator {
            crate::task::spawn(durability::log_changes(Arc::downgrade(&core.broker)));
        }
        self.readiness.open(core.broker.clone());
        self.admin.use_guard(gate.guard().clone());
        self.admin.open(core.connector.clone());
        self.exporting.begin(&core.connector.options().node_id, self.admin);
        Ok(())
    }

    /// Opens the core if it is not open; comes back only with an error that waiting does not mend.
    async fn open_later(&self, settings: &Settings, port: u16, core: &mut Option<Core>) -> Error {
        if core.is_none() {
            match start::open_patiently(settings, port, self.pools, &self.auditing.log).await {
                Ok(opened) => {
                    // Stored first, so that a signal during the next step still closes it.
                    let opened = core.insert(opened);
                    if let Err(error) = self.open(settings, opened).await {
                        return error;
                    }
                    tracing::info!(node = opened.connector.options().node_id, "the broker is ready");
                }
                Err(error) => return error,
            }
        }
        announce_ready(settings, port);
        if let Some(core) = core {
            preload::restore_after_data_loss(settings, &core.connector, core.preload_marker.clone()).await;
        }
        std::future::pending().await
    }
}

/// Paths of all methods of the API, and whether they are streams.
fn methods() -> Result<Vec<(String, bool)>, Error> {
    let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).map_err(|e| Error::Descriptors(e.to_string()))?;
    let of_service = |service: ServiceDescriptor| {
        let path = |method: MethodDescriptor| {
            let streaming = method.is_client_streaming() || method.is_server_streaming();
            (format!("/{}/{}", service.full_name(), method.name()), streaming)
        };
        service.methods().map(path).collect::<Vec<_>>()
    };
    Ok(pool.services().flat_map(of_service).collect())
}

/// Serves the admin address until the process ends; answers where.
fn serve_admin(admin: &Arc<Admin>, listener: Option<TcpListener>) -> Option<SocketAddr> {
    let listener = listener?;
    let address = listener.local_addr().ok();
    crate::task::spawn(admin.clone().serve(listener));
    address
}

/// The open sockets and the threads behind them.
struct Serving {
    addresses: Vec<SocketAddr>,
    workers: Arc<Workers>,
    accepting: JoinSet<()>,
    /// Ends the taking of connections.
    stop: CancellationToken,
    /// Tells connections to end after the calls under way.
    drain: CancellationToken,
}

impl Serving {
    fn start(settings: &Settings, listeners: Vec<TcpListener>, server: &Server, drain: CancellationToken) -> io::Result<Self> {
        let workers = Arc::new(Workers::start(settings.workers, server)?);
        let stop = CancellationToken::new();
        let mut accepting = JoinSet::new();
        let mut addresses = Vec::new();
        for listener in listeners {
            addresses.push(listener.local_addr()?);
            accepting.spawn(crate::task::boxed(listen::accept(
                listener,
                workers.clone(),
                settings.max_connections,
                stop.clone(),
            )));
        }
        Ok(Self { addresses, workers, accepting, stop, drain })
    }

    /// Ends in order: health, no new work, the calls under way, the connections, the telemetry, the broker.
    async fn stop(mut self, settings: &Settings, mut core: Option<Core>, front: &Front<'_>) {
        front.readiness.drain();
        // Whoever asks for health learns it meanwhile, and sends no new clients here.
        tokio::time::sleep(Duration::from_secs(settings.drain_delay_seconds)).await;
        let limit = tokio::time::sleep(Duration::from_secs(settings.drain_seconds));
        let calls = async {
            self.stop.cancel();
            while self.accepting.join_next().await.is_some() {}
            if let Some(core) = &mut core {
                let clients = async {
                    core.connector.drain().await;
                    self.drain.cancel();
                };
                // Both at once: an endpoint that does not answer keeps no client on this node.
                tokio::join!(core.push.stop(), clients);
                // What the last pushes gave back.
                core.connector.drain().await;
            }
            self.drain.cancel();
            self.workers.close();
            self.workers.ended().await;
        };
        tokio::select! {
            () = calls => {}
            () = limit => tracing::warn!(connections = self.workers.connections(), "the drain timed out; cancelling the remaining requests"),
        }
        self.workers.abort();
        self.workers.ended().await;
        front.auditing.close().await;
        front.exporting.end().await;
        if let Some(core) = core
            && tokio::time::timeout(BROKER_CLOSE_TIMEOUT, core.broker.close()).await.is_err()
        {
            tracing::error!("the broker did not close in time; confirmed writes are preserved");
        }
    }
}

/// Prints the address to standard output, for scripts, and everything else to the log.
fn announce(settings: &Settings, addresses: &[SocketAddr], admin: Option<SocketAddr>, core: Option<&Core>) -> Result<(), Error> {
    let texts: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    let mut out = io::stdout().lock();
    // One address, as every reader understands: with several they share the port.
    writeln!(out, "landline listening on {}", texts[0]).and_then(|()| out.flush()).map_err(Error::Output)?;
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        addresses = texts.join(" "),
        admin = admin.map(|address| address.to_string()),
        console = settings.additional().teams.console_address.map(|address| address.to_string()),
        advertised = settings.advertised_endpoint,
        tls = settings.tls.is_set(),
        auth = ?settings.auth.mode(),
        broker = %settings.broker,
        durability = core.and_then(|core| core.broker.guarantee()).map_or_else(|| "unknown".into(), |g| g.to_string()),
        node = core.map_or("", |core| core.connector.options().node_id.as_str()),
        "landline started"
    );
    welcome::print(settings, addresses[0], admin);
    Ok(())
}

/// Test tools wait for this line of Google's emulator, so the emulator writes it at every log level.
fn announce_ready(settings: &Settings, port: u16) {
    let line = format!("Server started, listening on {port}");
    if settings.connector.emulator {
        let _ = io::stderr().write_all(format!("[pubsub] INFO: {line}\n").as_bytes());
    } else {
        tracing::info!("{line}");
    }
}
