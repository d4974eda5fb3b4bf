//! Aligners, which combine the minutes of one series by period, and reducers, which combine several series.

use std::collections::BTreeSet;

use tonic::Status;

use super::{filter::canonical_field, invalid};
use crate::{
    api::proto::{
        google_api::metric_descriptor::{MetricKind, ValueType},
        monitoring::{
            self as pb,
            aggregation::{Aligner, Reducer},
        },
    },
    connector::monitor::minutes::{MINUTE_MS, RETENTION_MS},
};

const MINUTE_SECONDS: i64 = MINUTE_MS as i64 / 1000;
const MAX_PERIOD_SECONDS: i64 = RETENTION_MS as i64 / 1000;

#[derive(Clone, Copy, PartialEq)]
enum Statistic {
    Newest,
    Min,
    Max,
    Sum,
    Count,
    Mean,
    StandardDeviation,
    /// The sum, per second of the period that was observed.
    Rate,
}

/// What every statistic needs to know of a sequence of values.
#[derive(Clone, Default)]
struct Summary {
    count: f64,
    first: f64,
    min: f64,
    max: f64,
    sum: f64,
    /// The sum of squared differences from the mean, updated by Welford's method.
    deviations: f64,
}

impl Summary {
    fn add(&mut self, value: f64) {
        if self.count == 0.0 {
            *self = Self { count: 1.0, first: value, min: value, max: value, sum: value, deviations: 0.0 };
            return;
        }

        let difference = value - self.sum / self.count;
        self.deviations += difference * difference * self.count / (self.count + 1.0);
        self.count += 1.0;
        self.min = self.min.min(value);
        self.max = self.max.max(value);
        self.sum += value;
    }

    fn get(&self, statistic: Statistic) -> Option<f64> {
        (self.count > 0.0).then(|| match statistic {
            Statistic::Newest => self.first,
            Statistic::Min => self.min,
            Statistic::Max => self.max,
            Statistic::Sum | Statistic::Rate => self.sum,
            Statistic::Count => self.count,
            Statistic::Mean => self.sum / self.count,
            Statistic::StandardDeviation => (self.deviations / self.count).sqrt(),
        })
    }
}

/// Without an aligner, each minute is a period of its own.
pub struct Aggregation {
    pub period_minutes: usize,
    aligner: Statistic,
    reducer: Option<Statistic>,
    /// The fields that the reducer preserves, or `None` without a reducer.
    pub group_by: Option<BTreeSet<String>>,
    pub kind: MetricKind,
}

impl Aggregation {
    pub fn parse(request: &pb::Aggregation, kind: MetricKind) -> Result<Self, Status> {
        let aligner = parse_aligner(request.per_series_aligner, kind)?;
        let reducer = parse_reducer(request.cross_series_reducer)?;
        if reducer.is_some() && aligner.is_none() {
            return Err(invalid("aggregation.cross_series_reducer", "a reducer requires an aligner"));
        }

        let mut period_minutes = 1;
        if aligner.is_some() {
            let prost_types::Duration { seconds, nanos } = request.alignment_period.unwrap_or_default();
            if !(MINUTE_SECONDS..=MAX_PERIOD_SECONDS).contains(&seconds) || seconds % MINUTE_SECONDS != 0 || nanos != 0 {
                return Err(invalid("aggregation.alignment_period", "it must be a whole number of minutes, from 1 to 60"));
            }
            period_minutes = (seconds / MINUTE_SECONDS) as usize;
        }

        Ok(Self {
            period_minutes,
            aligner: aligner.unwrap_or(Statistic::Newest),
            reducer,
            group_by: reducer.map(|_| request.group_by_fields.iter().map(|field| canonical_field(field)).collect()),
            kind: if aligner == Some(Statistic::Rate) { MetricKind::Gauge } else { kind },
        })
    }

