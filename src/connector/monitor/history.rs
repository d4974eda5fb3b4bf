//! The last hour of backlogs and message counts, in bounded memory.
//!
//! Only changes are stored. When there are too many points, neighboring ones are merged, so the busiest series lose resolution
//! and none is dropped. Interval `n` ends `n * INTERVAL_MS` after the epoch.

use std::collections::{BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use crate::connector::observer::traffic::{Counts, Flow};

pub const INTERVAL_MS: u64 = 5000;
/// Stands for all resources; no incarnation is 0.
pub const TOTAL: u64 = 0;
const INTERVAL_SECONDS: u64 = INTERVAL_MS / 1000;
pub const INTERVALS: u64 = 3600 / INTERVAL_SECONDS;
pub const MINUTE_INTERVALS: u64 = 60 / INTERVAL_SECONDS;
/// Applies to backlogs, sizes and counts separately. A point takes at most 48 bytes.
const MAX_POINTS: usize = 200_000;
/// Points of an unknown resource are kept this long, because its traffic can be reported before its creation.
const GRACE_INTERVALS: u64 = 12;
/// Current rates are averaged over this many intervals.
const RATE_INTERVALS: u64 = 3;
/// After this many intervals, the other nodes have received the counts of an interval.
const SETTLE_INTERVALS: u64 = 2;
/// A node's report repeats this many intervals, so that a reader that is late misses nothing.
pub const REPEATED_INTERVALS: u64 = 4;
/// How long after a [`Gap`] a node waits for a copy. An overloaded node may never get one, and must still return its counts.
const COPY_INTERVALS: u64 = 6;

/// The backlog of one or more subscriptions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    pub messages: u64,
    pub in_flight: u64,
    /// A publish time, which unlike an age stays the same while a subscription is idle.
    pub oldest_ms: Option<u64>,
}

impl Backlog {
    pub fn include(&mut self, other: Self) {
        self.messages += other.messages;
        self.in_flight += other.in_flight;
        self.oldest_ms = self.oldest_ms.into_iter().chain(other.oldest_ms).min();
    }
}

/// A subscription's backlog at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sample {
    pub backlog: Backlog,
    pub bytes: u64,
    pub at_ms: u64,
}

trait Value: Copy {
    fn merge(&mut self, later: Self);
}

impl Value for Backlog {
    fn merge(&mut self, later: Self) {
        *self = later;
    }
}

impl Value for Option<u64> {
    fn merge(&mut self, later: Self) {
        *self = later;
    }
}

impl Value for Counts {
    fn merge(&mut self, later: Self) {
        self.iter_mut().zip(later).for_each(|(sum, count)| *sum += count);
    }
}

#[derive(Serialize, Deserialize)]
struct Point<V> {
    first: u64,
    last: u64,
    value: V,
}

/// Points by incarnation, sorted by their last interval.
#[derive(Default, Serialize, Deserialize)]
struct Series<V>(HashMap<u64, Vec<Point<V>>>);

impl<V: Value> Series<V> {
    fn get(&self, key: u64) -> &[Point<V>] {
        self.0.get(&key).map_or(&[], Vec::as_slice)
    }

    /// The point whose value holds in an interval.
    fn at(&self, key: u64, interval: u64) -> Option<&Point<V>> {
        let points = self.get(key);
        points[..points.partition_point(|point| point.first <= interval)].last()
    }

    /// Adds a point if the value has changed.
    fn set(&mut self, key: u64, interval: u64, value: V)
    where
        V: Default + PartialEq,
    {
        if self.get(key).last().map(|point| point.value).unwrap_or_default() != value {
            self.add(key, Point { first: interval, last: interval, value });
        }
    }

    fn add(&mut self, key: u64, point: Point<V>) {
        let points = self.0.entry(key).or_default();
        match points.binary_search_by_key(&(point.last, point.first), |known| (known.last, known.first)) {
            Ok(index) => points[index].value.merge(point.value),
            Err(index) => {
                points.reserve_exact(1);
                points.insert(index, point);
            }
        }
    }

