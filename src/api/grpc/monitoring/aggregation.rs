//! Aligners, which combine the minutes of one series by period, and reducers, which combine several series.

use std::{collections::BTreeSet, ops::RangeInclusive, time::Duration};

use tonic::Status;

use super::{
    filter::{PROJECT, canonical_field},
    invalid,
};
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

const PERIODS: RangeInclusive<Duration> = Duration::from_millis(MINUTE_MS)..=Duration::from_millis(RETENTION_MS);

#[derive(Clone, Copy, PartialEq)]
enum Statistic {
    Newest,
    /// The value at the end of the period.
    Interpolated,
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
            Statistic::Newest | Statistic::Interpolated => self.first,
            Statistic::Min => self.min,
            Statistic::Max => self.max,
            Statistic::Sum | Statistic::Rate => self.sum,
            Statistic::Count => self.count,
            Statistic::Mean => self.sum / self.count,
            Statistic::StandardDeviation => (self.deviations / self.count).sqrt(),
        })
    }
}

/// One of a request's two aggregations. Without an aligner, each input value is a period of its own.
pub struct Aggregation {
    /// The request's field.
    pub parameter: &'static str,
    /// The time between two input values.
    pub step_ms: u64,
    pub period_ms: u64,
    aligner: Option<Statistic>,
    reducer: Option<Statistic>,
    /// The fields that the reducer preserves, or `None` without a reducer.
    pub group_by: Option<BTreeSet<String>>,
    pub kind: MetricKind,
}

impl Aggregation {
    /// An aggregation of a metric's own points.
    pub fn first(parameter: &'static str, request: &pb::Aggregation, kind: MetricKind) -> Result<Self, Status> {
        let mut first = Self::parse(parameter, request, kind, MINUTE_MS)?;
        if first.reducer.is_some() && first.aligner.is_none() {
            return Err(invalid(&format!("{parameter}.cross_series_reducer"), "a reducer requires an aligner"));
        }

        // The history is finer than a minute, so these are exact for a period that ends within one.
        if let (Some(Statistic::Interpolated), _) | (Some(Statistic::Sum | Statistic::Rate), MetricKind::Delta) =
            (first.aligner, kind)
        {
            first.step_ms = first.period_ms;
        }
        Ok(first)
    }

    /// An aggregation of this one's result.
    pub fn then(&self, parameter: &'static str, request: &pb::Aggregation) -> Result<Self, Status> {
        let second = Self::parse(parameter, request, self.kind, self.period_ms)?;
        if !second.period_ms.is_multiple_of(self.period_ms) {
            let why = format!("it must be a multiple of {}.alignment_period", self.parameter);
            return Err(invalid(&format!("{parameter}.alignment_period"), why));
        }
        Ok(second)
    }

    fn parse(parameter: &'static str, request: &pb::Aggregation, kind: MetricKind, step_ms: u64) -> Result<Self, Status> {
        let aligner = parse_aligner(parameter, request.per_series_aligner, kind)?;
        let reducer = parse_reducer(parameter, request.cross_series_reducer)?;

        let mut period_ms = step_ms;
        if aligner.is_some() {
            let period = request.alignment_period.and_then(|period| Duration::try_from(period).ok());
            let Some(period) = period.filter(|period| PERIODS.contains(period)) else {
                return Err(invalid(&format!("{parameter}.alignment_period"), "it must be from 60 seconds to one hour"));
            };
            period_ms = period.as_millis() as u64;
        }

        Ok(Self {
            parameter,
            step_ms,
            period_ms,
            aligner,
            reducer,
            group_by: reducer.map(|_| request.group_by_fields.iter().map(|field| canonical_field(field)).collect()),
            kind: if aligner == Some(Statistic::Rate) { MetricKind::Gauge } else { kind },
        })
    }

    pub fn has_aligner(&self) -> bool {
        self.aligner.is_some()
    }