    pub fn value_type(&self) -> ValueType {
        let is_fraction = |statistic| matches!(statistic, Statistic::Mean | Statistic::StandardDeviation | Statistic::Rate);

        match self.reducer {
            Some(Statistic::Count) => ValueType::Int64,
            reducer if is_fraction(self.aligner) || reducer.is_some_and(is_fraction) => ValueType::Double,
            _ => ValueType::Int64,
        }
    }

    /// The unit of the result, given that of the metric.
    pub fn unit(&self, unit: &str) -> String {
        match (self.aligner, self.reducer) {
            (Statistic::Count, _) | (_, Some(Statistic::Count)) => "1".into(),
            (Statistic::Rate, _) => format!("{unit}/s"),
            _ => unit.into(),
        }
    }

    /// Combines the minutes of a group of series into one value for each period. Both are in the order newest first. The
    /// minutes cover `covered_ms`, so the oldest can be incomplete.
    pub fn apply(&self, group: impl Iterator<Item = Vec<Option<u64>>>, covered_ms: u64) -> Vec<Option<f64>> {
        let period_ms = self.period_minutes as u64 * MINUTE_MS;
        let divisor = |period: u64| match self.aligner {
            Statistic::Rate => period_ms.min(covered_ms - period * period_ms) as f64 / 1000.0,
            _ => 1.0,
        };

        let mut periods: Vec<Summary> = Vec::new();
        for minutes in group {
            periods.resize(periods.len().max(minutes.len().div_ceil(self.period_minutes)), Summary::default());

            for ((number, period), minutes) in (0..).zip(&mut periods).zip(minutes.chunks(self.period_minutes)) {
                let mut own = Summary::default();
                minutes.iter().flatten().for_each(|value| own.add(*value as f64));
                if let Some(aligned) = own.get(self.aligner) {
                    period.add(aligned / divisor(number));
                }
            }
        }

        periods.iter().map(|period| period.get(self.reducer.unwrap_or(Statistic::Newest))).collect()
    }
}

fn parse_aligner(number: i32, kind: MetricKind) -> Result<Option<Statistic>, Status> {
    let aligner = Aligner::try_from(number);

    Ok(Some(match (aligner, kind) {
        (Ok(Aligner::AlignNone), _) => return Ok(None),
        (Ok(Aligner::AlignNextOlder), MetricKind::Gauge) => Statistic::Newest,
        (Ok(Aligner::AlignRate), MetricKind::Delta) => Statistic::Rate,
        (Ok(Aligner::AlignDelta), MetricKind::Delta) | (Ok(Aligner::AlignSum), _) => Statistic::Sum,
        (Ok(Aligner::AlignMin), _) => Statistic::Min,
        (Ok(Aligner::AlignMax), _) => Statistic::Max,
        (Ok(Aligner::AlignCount), _) => Statistic::Count,
        (Ok(Aligner::AlignMean), _) => Statistic::Mean,
        (Ok(Aligner::AlignStddev), _) => Statistic::StandardDeviation,
        _ => {
            let name = aligner.map_or(number.to_string(), |aligner| aligner.as_str_name().into());
            let why = format!("{name} is not supported for a {} metric with INT64 values", kind.as_str_name());
            return Err(invalid("aggregation.per_series_aligner", why));
        }
    }))
}

fn parse_reducer(number: i32) -> Result<Option<Statistic>, Status> {
    Ok(Some(match Reducer::try_from(number) {
        Ok(Reducer::ReduceNone) => return Ok(None),
        Ok(Reducer::ReduceMin) => Statistic::Min,
        Ok(Reducer::ReduceMax) => Statistic::Max,
        Ok(Reducer::ReduceSum) => Statistic::Sum,
        Ok(Reducer::ReduceCount) => Statistic::Count,
        Ok(Reducer::ReduceMean) => Statistic::Mean,
        Ok(Reducer::ReduceStddev) => Statistic::StandardDeviation,
        other => {
            let name = other.map_or(number.to_string(), |reducer| reducer.as_str_name().into());
            return Err(invalid("aggregation.cross_series_reducer", format!("{name} is not supported")));
        }
    }))
}