    /// Takes the points up to an interval from `other`, and keeps only the later ones of its own.
    fn replace_through(&mut self, interval: u64, mut other: Self) {
        other.0.values_mut().for_each(|points| points.retain(|point| point.last <= interval));
        for (key, points) in std::mem::replace(self, other).0 {
            self.0.entry(key).or_default().extend(points.into_iter().filter(|point| point.last > interval));
        }
    }

    /// Removes deleted resources, and from each series as many leading points as `expired` returns.
    fn prune(&mut self, interval: u64, existing: &HashMap<u64, Backlog>, expired: impl Fn(&[Point<V>]) -> usize) {
        self.0.retain(|key, points| {
            points.drain(..expired(points));
            points.shrink_to(points.len() + 1);
            points.last().is_some_and(|point| existing.contains_key(key) || point.last + GRACE_INTERVALS > interval)
        });
        self.0.shrink_to(self.0.len() * 2);
    }

    /// Shortens the longest series until all fit in `budget`. The latest point of each stays exact. Points within a minute are
    /// merged first, which leaves the count of every minute unchanged.
    fn downsample(&mut self, budget: usize) {
        let mut limit = self.0.values().map(Vec::len).max().unwrap_or_default();
        while limit > 2 && self.0.values().map(|points| points.len().min(limit)).sum::<usize>() > budget {
            limit -= 1 + limit / 16;
        }
        for (_, points) in self.0.iter_mut().filter(|(key, _)| **key != TOTAL) {
            while points.len() > limit {
                let closest = (1..points.len() - 1).min_by_key(|&index| {
                    let (first, last) = (points[index - 1].first, points[index].last);
                    (first.div_ceil(MINUTE_INTERVALS) != last.div_ceil(MINUTE_INTERVALS), last - first)
                });
                let Some(index) = closest else { break };
                let later = points.remove(index);
                let earlier = &mut points[index - 1];
                (earlier.first, earlier.last) = (earlier.first.min(later.first), later.last);
                earlier.value.merge(later.value);
            }
        }
    }
}

/// The number of points before `start` that can be dropped. A value holds until the next point, so one of them is kept.
fn superseded<V>(points: &[Point<V>], start: u64) -> usize {
    points.partition_point(|point| point.last < start).saturating_sub(1)
}

/// Columns of equal length, oldest first. A backlog is null where the broker could not be read.
#[derive(Default, Serialize)]
pub struct Chart {
    interval_seconds: u64,
    time: Vec<u64>,
    backlog_messages: Vec<Option<u64>>,
    in_flight_messages: Vec<Option<u64>>,
    oldest_age_seconds: Vec<Option<u64>>,
    published_per_second: Vec<f64>,
    delivered_per_second: Vec<f64>,
    acknowledged_per_second: Vec<f64>,
    dead_lettered_per_second: Vec<f64>,
}

/// A time without samples that was so long that this node may have missed reports.
#[derive(Clone, Copy)]
struct Gap {
    /// The last interval for which this node has every report.
    complete: u64,
    /// The first sample after it.
    recovered: u64,
}

/// Nodes exchange this in postcard's encoding, so a change of its layout needs a new query.
#[derive(Default, Serialize, Deserialize)]
pub struct History {
    backlogs: Series<Backlog>,
    counts: Series<Counts>,
    /// The first and the last interval that can be shown.
    range: Option<(u64, u64)>,
    failed: BTreeSet<u64>,
    /// The bytes in each subscription's backlog. They are `None` before its first sample and while it cannot be read. See
    /// [`encode`](Self::encode) for how nodes exchange them.
    #[serde(skip)]
    sizes: Series<Option<u64>>,
    /// The latest interval that this node has missed and has not asked the others for.
    #[serde(skip)]
    missed: Option<u64>,
    /// The earliest gap since this node last asked the others.
    #[serde(skip)]
    gap: Option<Gap>,
    /// The counts up to this interval are another node's, which include every report.
    #[serde(skip)]
    copied: u64,
    /// The counts up to this interval have been returned as final.
    #[serde(skip)]
    sealed: u64,
}

