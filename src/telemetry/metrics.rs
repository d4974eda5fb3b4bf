//! Exports metrics as opentelemetry-proto messages.
//!
//! The SDK's metric exporter only accepts what the SDK has aggregated itself, and it has no observable histogram. Using it would
//! mean recording every request twice, once for `/metrics` and once for OTLP.

use std::time::Duration;

use http::{Request, uri::PathAndQuery};
use opentelemetry_http::HttpClient;
use opentelemetry_proto::tonic::{
    collector::metrics::v1::ExportMetricsServiceRequest,
    metrics::v1::{Metric, ResourceMetrics, ScopeMetrics, metric::Data},
    resource::v1::Resource,
};
use prost::Message;
use tonic::{Code, Status, client::Grpc};
use tonic_prost::ProstCodec;
use tonic_types::StatusExt;

use super::{Collector, Signal, scope};
use crate::{
    model::text::with_causes,
    util::retry::{MAX_RETRY_AFTER, retry_after},
};

/// Data points per request. Collectors accept 4 MiB by default, and a point takes up to 512 bytes.
const MAX_POINTS: usize = 4000;

/// A failed export.
pub(crate) struct Failed {
    /// How long the collector asked to wait, which may be zero; `None` if a retry cannot succeed.
    pub retry_after: Option<Duration>,
}

impl Collector {
    /// Does not retry: metrics are cumulative, so the next export makes up for a failed one.
    pub(crate) async fn send_metrics(&self, resource: &Resource, metrics: Vec<Metric>) -> Result<(), Failed> {
        for metrics in batches(metrics) {
            let scope_metrics = vec![ScopeMetrics { scope: Some((&scope(), None).into()), metrics, ..Default::default() }];
            let resource_metrics =
                vec![ResourceMetrics { resource: Some(resource.clone()), scope_metrics, ..Default::default() }];
            let sent = self.send(ExportMetricsServiceRequest { resource_metrics }).await;
            self.finish_export(sent.is_ok(), 0);
            sent?;
        }
        Ok(())
    }

    pub(crate) async fn send(&self, message: impl Message + 'static) -> Result<(), Failed> {
        let failed = |error: String, retryable: bool, delay: Option<Duration>| {
            self.warn(&error);
            Failed { retry_after: retryable.then(|| delay.unwrap_or_default().min(MAX_RETRY_AFTER)) }
        };
        let Some(channel) = self.channel() else {
            let response = self.send_bytes(Request::new(message.encode_to_vec().into())).await;
            let response = response.map_err(|error| failed(error.to_string(), true, None))?;
            let delay = retry_after(response.headers());
            return match response.status().as_u16() {
                200..=299 => Ok(()),
                status => Err(failed(format!("HTTP status {status}"), matches!(status, 429 | 502..=504), delay)),
            };
        };
        let path = PathAndQuery::from_static(match self.signal {
            Signal::Traces => "/opentelemetry.proto.collector.trace.v1.TraceService/Export",
            Signal::Metrics => "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
        });
        let mut grpc = Grpc::new(channel);
        grpc.ready().await.map_err(|error| failed(with_causes(&error), true, None))?;
        let response = grpc.unary(self.grpc_request(message), path, ProstCodec::default()).await.map_err(|status: Status| {
            use Code::{Aborted, Cancelled, DataLoss, DeadlineExceeded, OutOfRange, Unavailable};
            let delay = status.get_details_retry_info().and_then(|info| info.retry_delay);
            let retryable = matches!(status.code(), Aborted | Cancelled | DataLoss | DeadlineExceeded | OutOfRange | Unavailable);
            failed(with_causes(&status), retryable || delay.is_some(), delay)
        })?;
        self.note_response(response.into_inner());
        Ok(())
    }
}

/// Groups metrics into requests of bounded size. OTLP allows the points of one metric to be split across requests.
fn batches(metrics: Vec<Metric>) -> Vec<Vec<Metric>> {
    let (mut batches, mut free) = (Vec::<Vec<Metric>>::new(), 0);
    for mut metric in metrics {
        macro_rules! split {
            ($variant:ident, $data:ident) => {
                for points in std::mem::take(&mut $data.data_points).chunks(MAX_POINTS) {
                    $data.data_points = points.to_vec();
                    let part = Metric { data: Some(Data::$variant($data.clone())), ..metric.clone() };
                    match batches.last_mut() {
                        Some(batch) if points.len() <= free => batch.push(part),
                        _ => {
                            batches.push(vec![part]);
                            free = MAX_POINTS;
                        }
                    }
                    free -= points.len();
                }
            };
        }
        match metric.data.take() {
            Some(Data::Gauge(mut data)) => split!(Gauge, data),
            Some(Data::Sum(mut data)) => split!(Sum, data),
            Some(Data::Histogram(mut data)) => split!(Histogram, data),
            _ => {}
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use opentelemetry_proto::tonic::metrics::v1::Gauge;

    use super::*;

    fn gauge(name: &str, points: usize) -> Metric {
        let data = Some(Data::Gauge(Gauge { data_points: vec![Default::default(); points] }));
        Metric { name: name.into(), data, ..Default::default() }
    }

    #[test]
    fn requests_are_bounded_and_no_point_is_lost() {
        let found = batches(vec![gauge("a", 10), gauge("none", 0), gauge("b", MAX_POINTS + 5), gauge("c", 1)]);
        assert!(found == [vec![gauge("a", 10)], vec![gauge("b", MAX_POINTS)], vec![gauge("b", 5), gauge("c", 1)]]);
    }

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let retry_after = |value: &str| retry_after(&[(http::header::RETRY_AFTER, value.parse().unwrap())].into_iter().collect());
        assert_eq!((retry_after("7"), retry_after("soon")), (Some(Duration::from_secs(7)), None));
        let date = httpdate::fmt_http_date(std::time::SystemTime::now() + Duration::from_secs(300));
        assert!((200..=300).contains(&retry_after(&date).unwrap().as_secs()));
    }
}
