//! What leaves the process by OTLP, the protocol of OpenTelemetry: spans of what happens to messages, and metrics.
//!
//! Calls only put finished spans into a bounded queue; a task sends them. Nothing here makes a call wait or fail.

mod collector;
pub(crate) mod context;
pub(crate) mod environment;
pub(crate) mod exposition;
pub(crate) mod metrics;
pub(crate) mod pipeline;
pub(crate) mod requests;
mod tracer;

use std::{
    path::PathBuf,
    sync::atomic::AtomicU64,
    time::{SystemTime, UNIX_EPOCH},
};

use opentelemetry::InstrumentationScope;

pub(crate) use self::context::inject;
pub use self::tracer::{Batch, Facts, Operation, Tracer};
pub(crate) use self::{
    collector::Collector,
    context::{caller, extract, with_caller},
    environment::Variables,
    pipeline::SpanPipeline,
    tracer::Origin,
};

/// Where telemetry goes, and what of it.
#[derive(Clone)]
pub(crate) struct TelemetryConfig {
    /// URL of the collector without a slash at its end; empty sends nothing anywhere.
    pub endpoint: String,
    pub protocol: Protocol,
    /// Sent with every request, such as credentials.
    pub headers: Vec<(String, String)>,
    /// A file with further headers; empty for none.
    pub headers_file: PathBuf,
    /// Root certificates of the collector beside those of the machine, PEM; empty for none.
    pub ca_file: PathBuf,
    /// Time between two reports of the metrics; 0 sends none.
    pub metrics_seconds: u64,
    /// Part of the traces begun here that are recorded, 0 to 1; none records no spans at all.
    pub traces: Option<f64>,
    /// Attributes of the resource that the telemetry is of, beside the server's own.
    pub attributes: Vec<(String, String)>,
    /// The standard variables, which apply where no setting was given.
    pub environment: Variables,
}

/// How OTLP travels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Grpc,
    /// Protocol buffers by HTTP POST.
    Http,
}

impl Default for TelemetryConfig {
    fn default() -> Self {
        Self {
            endpoint: String::new(),
            protocol: Protocol::Grpc,
            headers: Vec::new(),
            headers_file: PathBuf::new(),
            ca_file: PathBuf::new(),
            metrics_seconds: 60,
            traces: None,
            attributes: Vec::new(),
            environment: Variables::default(),
        }
    }
}

/// Without the headers' values.
impl std::fmt::Debug for TelemetryConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TelemetryConfig").field("endpoint", &self.endpoint).field("traces", &self.traces).finish_non_exhaustive()
    }
}

/// Kinds of telemetry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    Traces,
    Metrics,
}

impl Signal {
    /// Every kind, with its label.
    pub const ALL: [(Self, &'static str); 2] = [(Self::Traces, "traces"), (Self::Metrics, "metrics")];

    fn label(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

/// What became of telemetry.
#[derive(Debug, Default)]
pub struct Counts {
    /// Spans that the collector took.
    pub exported: AtomicU64,
    /// Spans for which there was no room in the queue.
    pub dropped: AtomicU64,
    /// Spans that the collector did not take.
    pub failed: AtomicU64,
    /// Requests by [`Signal`]: taken, and not.
    pub requests: [[AtomicU64; 2]; Signal::ALL.len()],
}

/// Nanoseconds since the epoch.
pub fn now_nanos() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64)
}

fn scope() -> InstrumentationScope {
    InstrumentationScope::builder("landline").with_version(env!("CARGO_PKG_VERSION")).build()
}

/// Asks whether the server serves, as its health service answers it.
pub type Ready = Box<dyn Fn() -> futures::future::BoxFuture<'static, bool> + Send + Sync>;