impl History {
    /// The sizes follow the other fields, where release 0.10.0 expects them.
    pub fn encode(&self) -> Option<Vec<u8>> {
        postcard::to_stdvec(&(self, &self.sizes)).ok()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (history, sizes): (Self, _) = postcard::from_bytes(bytes).ok()?;
        Some(Self { sizes, ..history })
    }

    /// A count that arrives after its interval was [sealed](Self::seal) goes to the first open interval.
    pub fn add_counts(&mut self, first: u64, last: u64, counts: &[(u64, Counts)]) {
        if last <= self.copied {
            return;
        }

        let [first, last] = [first, last].map(|interval| interval.max(self.sealed + 1));
        for &(key, value) in counts.iter().filter(|(_, value)| *value != Counts::default()) {
            self.counts.add(key, Point { first, last, value });
            self.counts.add(TOTAL, Point { first, last, value });
        }
    }

    /// Makes the counts final up to the end of the newest whole minute that has settled and does not end after the interval
    /// `last`. Returns the last interval of that minute.
    pub fn seal(&mut self, last: u64) -> u64 {
        let settled = last.min(self.last_sampled().unwrap_or_default().saturating_sub(SETTLE_INTERVALS));

        let end = settled - settled % MINUTE_INTERVALS;
        self.sealed = self.sealed.max(end);
        end
    }

    /// Ends an interval. `backlogs` has an entry for every resource that exists.
    pub fn finish_interval(&mut self, interval: u64, backlogs: &HashMap<u64, Backlog>, is_current: bool) {
        if self.range.is_some_and(|(_, last)| interval < last) {
            // The clock was set back.
            *self = Self::default();
        }
        if is_current {
            self.gap = self.gap.or_else(|| self.gap_before(interval));
        }

        let earliest = || self.counts.get(TOTAL).first().map_or(interval, |point| point.first.min(interval));
        let (start, previous) = self.range.unwrap_or_else(|| (earliest(), 0));
        let start = start.max(interval.saturating_sub(INTERVALS - 1));
        self.range = Some((start, interval));
        self.failed.extend(start.max(previous + 1)..interval + u64::from(!is_current));
        self.failed = self.failed.split_off(&start);
        if !is_current || interval > previous + 1 {
            self.missed = Some(interval - u64::from(is_current));
        }
        for (&key, &value) in backlogs {
            self.backlogs.set(key, interval, value);
        }
        self.backlogs.prune(interval, backlogs, |points| superseded(points, start));
        self.sizes.prune(interval, backlogs, |points| superseded(points, start));
        self.counts.prune(interval, backlogs, |points| points.partition_point(|point| point.last < start));
        self.backlogs.downsample(MAX_POINTS);
        self.counts.downsample(MAX_POINTS);
    }

    /// The gap that ends with a new sample. The time before the first sample is one.
    fn gap_before(&self, recovered: u64) -> Option<Gap> {
        let complete = match self.last_sampled() {
            Some(sampled) if recovered < sampled + REPEATED_INTERVALS => return None,
            Some(sampled) => sampled.saturating_sub(SETTLE_INTERVALS),
            None => self.range.map_or(recovered, |(start, _)| start),
        };
        Some(Gap { complete, recovered })
    }

    /// Adds the sizes of the subscriptions to the interval that has just been finished.
    pub fn add_sizes(&mut self, interval: u64, sizes: &[(u64, Option<u64>)]) {
        // This marks where the sizes begin, because the older part of a history can have none.
        self.sizes.set(TOTAL, interval, Some(0));
        for &(key, size) in sizes {
            self.sizes.set(key, interval, size);
        }
        self.sizes.downsample(MAX_POINTS);
    }

