//! A node from its start to its end.

use std::{
    io::{self, Write},
    net::SocketAddr,
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic_health::pb::health_server::HealthServer;

use super::{
    Error,
    auditing::Auditing,
    durability, emulator,
    exporting::Exporting,
    files,
    methods::methods,
    rejected_chains,
    security::Security,
    services,
    serving::Serving,
    start::{self, Context, Core},
};
use crate::{
    admin::{Admin, Observed, StartError},
    budget::Pools,
    server::{
        dispatch::{Dispatch, Services},
        health::Readiness,
        listen, reflection,
    },
    settings::Config,
    telemetry::requests::Requests,
    util::task,
};

/// The name that `LOG` filters use for this module.
const LOG_TARGET: &str = "landline::app";
/// Time the broker gets, after the drain, to write what is pending.
const BROKER_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// How the owner of a node ends it.
#[derive(Debug, Clone, Default)]
pub(super) struct Control {
    /// Starts the drain. The emulator's `POST /shutdown` also cancels it.
    pub stop: CancellationToken,
    /// Ends the drain early. The broker is still closed in order.
    pub skip_drain: CancellationToken,
}

/// A node that has begun to accept connections.
pub(super) struct Started<'n> {
    /// Those of the API, at least one. They have the same port.
    pub addresses: &'n [SocketAddr],
    pub admin: Option<SocketAddr>,
    pub console: Option<SocketAddr>,
    /// `None` if the broker has not been reached yet.
    pub core: Option<&'n Core>,
}

/// Runs `node` on this thread, and then drops its background tasks. Connections have threads of their own.
pub(super) fn block_on(config: &Config, node: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
    config.apply_to_process();

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::System)?;
    let result = task::block_on(&runtime, node);
    runtime.shutdown_background();
    result.map_err(|error| files::blame(config, error))
}

