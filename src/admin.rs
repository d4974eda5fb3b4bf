//! What operators see: metrics, readiness, liveness and the console, on an address of their own.

mod access;
mod activity;
mod api;
mod audit;
mod auth;
mod console;
mod diagnosis;
mod drained;
mod http;
mod limits;
mod metrics;
mod undo;

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicUsize, Ordering},
};

use opentelemetry_proto::tonic::metrics::v1::Metric;
use parking_lot::Mutex;

pub(crate) use self::api::responses;
pub use self::auth::{Console, ConsoleOptions};
#[cfg(test)]
pub use self::metrics::families::markdown;
use crate::{
    auth::{Authenticator, Guard},
    budget::Pools,
    connector::Connector,
    telemetry::{Counts, Ready, requests::Requests},
    tls::Acceptor,
    util::proxy_protocol::Balancers,
};

/// The TLS configuration of each listener that has one.
#[derive(Clone, Default)]
pub(crate) struct ListenerTls {
    pub api: Option<Acceptor>,
    pub admin: Option<Acceptor>,
}

impl ListenerTls {
    /// Each acceptor, with the name of its listener.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, &Acceptor)> {
        [("api", &self.api), ("admin", &self.admin)].into_iter().filter_map(|(name, acceptor)| Some((name, acceptor.as_ref()?)))
    }
}

/// The parts of a node that exist before its broker is open. What is absent is not reported.
#[derive(Clone, Default)]
pub(crate) struct Observed {
    /// The number of open connections to the API.
    pub connections: Option<Arc<AtomicUsize>>,
    pub authenticator: Option<Arc<Authenticator>>,
    pub exports: Option<Arc<Counts>>,
    pub pools: Option<Arc<Pools>>,
    pub tls: ListenerTls,
    pub balancers: Balancers,
    pub start_error: StartError,
}

/// Why the latest attempt to open the broker has failed.
pub(crate) type StartError = Arc<Mutex<Option<String>>>;

/// The parts of a node that need its broker.
struct Backend {
    connector: Arc<Connector>,
    guard: Option<Arc<Guard>>,
}

/// Everything the admin address answers from. One per node.
pub struct Admin {
    ready: Ready,
    requests: Arc<Requests>,
    console: Arc<Console>,
    surveys: Arc<diagnosis::survey::Surveys>,
    /// Whether the node has an admin port, and so needs the monitor's samples.
    is_serving: Mutex<bool>,
    pub(crate) observed: Observed,
    /// Empty until the broker has been reached. The admin port serves in the meantime.
    backend: OnceLock<Backend>,
    backups: Arc<metrics::backups::BackupCounts>,
    trends: Mutex<diagnosis::installation::Trends>,
    undos: undo::RunningUndos,
    /// Scrapes go one by one: the second would only do the same work at the same time.
    turn: tokio::sync::Mutex<()>,
}

impl Admin {
    pub(crate) fn observing(ready: Ready, requests: Arc<Requests>, console: Arc<Console>, observed: Observed) -> Arc<Self> {
        Arc::new(Self {
            ready,
            requests,
            console,
            surveys: Arc::default(),
            is_serving: Mutex::default(),
            observed,
            backend: OnceLock::new(),
            backups: Arc::default(),
            trends: Mutex::default(),
            undos: Default::default(),
            turn: tokio::sync::Mutex::new(()),
        })
    }

    /// From now on topics and subscriptions are shown. `guard` authorizes callers by the policies of the Pub/Sub API.
    pub(crate) fn attach(&self, connector: &Arc<Connector>, guard: Option<Arc<Guard>>) {
        let is_first = self.backend.set(Backend { connector: connector.clone(), guard }).is_ok();
        if is_first && tokio::runtime::Handle::try_current().is_ok() {
            connector.monitor.start(&connector.supervisor);
        }
        if *self.is_serving.lock() {
            connector.monitor.enable();
        }
    }

    /// Starts to sample the counters that findings need, and to report the findings to other nodes.
    pub(crate) fn start_checks(self: &Arc<Self>, connector: &Connector) {
        let admin = Arc::downgrade(self);
        connector.diagnostics.report_from(admin.clone());
        crate::util::task::spawn(diagnosis::installation::sample(admin));
    }

    fn connector(&self) -> Option<&Arc<Connector>> {
        self.backend.get().map(|backend| &backend.connector)
    }

    fn guard(&self) -> Option<&Arc<Guard>> {
        self.backend.get()?.guard.as_ref()
    }

    fn authenticator(&self) -> Option<Arc<Authenticator>> {
        self.observed.authenticator.clone()
    }

    pub(crate) async fn otlp_metrics(&self) -> Vec<Metric> {
        let mut report = metrics::otlp::Report::default();
        self.collect(&mut report).await;
        report.into_metrics()
    }

    fn open_connections(&self) -> usize {
        self.observed.connections.as_ref().map_or(0, |connections| connections.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests;