    /// Whether the result has this field. As at Google, a reducer always preserves the project.
    pub fn preserves(&self, field: &str) -> bool {
        field == PROJECT || self.group_by.as_ref().is_none_or(|fields| fields.contains(field))
    }

    /// The type of the result, given that of the input.
    pub fn value_type(&self, input: ValueType) -> ValueType {
        [self.aligner, self.reducer].into_iter().flatten().fold(input, |input, statistic| match statistic {
            Statistic::Count => ValueType::Int64,
            Statistic::Mean | Statistic::StandardDeviation | Statistic::Rate => ValueType::Double,
            _ => input,
        })
    }

    /// The unit of the result, given that of the input.
    pub fn unit(&self, input: &str) -> String {
        match (self.aligner, self.reducer) {
            (Some(Statistic::Count), _) | (_, Some(Statistic::Count)) => "1".into(),
            (Some(Statistic::Rate), _) => format!("{input}/s"),
            _ => input.into(),
        }
    }

    /// Combines a group of series into one value for each period. Both are in the order newest first. An input value belongs to the
    /// period in which its step ends. The input covers `covered_ms`, so the oldest step can be incomplete.
    pub fn apply(&self, group: impl Iterator<Item = Vec<Option<f64>>>, covered_ms: u64) -> Vec<Option<f64>> {
        let period_of = |step: usize| (step as u64 * self.step_ms / self.period_ms) as usize;
        let divisor = |period: u64| match self.aligner {
            Some(Statistic::Rate) => self.period_ms.min(covered_ms - period * self.period_ms) as f64 / 1000.0,
            _ => 1.0,
        };

        let mut periods: Vec<Summary> = Vec::new();
        for series in group {
            let mut own = vec![Summary::default(); series.len().checked_sub(1).map_or(0, |last| period_of(last) + 1)];
            for (step, value) in series.into_iter().enumerate() {
                if let Some(value) = value {
                    own[period_of(step)].add(value);
                }
            }

            periods.resize(periods.len().max(own.len()), Summary::default());
            for ((number, period), own) in (0..).zip(&mut periods).zip(own) {
                if let Some(aligned) = own.get(self.aligner.unwrap_or(Statistic::Newest)) {
                    period.add(aligned / divisor(number));
                }
            }
        }

        periods.iter().map(|period| period.get(self.reducer.unwrap_or(Statistic::Newest))).collect()
    }
}

fn parse_aligner(parameter: &str, number: i32, kind: MetricKind) -> Result<Option<Statistic>, Status> {
    let aligner = Aligner::try_from(number);

    Ok(Some(match (aligner, kind) {
        (Ok(Aligner::AlignNone), _) => return Ok(None),
        (Ok(Aligner::AlignNextOlder), MetricKind::Gauge) => Statistic::Newest,
        (Ok(Aligner::AlignInterpolate), MetricKind::Gauge) => Statistic::Interpolated,
        (Ok(Aligner::AlignRate), MetricKind::Delta) => Statistic::Rate,
        (Ok(Aligner::AlignDelta), MetricKind::Delta) | (Ok(Aligner::AlignSum), _) => Statistic::Sum,
        (Ok(Aligner::AlignMin), _) => Statistic::Min,
        (Ok(Aligner::AlignMax), _) => Statistic::Max,
        (Ok(Aligner::AlignCount), _) => Statistic::Count,
        (Ok(Aligner::AlignMean), _) => Statistic::Mean,
        (Ok(Aligner::AlignStddev), _) => Statistic::StandardDeviation,
        _ => {
            let name = aligner.map_or(number.to_string(), |aligner| aligner.as_str_name().into());
            let why = format!("{name} is not supported for a {} metric with numeric values", kind.as_str_name());
            return Err(invalid(&format!("{parameter}.per_series_aligner"), why));
        }
    }))
}

fn parse_reducer(parameter: &str, number: i32) -> Result<Option<Statistic>, Status> {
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
            return Err(invalid(&format!("{parameter}.cross_series_reducer"), format!("{name} is not supported")));
        }
    }))
}
