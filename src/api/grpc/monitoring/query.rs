//! Validates a ListTimeSeries request, and builds a page of its result.

use std::time::{Duration, Instant};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use prost_types::Timestamp;
use tonic::{Code, Status};

use super::{
    aggregation::Aggregation,
    filter::{Fields, Filter, METRIC_LABELS, METRIC_TYPE, PROJECT, RESOURCE_LABELS, RESOURCE_TYPE, check_field},
    invalid,
    metrics::{Metric, REGION, SERVICE},
    not_served, project_id,
};
use crate::{
    api::{
        convert::timestamp_ms,
        proto::{
            google_api::{
                self,
                metric_descriptor::{MetricKind, ValueType},
            },
            monitoring::{self as pb, list_time_series_request::TimeSeriesView, typed_value::Value},
            rpc,
        },
        status::with_details,
    },
    connector::monitor::{
        Monitor,
        minutes::{CURRENT_MS, MINUTE_MS, RETENTION_MS, Source, Timeline},
    },
};

/// Points, or series in the view HEADERS. Converting a series with one point to JSON takes about 7 KiB.
const MAX_PAGE_SIZE: usize = 4000;
/// Only regular expressions that are written to be slow come near this.
const MAX_FILTER_TIME: Duration = Duration::from_secs(5);

pub fn page_size(requested: i32) -> Result<usize, Status> {
    match usize::try_from(requested) {
        Ok(0) => Ok(MAX_PAGE_SIZE),
        Ok(size) => Ok(size.min(MAX_PAGE_SIZE)),
        Err(_) => Err(invalid("page_size", "it must not be negative")),
    }
}

/// Where a page begins: at the series of the resource with this ID, after some of its points.
#[derive(Default)]
struct PageToken {
    id: String,
    skipped: usize,
}

impl PageToken {
    fn decode(token: &str) -> Option<Self> {
        if token.is_empty() {
            return Some(Self::default());
        }

        let text = String::from_utf8(URL_SAFE_NO_PAD.decode(token).ok()?).ok()?;
        let (id, skipped) = text.split_once('/')?;
        Some(Self { id: id.into(), skipped: skipped.parse().ok()? })
    }

    fn encode(&self) -> String {
        URL_SAFE_NO_PAD.encode(format!("{}/{}", self.id, self.skipped))
    }
}

pub struct Query {
    pub project: String,
    pub metric: &'static Metric,
    pub filter: Filter,
    start_ms: u64,
    pub end_ms: u64,
    aggregation: Aggregation,
    view: TimeSeriesView,
    page_size: usize,
    page: PageToken,
}

impl Query {
    /// `clock_offset` is how far the emulator's clock is ahead of real time.
    pub fn parse(request: &pb::ListTimeSeriesRequest, now_ms: u64, clock_offset: Duration) -> Result<Self, Status> {
        let project = project_id(&request.name)?.to_owned();
        let filter = Filter::parse(&request.filter)?;
        let metric = match filter.allowed_values(METRIC_TYPE).as_deref() {
            Some([name]) => Metric::find(name)?,
            _ if request.filter.contains(METRIC_TYPE) && !request.filter.contains(SERVICE) => return Err(not_served()),
            _ => return Err(invalid("filter", "it must select exactly one metric, with metric.type = \"TYPE\"")),
        };

        if !request.order_by.is_empty() {
            return Err(invalid("order_by", "it is not supported"));
        }
        if request.secondary_aggregation.as_ref().is_some_and(|second| *second != pb::Aggregation::default()) {
            return Err(invalid("secondary_aggregation", "it is not supported"));
        }

        let (start_ms, end_ms) = parse_interval(request.interval.unwrap_or_default(), now_ms, clock_offset.as_millis() as u64)?;
        let query = Self {
            project,
            metric,
            filter,
            start_ms,
            end_ms,
            aggregation: Aggregation::parse(request.aggregation.as_ref().unwrap_or(&Default::default()), metric.kind())?,
            view: request.view.try_into().map_err(|_| invalid("view", "it must be FULL or HEADERS"))?,
            page_size: page_size(request.page_size)?,
            page: PageToken::decode(&request.page_token)
                .ok_or_else(|| invalid("page_token", "it is not from a response to this request"))?,
        };
        query.check_fields()?;
        Ok(query)
    }

