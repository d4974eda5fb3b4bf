//! How much of its rate quotas each project uses on this node, and the requests that quotas have rejected.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{
    model::{names::is_project_id, quota::Quota},
    util::retry::Throttle,
};

/// Without authentication, a client can name any number of projects. At this number, the less recently used half is forgotten.
const MAX_PROJECTS: usize = 10_000;
/// A rate is the average over at least this long.
const RATE_WINDOW: Duration = Duration::from_secs(10);
/// A refusal is recent for this long, and is logged once in that time.
const RECENT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct QuotaCounts(Mutex<HashMap<String, Project>>);

struct Project {
    counters: [Counter; Quota::ALL.len()],
    used_at: Instant,
}

#[derive(Default)]
struct Counter {
    window_start: Option<Instant>,
    used: u64,
    /// Per second, in the previous window.
    rate: u64,
    refusals: u64,
    refused_at: Option<Instant>,
    warnings: Throttle,
}

/// One node's counts for one quota of a project.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct QuotaReport {
    pub project: String,
    pub quota: String,
    pub rate: u64,
    pub refusals: u64,
    pub has_recent_refusal: bool,
}

impl Counter {
    fn advance(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(*self.window_start.get_or_insert(now));
        if elapsed >= RATE_WINDOW {
            self.rate = (std::mem::take(&mut self.used) as f64 / elapsed.as_secs_f64()).round() as u64;
            self.window_start = Some(now);
        }
    }
}

impl QuotaCounts {
    pub fn count_use(&self, project: &str, quota: Quota, amount: u64, now: Instant) {
        self.update(project, quota, now, |counter| {
            counter.advance(now);
            counter.used += amount;
        });
    }

    pub fn count_refusal(&self, project: &str, quota: Quota, limit: u64) {
        let mut is_logged = false;
        let now = Instant::now();
        self.update(project, quota, now, |counter| {
            counter.refusals += 1;
            counter.refused_at = Some(now);
            is_logged = counter.warnings.is_due_every(RECENT);
        });

        if is_logged {
            tracing::warn!(project, quota = quota.name(), limit, "a quota is rejecting requests");
        }
    }

    fn update(&self, project: &str, quota: Quota, now: Instant, change: impl FnOnce(&mut Counter)) {
        let mut projects = self.0.lock();
        if let Some(known) = projects.get_mut(project) {
            known.used_at = now;
            return change(&mut known.counters[quota as usize]);
        }
        if !is_project_id(project) {
            return;
        }

        if projects.len() >= MAX_PROJECTS {
            let mut times: Vec<_> = projects.values().map(|known| known.used_at).collect();
            let median = *times.select_nth_unstable(MAX_PROJECTS / 2).1;
            projects.retain(|_, known| known.used_at > median);
        }
        let new = projects.entry(project.to_owned()).or_insert(Project { counters: Default::default(), used_at: now });
        change(&mut new.counters[quota as usize]);
    }

    /// The counts that are not zero.
    pub fn reports(&self, now: Instant) -> Vec<QuotaReport> {
        let mut reports = Vec::new();
        for (project, Project { counters, .. }) in self.0.lock().iter_mut() {
            for (quota, counter) in Quota::ALL.into_iter().zip(counters) {
                counter.advance(now);
                reports.extend((counter.rate > 0 || counter.refusals > 0).then(|| QuotaReport {
                    project: project.clone(),
                    quota: quota.name().into(),
                    rate: counter.rate,
                    refusals: counter.refusals,
                    has_recent_refusal: counter.refused_at.is_some_and(|at| now < at + RECENT),
                }));
            }
        }
        reports
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_project_is_counted_after_any_number_of_others() {
        let counts = QuotaCounts::default();
        for number in 0..MAX_PROJECTS {
            counts.count_use(&format!("job-{number}"), Quota::RequestsPerSecond, 1, Instant::now());
        }
        counts.count_refusal("shop", Quota::RequestsPerSecond, 50);

        assert!(counts.reports(Instant::now()).iter().any(|report| report.project == "shop" && report.refusals == 1));
        assert!(counts.0.lock().len() <= MAX_PROJECTS / 2);
    }

    #[test]
    fn a_rate_and_a_refusal_are_reported_until_they_are_old() {
        let counts = QuotaCounts::default();
        let start = Instant::now();
        counts.count_use("shop", Quota::RequestsPerSecond, 500, start);
        counts.count_refusal("shop", Quota::RequestsPerSecond, 50);

        for (elapsed, expected) in [(RATE_WINDOW, (50, 1, true)), (100 * RECENT, (0, 1, false))] {
            let report = &counts.reports(start + elapsed)[0];
            assert_eq!((report.rate, report.refusals, report.has_recent_refusal), expected);
        }
    }
}