    /// The first interval with a sample or a count.
    pub fn first_interval(&self) -> Option<u64> {
        let counted = self.counts.get(TOTAL).first().map(|point| point.first);
        self.range.map(|(start, _)| start).into_iter().chain(counted).min()
    }

    fn is_sampled(&self, interval: u64) -> bool {
        self.range.is_some_and(|(start, last)| (start..=last).contains(&interval)) && !self.failed.contains(&interval)
    }

    fn last_sampled(&self) -> Option<u64> {
        let (start, last) = self.range?;
        (start..=last).rev().find(|interval| self.is_sampled(*interval))
    }

    /// Whether [`sample`](Self::sample) knows the subscriptions of an interval.
    pub fn has_samples(&self, interval: u64) -> bool {
        self.is_sampled(interval) && self.sizes.at(TOTAL, interval).is_some()
    }

    /// Whether a subscription existed in an interval, but its backlog could not be read.
    pub fn was_unreadable(&self, key: u64, interval: u64) -> bool {
        self.sizes.at(key, interval).is_some_and(|point| point.value.is_none())
    }

    /// The interval of the newest sample that was taken at most `max_age_ms` before a time.
    pub fn newest_sample(&self, at_ms: u64, max_age_ms: u64) -> Option<u64> {
        let oldest = at_ms.saturating_sub(max_age_ms) / INTERVAL_MS + 1;
        (oldest..=at_ms / INTERVAL_MS).rev().find(|interval| self.is_sampled(*interval))
    }

    /// `None` if the subscription did not exist then, or its backlog is unknown.
    pub fn sample(&self, key: u64, interval: u64) -> Option<Sample> {
        let bytes = self.sizes.at(key, interval).filter(|_| self.is_sampled(interval))?.value?;
        let point = self.backlogs.at(key, interval);

        Some(Sample {
            backlog: point.map(|point| point.value).unwrap_or_default(),
            bytes,
            at_ms: point.map_or(interval, |point| point.last.max(interval)) * INTERVAL_MS,
        })
    }

    /// The counts of consecutive periods that end with the interval `last`, newest first. A point that spans several periods is
    /// divided among them without changing the total.
    pub fn counts_by_period(&self, key: u64, flow: Flow, last: u64, period_ms: u64, periods: usize) -> Vec<u64> {
        let mut counts = vec![0; periods];
        let end_ms = last * INTERVAL_MS;
        let period_of = |at_ms: u64| (end_ms.saturating_sub(at_ms) / period_ms) as usize;

        for point in self.counts.get(key).iter().rev().take_while(|point| period_of(point.last * INTERVAL_MS) < periods) {
            let (from_ms, to_ms) = (point.first.saturating_sub(1) * INTERVAL_MS, point.last * INTERVAL_MS);
            let length_ms = (point.last + 1 - point.first) * INTERVAL_MS;
            let through = |at_ms: u64| point.value[flow as usize] * at_ms.saturating_sub(from_ms).min(length_ms) / length_ms;

            for (period, count) in counts.iter_mut().enumerate().take(period_of(from_ms + 1) + 1).skip(period_of(to_ms)) {
                let period_end_ms = end_ms - period as u64 * period_ms;
                *count += through(period_end_ms) - through(period_end_ms.saturating_sub(period_ms));
            }
        }
        counts
    }

    /// The number of intervals with a known backlog.
    pub fn samples(&self) -> u64 {
        self.range.map_or(0, |(start, last)| (last + 1 - start).saturating_sub(self.failed.len() as u64))
    }

    /// Whether another node may have samples that this one lacks.
    pub fn is_incomplete(&self) -> bool {
        self.range.is_none_or(|(_, last)| self.missed.is_some_and(|missed| missed + SETTLE_INTERVALS <= last))
    }

