//! `google.monitoring.v3.MetricService`: Pub/Sub's metrics, for programs that read a backlog from Cloud Monitoring.
//!
//! The values come from the history behind the console's charts. A request that cannot be served gets an error, because callers
//! take an empty result for an empty backlog.

mod aggregation;
mod filter;
mod metrics;
mod query;

use std::sync::Arc;

use tonic::{Code, Request, Response, Status, async_trait};

use self::{
    filter::Filter,
    metrics::{METRICS, Metric, ResourceType},
    query::Query,
};
use super::gate::{self, Gate};
use crate::{
    api::{
        proto::{
            google_api::MetricDescriptor,
            monitoring::{self as pb, metric_service_server::MetricService},
        },
        rest::offload,
        status::{status_of, with_details},
    },
    audit::{method, serving},
    auth::Caller,
    connector::{Connector, ConnectorError},
    model::{NameError, names::is_project_id},
};

pub(crate) struct MonitoringService {
    connector: Arc<Connector>,
    gate: Gate,
}

/// The response to what only Google's service offers. Celery stops on any error other than PERMISSION_DENIED.
pub(crate) fn not_served() -> Status {
    let text = "Of the Cloud Monitoring API, Landline serves only ListTimeSeries, GetMetricDescriptor and ListMetricDescriptors, \
                for a project's metrics whose type begins with pubsub.googleapis.com/.";
    with_details(Code::PermissionDenied, text.into())
}

/// The response to a request in MQL or PromQL. It has the code of any other unknown method or path.
pub(crate) fn reject_query_language(path: &str, is_grpc: bool) -> Option<Status> {
    const TEXT: &str = "Landline serves neither MQL nor PromQL; use ListTimeSeries. KEDA's gcp-pubsub trigger sends only these \
                        languages since KEDA 2.13, so change it to a trigger of the type external, with Landline as its scalerAddress. \
                        See Replacing a gcp-pubsub trigger in the manual.";
    if is_grpc {
        return path.starts_with("/google.monitoring.v3.QueryService/").then(|| with_details(Code::Unimplemented, TEXT.into()));
    }

    let in_project = |prefix: &str| Some(path.strip_prefix(prefix)?.split_once('/')?.1);
    let is_mql = in_project("/v3/projects/") == Some("timeSeries:query");
    let is_promql = in_project("/v1/projects/").is_some_and(|rest| rest.starts_with("location/global/prometheus/"));
    (is_mql || is_promql).then(|| with_details(Code::NotFound, TEXT.into()))
}

fn invalid(field: &str, why: impl std::fmt::Display) -> Status {
    status_of(ConnectorError::argument(field, why))
}

/// The ID in `projects/ID`.
fn project_id(name: &str) -> Result<&str, Status> {
    if name.starts_with("organizations/") || name.starts_with("folders/") {
        return Err(not_served());
    }

    name.strip_prefix("projects/").filter(|id| is_project_id(id)).ok_or_else(|| status_of(NameError::new(name).into()))
}

impl MonitoringService {
    pub fn new(connector: Arc<Connector>, gate: Gate) -> Self {
        Self { connector, gate }
    }

    /// Without `roles/monitoring.viewer`, a caller needs the same permissions as in the console: `get` on each resource that it
    /// names, or `list` and `get` on the project.
    async fn authorize(&self, caller: &Caller, query: &Query) -> Result<(), Status> {
        if self.gate.guard().policies().is_monitoring_viewer(caller, &query.project) {
            return Ok(());
        }

        let resource = query.metric.resource();
        let project = format!("projects/{}", query.project);
        let check = self.gate.check(caller, |ask| match query.filter.allowed_values(resource.id_field) {
            Some(ids) => ids.iter().for_each(|id| ask(resource.get, &format!("{project}/{}/{id}", resource.collection))),
            None => [resource.list, resource.get].into_iter().for_each(|permission| ask(permission, &project)),
        });
        serving(Some(method::LIST_TIME_SERIES), check).await
    }
}

#[async_trait]
impl MetricService for MonitoringService {
    async fn list_time_series(
        &self,
        request: Request<pb::ListTimeSeriesRequest>,
    ) -> Result<Response<pb::ListTimeSeriesResponse>, Status> {
        let query = Query::parse(request.get_ref(), self.connector.engine().now_ms(), self.connector.clock_offset())?;
        self.authorize(&gate::caller(&request), &query).await?;

        let monitor = self.connector.monitor.clone();
        let timeline = if query.is_for_unaligned_counts() {
            monitor.final_timeline(query.end_ms).await
        } else {
            monitor.timeline(query.end_ms).await
        };
        let timeline = timeline.map_err(status_of)?;
        let sources = if *query.metric.resource() == ResourceType::TOPIC {
            monitor.topics(&query.project).await
        } else {
            monitor.subscriptions(&query.project).await
        };
        let sources = sources.map_err(status_of)?;

        // A regular expression or a large project must not delay the other requests of this thread.
        offload(usize::MAX, move || query.run(&monitor, &timeline, sources)).await.map(Response::new)
    }

    // Descriptors are the same in every project and reveal nothing about it, so they need no permission.
    async fn get_metric_descriptor(
        &self,
        request: Request<pb::GetMetricDescriptorRequest>,
    ) -> Result<Response<MetricDescriptor>, Status> {
        let name = &request.get_ref().name;
        let (project, metric) = name.split_once("/metricDescriptors/").ok_or_else(|| status_of(NameError::new(name).into()))?;

        Ok(Response::new(Metric::find(metric)?.descriptor(project_id(project)?)))
    }

    async fn list_metric_descriptors(
        &self,
        request: Request<pb::ListMetricDescriptorsRequest>,
    ) -> Result<Response<pb::ListMetricDescriptorsResponse>, Status> {
        let request = request.get_ref();
        let project = project_id(&request.name)?;
        let filter = Filter::parse(&request.filter)?;
        filter.check_fields(&[filter::METRIC_TYPE, filter::RESOURCE_TYPE, filter::PROJECT])?;

        let mut selected: Vec<_> = METRICS.iter().filter(|metric| filter.matches(&metric.fields(project))).collect();

        // A token is the type of the page's first metric.
        if !request.page_token.is_empty() {
            let first = selected.iter().position(|metric| metric.name == request.page_token);
            selected.drain(..first.ok_or_else(|| invalid("page_token", "it is not from a response to this request"))?);
        }
        let size = query::page_size(request.page_size)?;

        Ok(Response::new(pb::ListMetricDescriptorsResponse {
            metric_descriptors: selected.iter().take(size).map(|metric| metric.descriptor(project)).collect(),
            next_page_token: selected.get(size).map_or("", |metric| metric.name).into(),
        }))
    }
}
