//! Sends metrics and spans to an OTLP collector for as long as the node runs.

use std::{sync::Arc, time::Duration};

use opentelemetry_proto::{tonic::resource::v1::Resource, transform::common::tonic::ResourceAttributesWithSchema};
use tokio::time::MissedTickBehavior;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    admin::Admin,
    settings::{Config, secret_files::read_headers},
    telemetry::{Collector, Counts, Signal, SpanPipeline, TelemetryConfig, Tracer},
};

/// Time that the last spans and metrics get at the end of a drain.
const FLUSH: Duration = Duration::from_secs(5);

/// The way out of telemetry; one per node, with or without a collector.
pub struct Exporting {
    options: TelemetryConfig,
    metrics: Option<Arc<Collector>>,
    counts: Arc<Counts>,
    tracer: Option<Arc<Tracer>>,
    spans: Option<Arc<SpanPipeline>>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl Exporting {
    /// Prepares everything; [`begin`](Self::begin) sends. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// What is wrong with the settings' files or headers.
    pub fn open(config: &Config) -> Result<Self, String> {
        // An unusable file is reported even if there is no collector.
        let headers_file = Some(config.telemetry.headers_file.clone()).filter(|path| !path.as_os_str().is_empty());
        headers_file.as_deref().map(read_headers).transpose()?;

        let (options, counts) = (&config.telemetry, Arc::<Counts>::default());
        let collector = |signal| {
            let Some(target) = options.target(signal) else { return Ok(None) };
            let collector = Collector::new(&target, counts.clone())?;
            match headers_file.clone() {
                Some(path) => collector.with_headers_from(move || read_headers(&path)).map(Some),
                None => Ok(Some(collector)),
            }
        };
        let metrics = collector(Signal::Metrics)?.map(Arc::new);
        let (mut tracer, mut spans) = (None, None);
        if let Some(collector) = collector(Signal::Traces)?
            && let Some(sampler) = options.sampler()
        {
            let pipeline = Arc::new(SpanPipeline::new(collector, options)?);
            spans = Some(pipeline.clone());
            tracer = Some(Tracer::new(sampler, &config.api.advertised_endpoint, move |span| pipeline.record(span)));
        }
        let (stop, tasks) = (CancellationToken::new(), TaskTracker::new());
        Ok(Self { options: options.clone(), metrics, counts, tracer, spans, stop, tasks })
    }

    /// What records spans, if they are recorded.
    pub fn tracer(&self) -> Option<&Arc<Tracer>> {
        self.tracer.as_ref()
    }

    /// `None` without a collector.
    pub fn counts(&self) -> Option<Arc<Counts>> {
        (self.metrics.is_some() || self.spans.is_some()).then(|| self.counts.clone())
    }

    /// Sends from now on, in this node's name.
    pub fn begin(&self, node_id: &str, admin: &Arc<Admin>) {
        if self.metrics.is_none() && self.spans.is_none() {
            return;
        }
        let resource = self.options.resource(node_id);
        if let Some(spans) = &self.spans {
            spans.set_resource(&resource);
        }
        if let Some((collector, every)) = self.metrics.clone().zip(self.options.metrics_interval()) {
            let resource =
                Resource { attributes: ResourceAttributesWithSchema::from(&resource).attributes.0, ..Resource::default() };
            self.tasks.spawn(crate::util::task::boxed(send_metrics(
                collector,
                resource,
                admin.clone(),
                every,
                self.stop.clone(),
            )));
        }
    }

    /// Sends what is left, for a while. The broker must still be there.
    pub async fn end(&self) {
        self.stop.cancel();
        if let Some(spans) = self.spans.clone() {
            self.tasks.spawn_blocking(move || spans.shut_down(2 * FLUSH));
        }
        self.tasks.close();
        if tokio::time::timeout(FLUSH, self.tasks.wait()).await.is_err() {
            tracing::warn!("timed out flushing telemetry to the OTLP collector");
        }
    }
}

/// The first report goes out at once, the last when the node stops.
#[tracing::instrument(name = "metrics_export", skip_all)]
async fn send_metrics(
    collector: Arc<Collector>,
    resource: Resource,
    admin: Arc<Admin>,
    every: Duration,
    stop: CancellationToken,
) {
    let mut ticks = tokio::time::interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let last = tokio::select! {
            _ = ticks.tick() => false,
            () = stop.cancelled() => true,
        };
        let sent = collector.send_metrics(&resource, admin.otlp_metrics().await).await;
        if let Some(delay) = sent.err().and_then(|failed| failed.retry_after) {
            ticks.reset_after(delay.max(every));
        }
        if last {
            return;
        }
    }
}