    /// While this node waits for a copy of counts that it may have missed, the last interval whose counts can be final.
    pub fn last_complete(&self) -> Option<u64> {
        let ((_, last), gap) = self.range.zip(self.gap)?;
        (last < gap.recovered + COPY_INTERVALS).then_some(gap.complete.max(self.sealed))
    }

    /// Replaces the past with that of another node, unless that has fewer samples.
    pub fn complete_from(&mut self, other: Option<Self>) {
        let missed = self.missed.take();
        self.gap = None;

        let Some(other) = other.filter(|other| other.samples() >= self.samples()) else { return };
        let Some((start, other_last)) = other.range else { return };

        let last = self.range.map_or(other_last, |(_, last)| last);
        let through = last.min(other_last);
        if start > through {
            return;
        }

        self.range = Some((start, last));
        self.failed.retain(|interval| *interval > through);
        self.failed.extend(other.failed.range(..=through));
        self.backlogs.replace_through(through, other.backlogs);
        self.sizes.replace_through(through, other.sizes);

        // The other node may not have received the latest counts yet.
        self.copied = missed.map_or(through, |missed| missed.min(through));
        self.counts.replace_through(self.copied, other.counts);
    }

    /// The current number of messages per second.
    pub fn rate(&self, key: u64, flow: Flow) -> f64 {
        let Some((start, last)) = self.range else { return 0.0 };
        let rates = self.rates(&[key], flow, start.max(last.saturating_sub(RATE_INTERVALS - 1)), last);
        rates.iter().sum::<f64>() / rates.len() as f64
    }

    /// The backlog summed over `keys`, with the rates summed over `counted`.
    pub fn chart(&self, keys: &[u64], counted: &[u64]) -> Chart {
        let mut chart = Chart { interval_seconds: INTERVAL_SECONDS, ..Chart::default() };
        let Some((start, last)) = self.range else { return chart };
        let series: Vec<_> = keys.iter().map(|key| self.backlogs.get(*key)).filter(|points| !points.is_empty()).collect();

        for interval in start..=last {
            let mut sum = Backlog::default();
            let mut age_ms = 0;
            for point in
                series.iter().filter_map(|points| points[..points.partition_point(|point| point.first <= interval)].last())
            {
                let now_ms = point.last.max(interval) * INTERVAL_MS;
                age_ms = now_ms.saturating_sub(point.value.oldest_ms.unwrap_or(now_ms)).max(age_ms);
                sum.include(point.value);
            }

            let is_known = !self.failed.contains(&interval);
            chart.time.push(interval * INTERVAL_SECONDS);
            chart.backlog_messages.push(is_known.then_some(sum.messages));
            chart.in_flight_messages.push(is_known.then_some(sum.in_flight));
            chart.oldest_age_seconds.push(is_known.then_some(age_ms / 1000));
        }

        Chart {
            published_per_second: self.rates(counted, Flow::Published, start, last),
            delivered_per_second: self.rates(counted, Flow::Delivered, start, last),
            acknowledged_per_second: self.rates(counted, Flow::Acknowledged, start, last),
            dead_lettered_per_second: self.rates(counted, Flow::DeadLettered, start, last),
            ..chart
        }
    }