/// Runs a node until it is stopped or fails.
pub(super) async fn run(
    config: &Config,
    control: &Control,
    on_started: impl FnOnce(Started<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    // First, so that a busy port is noticed before anything is touched. Nothing is served yet.
    let listeners = listen::open(config)?;
    let port =
        listeners.first().and_then(|listener| listener.local_addr().ok()).map_or(config.api.port, |address| address.port());
    let front = Front::start(config.clone(), control.clone(), port).await?;

    let mut core = None;
    let result = front.serve(listeners, &mut core, on_started).await;
    front.close(core).await;
    result
}

/// The parts of a node that work without the broker.
struct Front {
    config: Config,
    control: Control,
    context: Context,
    security: Security,
    auditing: Auditing,
    exporting: Exporting,
    readiness: Readiness,
    dispatch: Dispatch,
    connections: Arc<AtomicUsize>,
    admin: Arc<Admin>,
    admin_address: Option<SocketAddr>,
    console_address: Option<SocketAddr>,
}

impl Front {
    /// Reads the files, and serves the admin port. `port` is that of the API.
    async fn start(config: Config, control: Control, port: u16) -> Result<Self, Error> {
        let auditing = Auditing::start(config.audit_topic.clone(), config.connector.emulator);
        let files::Parts { tls, security, console, exporting } = files::open(&config, &auditing.log)?;
        for (_, acceptor) in tls.iter() {
            crate::util::task::spawn(acceptor.clone().follow());
        }

        let admin_listener = open_admin(&config)?;
        let admin_address = admin_listener.as_ref().and_then(|listener| listener.local_addr().ok());
        let console_listener = open_console(&config).await?;
        let console_address = console_listener.as_ref().and_then(|listener| listener.local_addr().ok());

        let readiness = Readiness::default();
        let requests = Requests::new(methods()?);
        let pools = Arc::new(Pools::default());
        let dispatch = Dispatch::new(
            early_services(&config, &readiness)?,
            security.authenticator.clone(),
            requests.clone(),
            pools.clone(),
            &config.api.cors_origins,
            exporting.tracer().is_some(),
        );
        let dispatch = dispatch.map_err(|error| Error::Descriptors(error.to_string()))?.with_addresses(port, admin_address);

        let connections = Arc::<AtomicUsize>::default();
        let start_error = StartError::default();
        let observed = Observed {
            connections: Some(connections.clone()),
            authenticator: Some(security.authenticator.clone()),
            exports: exporting.counts(),
            pools: Some(pools.clone()),
            tls: tls.clone(),
            balancers: config.api.balancers.clone(),
            start_error: start_error.clone(),
        };
        let admin = Admin::observing(readiness.probe(), requests, console, observed);
        if let Some(listener) = admin_listener {
            crate::util::task::spawn(admin.clone().serve(listener));
        }
        if let Some(listener) = console_listener {
            crate::util::task::spawn(admin.clone().serve_console(listener));
        }

        let context =
            Context { port, pools, audit_log: auditing.log.clone(), tracer: exporting.tracer().cloned(), tls, start_error };
        Ok(Self {
            config,
            control,
            context,
            security,
            auditing,
            exporting,
            readiness,
            dispatch,
            connections,
            admin,
            admin_address,
            console_address,
        })
    }

    /// Opens the broker into `core`, and serves the API until the node has stopped or failed.
    async fn serve(
        &self,
        listeners: Vec<TcpListener>,
        core: &mut Option<Core>,
        on_started: impl FnOnce(Started<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        match self.control.stop.run_until_cancelled(start::open(&self.config, &self.context)).await {
            None => return Ok(()),
            Some(Err(error)) if start::may_pass(&error, &self.config) => {
                *self.context.start_error.lock() = Some(error.to_string());
                tracing::warn!(
                    target: LOG_TARGET,
                    %error,
                    "the broker is not ready: health is NOT_SERVING, requests return UNAVAILABLE"
                );
            }
            Some(opened) => self.attach(core.insert(opened?)).await?,
        }

        let tls = self.context.tls.api.clone();
        let serving = Serving::start(&self.config, listeners, tls, self.dispatch.clone(), self.connections.clone());
        let mut serving = serving.map_err(Error::System)?;

        let started = Started {
            addresses: &serving.addresses,
            admin: self.admin_address,
            console: self.console_address,
            core: core.as_ref(),
        };
        let result = match on_started(started) {
            Ok(()) => self.control.stop.run_until_cancelled(self.watch_broker(core)).await.map_or(Ok(()), Err),
            failed => failed,
        };

        if result.is_ok() {
            self.control.skip_drain.run_until_cancelled(self.drain(&mut serving, core.as_mut())).await;
        }
        serving.abort().await;
        result
    }

    /// Serves everything from now on.
    async fn attach(&self, core: &Core) -> Result<(), Error> {
        self.auditing.open(&core.connector).await;
        let gate = self.security.start(&core.connector).await?;
        let services = if self.config.connector.emulator {
            emulator::services(&self.config, &core.connector, &gate, self.control.stop.clone())
        } else {
            services::build(&core.connector, &gate, None)
        };
        self.dispatch.publish(core.push.issuer.clone());
        self.dispatch.follow_outages(core.connector.delivery.outages.clone());
        self.dispatch.open(services);

        core.connector.delivery.start_bridge(&core.connector.supervisor);
        core.exports.start(&core.connector);
        rejected_chains::start_reporting(&core.connector, &self.context.tls);
        if !self.config.connector.emulator {
            crate::util::task::spawn(durability::log_changes(Arc::downgrade(&core.broker)));
        }

        self.readiness.open(core.broker.clone());
        self.admin.attach(&core.connector, Some(gate.guard().clone()));
        self.admin.start_checks(&core.connector);
        self.exporting.begin(&core.connector.config().node_id, &self.admin);
        Ok(())
    }

    /// Opens the broker if it is not open, and continues the preload. Returns only an error that is permanent.
    async fn watch_broker(&self, core: &mut Option<Core>) -> Error {
        if core.is_none() {
            match start::open_patiently(&self.config, &self.context).await {
                Ok(opened) => {
                    // Stored first, so that a stop during the next step still closes it.
                    let opened = core.insert(opened);
                    if let Err(error) = self.attach(opened).await {
                        return error;
                    }
                    tracing::info!(target: LOG_TARGET, node = opened.connector.config().node_id, "the broker is ready");
                }
                Err(error) => return error,
            }
        }

        announce_ready(&self.config, self.context.port);
        if let Some(core) = core {
            core.preload.clone().watch(&self.config, &core.connector).await;
        }
        std::future::pending().await
    }

    async fn drain(&self, serving: &mut Serving, core: Option<&mut Core>) {
        self.readiness.drain();
        // Load balancers learn of it meanwhile, and send no new clients here.
        tokio::time::sleep(Duration::from_secs(self.config.drain.delay_seconds)).await;

        if tokio::time::timeout(Duration::from_secs(self.config.drain.seconds), serving.drain(core)).await.is_err() {
            let connections = serving.connections();
            tracing::warn!(target: LOG_TARGET, connections, "the drain timed out; cancelling the remaining requests");
        }
    }

    /// Flushes the audit log, the uses of keys, the telemetry and the counts of traffic, which need the broker, and then closes it.
    async fn close(&self, core: Option<Core>) {
        tokio::join!(self.auditing.close(), self.security.authenticator.save_key_uses());

        let last_report = async {
            if let Some(core) = &core {
                core.connector.monitor.stop().await;
            }
        };
        tokio::join!(self.exporting.end(), last_report);

        if let Some(core) = core
            && tokio::time::timeout(BROKER_CLOSE_TIMEOUT, core.broker.close()).await.is_err()
        {
            tracing::error!(target: LOG_TARGET, "the broker did not close in time; confirmed writes are preserved");
        }
    }
}

fn open_admin(config: &Config) -> Result<Option<TcpListener>, Error> {
    match listen::open_admin(config) {
        // Google's emulator needs only one port, so a conflict on the second must not stop its replacement.
        Err(error) if config.connector.emulator => {
            tracing::warn!(target: LOG_TARGET, %error, "the console is not available");
            Ok(None)
        }
        opened => Ok(opened?),
    }
}

async fn open_console(config: &Config) -> Result<Option<TcpListener>, Error> {
    let Some(address) = config.admin.console_address else { return Ok(None) };
    TcpListener::bind(address).await.map(Some).map_err(|error| Error::Listen(address, error))
}

/// Services that answer whether or not the broker is there.
fn early_services(config: &Config, readiness: &Readiness) -> Result<Services, Error> {
    let services = Services::default().with(HealthServer::new(readiness.clone()));
    if config.api.enable_reflection { reflection::add(services).map_err(Error::Descriptors) } else { Ok(services) }
}

/// Test tools wait for this line of Google's emulator, so the emulator writes it at every log level.
fn announce_ready(config: &Config, port: u16) {
    let line = format!("Server started, listening on {port}");
    if config.connector.emulator {
        let _ = io::stderr().write_all(format!("[pubsub] INFO: {line}\n").as_bytes());
    } else {
        tracing::info!(target: LOG_TARGET, "{line}");
    }
}