    /// Rejects fields that the series do not have, and values that none of them can have.
    fn check_fields(&self) -> Result<(), Status> {
        let shared = self.shared_fields();
        let mut known: Vec<_> = shared.iter().map(|(name, _)| *name).collect();
        known.push(self.metric.resource().id_field);

        self.filter.check_fields(&known)?;
        for field in self.aggregation.group_by.iter().flatten() {
            check_field("aggregation.group_by_fields", field, &known)?;
        }

        if self.filter.evaluate(&shared) == Some(false) {
            let values: Vec<_> = shared.iter().map(|(field, value)| format!("{field} = {value:?}")).collect();
            return Err(invalid("filter", format!("it cannot match, because every series has {}", values.join(", "))));
        }
        Ok(())
    }

    /// All fields but the resource's ID. Every regional endpoint reaches the same backlog, so it is in any region that is named.
    fn shared_fields(&self) -> Fields<'_> {
        let mut fields = self.metric.fields(&self.project);

        if let Some((_, region)) = fields.iter_mut().find(|(name, _)| *name == REGION)
            && let Some([first, ..]) = self.filter.allowed_values(REGION).as_deref()
        {
            *region = first;
        }
        fields
    }

    /// `sources` are the project's resources, by name.
    pub fn run(
        &self,
        monitor: &Monitor,
        timeline: &Timeline,
        sources: Vec<Source>,
    ) -> Result<pb::ListTimeSeriesResponse, Status> {
        let shared = self.shared_fields();
        let sources = self.select(&sources, &shared)?;

        let periods = timeline.end_ms.saturating_sub(self.start_ms).div_ceil(self.period_ms()) as usize;
        let minutes = periods * self.aggregation.period_minutes;
        if !sources.is_empty() && monitor.has_missed(timeline, self.metric.quantity, minutes) {
            // Clients would retry UNAVAILABLE with the same interval.
            let text = "Landline has no sample in this interval, because it was not running or sampling then, or could not reach its \
                        broker. Use an interval that ends now.";
            return Err(with_details(Code::OutOfRange, text.into()));
        }

        let mut response = pb::ListTimeSeriesResponse {
            execution_errors: self.check_readable(monitor, timeline, &sources)?,
            unit: self.aggregation.unit(self.metric.unit()),
            ..Default::default()
        };
        let group_size = if self.preserves(self.metric.resource().id_field) { 1 } else { usize::MAX };

        let mut room = self.page_size;
        for group in sources.chunks(group_size) {
            let id = if group_size == 1 { group[0].id() } else { "" };
            if id < self.page.id.as_str() {
                continue;
            }

            let series = group.iter().map(|source| monitor.minutes(timeline, source, self.metric.quantity, minutes));
            let skipped = if id == self.page.id { self.page.skipped } else { 0 };
            let mut points: Vec<_> =
                self.points(timeline, self.aggregation.apply(series, timeline.covered_ms)).skip(skipped).collect();
            if points.is_empty() {
                continue;
            }
            if self.view == TimeSeriesView::Headers {
                points.clear();
            }

            // Exporters take each part of a series for a whole one, so a series is split only if it is larger than a page.
            let size = points.len().max(1);
            if size > room {
                let taken = if response.time_series.is_empty() { room } else { 0 };
                points.truncate(taken);
                response.time_series.extend((taken > 0).then(|| self.series(&shared, id, points)));
                response.next_page_token = PageToken { id: id.into(), skipped: skipped + taken }.encode();
                break;
            }

            room -= size;
            response.time_series.push(self.series(&shared, id, points));
        }
        Ok(response)
    }

    fn select<'a>(&self, sources: &'a [Source], shared: &Fields<'a>) -> Result<Vec<&'a Source>, Status> {
        let started = Instant::now();
        let mut fields = shared.clone();
        let mut selected = Vec::new();

        for source in sources {
            fields.push((self.metric.resource().id_field, source.id()));
            if self.filter.matches(&fields) {
                selected.push(source);
            }
            fields.pop();

            if started.elapsed() > MAX_FILTER_TIME {
                return Err(invalid("filter", format!("evaluating it takes more than {MAX_FILTER_TIME:?}")));
            }
        }
        Ok(selected)
    }

    /// A subscription whose backlog cannot be read does not hide the others. If there are no others, the request fails.
    fn check_readable(&self, monitor: &Monitor, timeline: &Timeline, sources: &[&Source]) -> Result<Vec<rpc::Status>, Status> {
        let unreadable: Vec<_> = sources.iter().filter(|source| monitor.lacks(timeline, source, self.metric.quantity)).collect();
        let Some(first) = unreadable.first() else { return Ok(Vec::new()) };

        let message = format!("{} of the selected backlogs cannot be read, such as that of {}.", unreadable.len(), first.id());
        if unreadable.len() == sources.len() {
            return Err(with_details(Code::Unavailable, message));
        }
        Ok(vec![rpc::Status { code: Code::Unavailable.into(), message, details: Vec::new() }])
    }

    fn period_ms(&self) -> u64 {
        self.aggregation.period_minutes as u64 * MINUTE_MS
    }

    /// Whether the result has this field. As at Google, a reducer always preserves the project.
    fn preserves(&self, field: &str) -> bool {
        let group_by = self.aggregation.group_by.as_ref();
        field == PROJECT || group_by.is_none_or(|fields| fields.contains(field))
    }

    fn points(&self, timeline: &Timeline, values: Vec<Option<f64>>) -> impl Iterator<Item = pb::Point> {
        let length_ms = if self.aggregation.kind == MetricKind::Delta { self.period_ms() } else { 0 };
        let is_double = self.aggregation.value_type() == ValueType::Double;

        (0..).zip(values).filter_map(move |(period, value)| {
            let value = if is_double { Value::DoubleValue(value?) } else { Value::Int64Value(value? as i64) };
            let age_ms = period * self.period_ms();
            let end_ms = timeline.end_ms - age_ms;
            let start_ms = end_ms - length_ms.min(timeline.covered_ms - age_ms);
            let interval = pb::TimeInterval { start_time: Some(timestamp_ms(start_ms)), end_time: Some(timestamp_ms(end_ms)) };
            Some(pb::Point { interval: Some(interval), value: Some(pb::TypedValue { value: Some(value) }) })
        })
    }

    fn series(&self, shared: &Fields, id: &str, points: Vec<pb::Point>) -> pb::TimeSeries {
        let mut metric = google_api::Metric::default();
        let mut resource = google_api::MonitoredResource::default();

        for &(field, value) in shared.iter().chain(&[(self.metric.resource().id_field, id)]) {
            if field == METRIC_TYPE {
                metric.r#type = value.into();
            } else if field == RESOURCE_TYPE {
                resource.r#type = value.into();
            } else if self.preserves(field) {
                metric.labels.extend(field.strip_prefix(METRIC_LABELS).map(|key| (key.into(), value.into())));
                resource.labels.extend(field.strip_prefix(RESOURCE_LABELS).map(|key| (key.into(), value.into())));
            }
        }

        pb::TimeSeries {
            metric: Some(metric),
            resource: Some(resource),
            metric_kind: self.aggregation.kind.into(),
            value_type: self.aggregation.value_type().into(),
            points,
        }
    }
}