    fn rates(&self, keys: &[u64], flow: Flow, start: u64, last: u64) -> Vec<f64> {
        let mut rates = vec![0.0; (last - start + 1) as usize];
        for point in keys.iter().flat_map(|key| self.counts.get(*key).iter().rev().take_while(|point| point.last >= start)) {
            let rate = point.value[flow as usize] as f64 / ((point.last - point.first + 1) * INTERVAL_SECONDS) as f64;
            for interval in point.first.max(start)..=point.last.min(last) {
                rates[(interval - start) as usize] += rate;
            }
        }
        rates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backlog(messages: u64) -> HashMap<u64, Backlog> {
        HashMap::from([(7, Backlog { messages, in_flight: 0, oldest_ms: Some(0) })])
    }

    #[test]
    fn an_idle_backlog_takes_one_point_and_keeps_aging() {
        let mut history = History::default();
        (1..=2000).for_each(|interval| history.finish_interval(interval, &backlog(3), interval != 1999));
        assert_eq!(history.backlogs.get(7).len(), 1);
        let chart = history.chart(&[7], &[7]);
        assert_eq!((chart.time.len(), chart.backlog_messages[0]), (720, Some(3)));
        assert_eq!(chart.oldest_age_seconds[717..], [Some(9990), None, Some(10_000)]);
        history.finish_interval(2001, &HashMap::new(), true);
        assert!(history.backlogs.0.is_empty());
    }

    #[test]
    fn downsampling_keeps_the_rates_and_the_latest_backlog() {
        let mut history = History::default();
        for interval in 1..=1500 {
            history.add_counts(interval, interval, &[(7, [50, 0, 0, 0])]);
            history.finish_interval(interval, &backlog(interval), true);
            history.counts.downsample(20);
            history.backlogs.downsample(20);
        }
        assert!(history.counts.get(7).len() <= 20 && history.backlogs.get(7).len() <= 20);
        let chart = history.chart(&[7], &[7]);
        assert_eq!(chart.published_per_second, [10.0; 720]);
        assert_eq!(chart.backlog_messages[719], Some(1500));
        assert!(chart.backlog_messages[0].is_some_and(|messages| messages.abs_diff(781) < 100));
    }

    #[test]
    fn a_node_that_started_late_or_missed_samples_gets_the_same_chart() {
        let sampled = |intervals: &[u64]| {
            let mut history = History::default();
            for &interval in intervals {
                history.add_counts(interval, interval, &[(7, [interval, 0, 0, 0])]);
                history.finish_interval(interval, &backlog(interval % 3), true);
            }
            history
        };
        let chart = |history: &History| serde_json::to_value(history.chart(&[7], &[7])).unwrap();
        let all = [10, 11, 12, 13, 14, 15];

        for own in [&[][..], &[14, 15], &[10, 11, 14, 15]] {
            let mut history = sampled(own);
            assert!(history.is_incomplete());
            history.complete_from(Some(sampled(&all)));

            // Reports repeat the latest intervals.
            history.add_counts(13, 13, &[(7, [13, 0, 0, 0])]);
            assert_eq!(chart(&history), chart(&sampled(&all)), "{own:?}");
            assert!(!history.is_incomplete());
        }

        let mut longer = sampled(&all);
        longer.complete_from(Some(sampled(&[14, 15])));
        assert_eq!(chart(&longer), chart(&sampled(&all)));
    }

    #[test]
    fn a_subscription_has_samples_only_while_its_backlog_is_known() {
        let mut history = History::default();
        for (interval, size, is_current) in
            [(1, None, true), (2, Some(0), true), (3, Some(9), false), (4, Some(9), true), (5, None, true)]
        {
            history.finish_interval(interval, &backlog(size.unwrap_or(0)), is_current);
            history.add_sizes(interval, &[(7, size)]);
        }

        let samples = (1..=6).map(|interval| history.sample(7, interval).map(|sample| (sample.backlog.messages, sample.bytes)));
        assert_eq!(samples.collect::<Vec<_>>(), [None, Some((0, 0)), None, Some((9, 9)), None, None]);
        assert_eq!([1, 4, 5].map(|interval| history.was_unreadable(7, interval)), [false, false, true]);
        assert_eq!([19_999, 39_999, 40_000].map(|at_ms| history.newest_sample(at_ms, 15_000)), [Some(2), Some(5), None]);
    }

    #[test]
    fn a_count_that_spans_minutes_is_divided_among_them() {
        let mut history = History::default();
        history.add_counts(71, 94, &[(7, [25, 0, 0, 0])]);
        history.add_counts(100, 100, &[(7, [1000, 0, 0, 0])]);
        history.add_counts(101, 101, &[(7, [5000, 0, 0, 0])]);

        assert_eq!(history.counts_by_period(7, Flow::Published, 100, 60_000, 4), [1007, 12, 6, 0]);
        assert_eq!(history.counts_by_period(7, Flow::Published, 100, 60_000, 2), [1007, 12]);
        assert_eq!(history.counts_by_period(7, Flow::Published, 100, 92_000, 2), [1013, 12]);
    }

    #[test]
    fn the_counts_of_a_gap_are_incomplete_until_the_others_were_asked() {
        let mut history = History::default();
        history.finish_interval(100, &HashMap::new(), true);
        assert_eq!(history.last_complete(), Some(100));

        history.complete_from(None);
        history.finish_interval(130, &HashMap::new(), true);
        assert_eq!(history.last_complete(), Some(100 - SETTLE_INTERVALS));

        history.complete_from(None);
        assert_eq!(history.last_complete(), None);
    }

    #[test]
    fn a_gap_that_the_reports_cover_delays_no_count() {
        let mut history = History::default();
        history.finish_interval(100, &HashMap::new(), true);
        history.complete_from(None);

        for (interval, is_current) in [(102, true), (103, false), (105, true), (108, true)] {
            history.finish_interval(interval, &HashMap::new(), is_current);
            assert_eq!(history.last_complete(), None, "at {interval}");
        }

        (109..=112).for_each(|interval| history.finish_interval(interval, &HashMap::new(), interval == 112));
        assert_eq!(history.last_complete(), Some(108 - SETTLE_INTERVALS));
    }

    #[test]
    fn a_node_that_keeps_missing_samples_stops_waiting_for_a_copy() {
        let mut history = History::default();
        let waits = [100, 105, 110, 115, 120].map(|interval| {
            history.finish_interval(interval, &HashMap::new(), true);
            history.last_complete().is_some()
        });

        assert!(!history.is_incomplete());
        assert_eq!(waits, [true, true, false, false, false]);
    }

    #[test]
    fn the_count_of_a_sealed_minute_does_not_change() {
        let mut history = History::default();
        for interval in 1..=37 {
            history.add_counts(interval, interval, &[(7, [interval * interval, 0, 0, 0])]);
            history.finish_interval(interval, &backlog(0), true);
        }
        assert_eq!([history.seal(23), history.seal(37)], [12, 24]);
        let minutes = |history: &History| history.counts_by_period(7, Flow::Published, 36, 60_000, 3);
        let before = minutes(&history);

        history.add_counts(24, 24, &[(7, [5, 0, 0, 0])]);
        history.counts.downsample(8);
        assert_eq!(history.counts.get(7).len(), 4);
        assert_eq!(minutes(&history), [before[0] + 5, before[1], before[2]]);
    }

    #[test]
    fn a_history_is_exchanged_with_its_sizes() {
        let mut history = History::default();
        history.finish_interval(1, &backlog(3), true);
        history.add_sizes(1, &[(7, Some(30))]);
        let encoded = history.encode().unwrap();
        assert_eq!(History::decode(&encoded).unwrap().sample(7, 1).map(|sample| sample.bytes), Some(30));
    }

    #[test]
    fn a_late_report_counts_in_its_own_interval() {
        let mut history = History::default();
        for interval in 1..=3 {
            history.add_counts(interval, interval, &[(7, [5, 0, 0, 0])]);
            history.finish_interval(interval, &backlog(0), true);
        }
        history.add_counts(1, 2, &[(7, [30, 0, 0, 0])]);
        assert_eq!(history.chart(&[7], &[7]).published_per_second, [4.0, 4.0, 1.0]);
        assert_eq!(history.rate(7, Flow::Published), 3.0);
    }
}
