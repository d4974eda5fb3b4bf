//! Exports spans through the SDK's batch processor and opentelemetry-otlp, and counts the outcomes.

use std::{sync::Arc, time::Duration};

use opentelemetry_otlp::{Protocol, RetryPolicy, WithExportConfig, WithHttpConfig, WithTonicConfig};
use opentelemetry_sdk::{
    Resource,
    error::{OTelSdkError, OTelSdkResult},
    trace::{BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanExporter, SpanProcessor},
};
use parking_lot::RwLock;
use tokio::{runtime::Handle, sync::Semaphore};

use super::{Collector, Counts, TelemetryConfig};
use crate::{model::meter::add, util::task};

/// Finished spans that can wait for export, by default and at most. A span takes about 1 KiB.
pub(crate) const QUEUE_SPANS: usize = 8192;
const MAX_QUEUE_SPANS: usize = 1 << 20;
const BATCH_SPANS: u32 = 512;
const BATCH_DELAY_MS: u32 = 500;
pub(crate) const RETRIES: usize = 4;
pub(crate) const FIRST_RETRY: Duration = Duration::from_millis(500);
pub(crate) const LAST_RETRY: Duration = Duration::from_secs(5);
/// The limit for one batch with its retries. The library drops a batch at once if `Retry-After` would exceed it.
const EXPORT_DEADLINE: Duration = Duration::from_secs(120);

pub(crate) struct SpanPipeline {
    processor: RwLock<BatchSpanProcessor>,
    /// Mirrors the free space in the processor's queue, because the SDK does not report the spans that it drops.
    capacity: Arc<Semaphore>,
    counts: Arc<Counts>,
}

#[derive(Debug)]
struct Exporter {
    otlp: Arc<opentelemetry_otlp::SpanExporter>,
    collector: Arc<Collector>,
    capacity: Arc<Semaphore>,
    runtime: Handle,
}

impl SpanPipeline {
    /// Must be called on a tokio runtime.
    pub(crate) fn new(collector: Collector, options: &TelemetryConfig) -> Result<Self, String> {
        let (counts, collector) = (collector.counts.clone(), Arc::new(collector));
        let retries = RetryPolicy::default().with_max_retries(RETRIES).with_initial_delay(FIRST_RETRY).with_max_delay(LAST_RETRY);
        let (builder, shared) = (opentelemetry_otlp::SpanExporter::builder(), collector.clone());
        let otlp = match collector.channel() {
            Some(channel) => builder
                .with_tonic()
                .with_channel(channel)
                .with_interceptor(move |_: tonic::Request<()>| Ok(shared.grpc_request(())))
                .with_retry_policy(retries)
                .with_timeout(EXPORT_DEADLINE)
                .build(),
            None => builder
                .with_http()
                .with_protocol(Protocol::HttpBinary)
                .with_endpoint(collector.url.to_string())
                .with_shared_http_client(shared)
                .with_retry_policy(retries)
                .with_timeout(EXPORT_DEADLINE)
                .build(),
        };
        let otlp = Arc::new(otlp.map_err(|error| error.to_string())?);

        let variables = &options.environment;
        let size = variables.number("OTEL_BSP_MAX_QUEUE_SIZE").map_or(QUEUE_SPANS, |size| MAX_QUEUE_SPANS.min(size as usize));
        let delay = Duration::from_millis(variables.number("OTEL_BSP_SCHEDULE_DELAY").unwrap_or(BATCH_DELAY_MS).into());
        let batch = size.min(variables.number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE").unwrap_or(BATCH_SPANS) as usize);
        let config = BatchConfigBuilder::default()
            .with_max_queue_size(size)
            .with_max_export_batch_size(batch)
            .with_scheduled_delay(delay)
            .build();
        let capacity = Arc::new(Semaphore::new(size));
        let mut exporter = Exporter { otlp, collector, capacity: capacity.clone(), runtime: Handle::current() };
        exporter.set_resource(&options.resource(""));
        Ok(Self { processor: RwLock::new(BatchSpanProcessor::new(exporter, config)), capacity, counts })
    }

    /// The node ID is only known once the broker is open.
    pub(crate) fn set_resource(&self, resource: &Resource) {
        self.processor.write().set_resource(resource);
    }

    /// Queues a span, or drops it if the queue is full.
    pub(crate) fn record(&self, span: SpanData) {
        let Ok(permit) = self.capacity.try_acquire() else { return add(&self.counts.dropped, 1) };
        permit.forget();
        self.processor.read().on_end(span);
    }

    /// Exports the queued spans. Blocks the thread.
    pub(crate) fn shut_down(&self, timeout: Duration) -> OTelSdkResult {
        self.processor.read().shutdown_with_timeout(timeout)
    }
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let (otlp, spans) = (self.otlp.clone(), batch.len());
        self.capacity.add_permits(spans);
        // The processor's thread has no runtime, which both transports need.
        let result = self
            .runtime
            .spawn(task::boxed(async move { otlp.export(batch).await }))
            .await
            .unwrap_or(Err(OTelSdkError::AlreadyShutdown));
        self.collector.finish_export(result.is_ok(), spans as u64);
        result.inspect_err(|error| self.collector.warn(&error.to_string()))
    }

    fn set_resource(&mut self, resource: &Resource) {
        // The processor calls this between exports, when no task holds a reference.
        if let Some(otlp) = Arc::get_mut(&mut self.otlp) {
            otlp.set_resource(resource);
        }
    }
}