/// The start and the end in milliseconds. A short interval is extended backwards, so that it includes a sample.
fn parse_interval(interval: pb::TimeInterval, now_ms: u64, clock_offset_ms: u64) -> Result<(u64, u64), Status> {
    let end = interval.end_time.ok_or_else(|| invalid("interval.end_time", "it is required"))?;
    let mut end_ms = milliseconds(end);
    let mut start_ms = interval.start_time.map_or(end_ms, milliseconds);
    if start_ms > end_ms {
        return Err(invalid("interval.start_time", "it is after the end time"));
    }

    // An application under test does not know that the emulator's clock is ahead. Its present is the emulator's present.
    if end_ms + CURRENT_MS < now_ms && (end_ms + clock_offset_ms).abs_diff(now_ms) <= CURRENT_MS {
        start_ms += clock_offset_ms;
        end_ms += clock_offset_ms;
    }

    if end_ms + RETENTION_MS < now_ms {
        return Err(invalid("interval.end_time", "Landline keeps only the last hour"));
    }
    if start_ms > now_ms + CURRENT_MS {
        return Err(invalid("interval.start_time", "it is in the future; check for clock skew"));
    }
    Ok((start_ms.min(end_ms.min(now_ms).saturating_sub(CURRENT_MS)), end_ms))
}

/// Times outside the range of a valid timestamp are clamped.
fn milliseconds(time: Timestamp) -> u64 {
    const MAX_SECONDS: i64 = 253_402_300_799;
    time.seconds.clamp(0, MAX_SECONDS) as u64 * 1000 + time.nanos.clamp(0, 999_999_999) as u64 / 1_000_000
}
