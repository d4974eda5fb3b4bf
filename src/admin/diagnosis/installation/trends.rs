//! Findings that need the recent history of a node's counters.
//!
//! A burst of failures is ordinary, as during a failover. A condition is therefore reported only if it holds in each of three
//! consecutive windows, which is sooner than its alert fires. It ends with the first window in which it does not hold.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Weak,
    time::Duration,
};

use super::node::finding;
use crate::{
    admin::Admin,
    connector::diagnosis::{causes, installation::NodeFinding, status::State},
    model::{meter::BOUNDS_MICROS, text::count},
    telemetry::requests::CODES,
};

pub(super) const INTERVAL: Duration = Duration::from_secs(30);
/// Three minutes, because gRPC clients wait up to two between attempts to connect.
pub(super) const WINDOW_SAMPLES: usize = 6;
pub(super) const WINDOWS: usize = 3;
/// An hour.
pub(super) const KEPT_SAMPLES: usize = 120;
pub(super) const SERVER_ERRORS: [&str; 4] = ["INTERNAL", "UNAVAILABLE", "UNKNOWN", "DATA_LOSS"];
pub(super) const SLOW_SYNC_MICROS: u64 = 500_000;
/// A window counts if more than this share of its events were bad.
pub(super) const BAD_PERCENT: u64 = 1;
/// A load balancer's health check ends with a reset.
pub(super) const HARMLESS_HANDSHAKE_FAILURE: &str = "reset";

/// How many events there were, and how many of them were bad.
#[derive(Clone, Copy, Default)]
struct Share {
    bad: u64,
    all: u64,
}

impl Share {
    fn add(&mut self, events: u64, are_bad: bool) {
        self.all += events;
        self.bad += if are_bad { events } else { 0 };
    }
}

/// The totals since the node started.
#[derive(Default)]
struct Counters {
    requests: Share,
    syncs: Share,
    /// By listener and cause.
    failed_handshakes: BTreeMap<(&'static str, &'static str), u64>,
    unpublished_records: u64,
}

impl Counters {
    fn read(admin: &Admin) -> Self {
        let mut counters = Self { unpublished_records: admin.audit_log().unpublished(), ..Self::default() };

        for (.., method) in admin.requests.called() {
            for (code, name) in CODES.iter().enumerate() {
                counters.requests.add(method.answered(code), SERVER_ERRORS.contains(name));
            }
        }

        if let Some(view) = admin.connector().and_then(|connector| connector.engine().health().syncs) {
            for (bucket, events) in view.buckets.iter().enumerate() {
                counters.syncs.add(*events, BOUNDS_MICROS.get(bucket).is_none_or(|bound| *bound > SLOW_SYNC_MICROS));
            }
        }

        for (listener, acceptor) in admin.observed.tls.iter() {
            let failures =
                acceptor.handshakes.failures().filter(|(cause, total)| *cause != HARMLESS_HANDSHAKE_FAILURE && *total > 0);
            counters.failed_handshakes.extend(failures.map(|(cause, total)| ((listener, cause), total)));
        }
        counters
    }
}

/// Samples of the counters, the newest first.
#[derive(Default)]
pub(in crate::admin) struct Trends(VecDeque<Counters>);

impl Trends {
    fn push(&mut self, counters: Counters) {
        self.0.push_front(counters);
        self.0.truncate(KEPT_SAMPLES);
    }

    /// The events of the latest window, if more than [`BAD_PERCENT`] were bad in every window.
    fn lasting(&self, share: impl Fn(&Counters) -> Share) -> Option<Share> {
        let window = |index: usize| {
            let end = share(self.0.get(index * WINDOW_SAMPLES)?);
            let start = self.0.get((index + 1) * WINDOW_SAMPLES).map(&share).unwrap_or_default();
            let events = Share { bad: end.bad - start.bad, all: end.all - start.all };
            (events.bad * 100 > events.all * BAD_PERCENT).then_some(events)
        };
        window(0).filter(|_| (1..WINDOWS).all(|index| window(index).is_some()))
    }
}

/// Runs until the node is dropped.
pub(in crate::admin) async fn sample(admin: Weak<Admin>) {
    while let Some(admin) = admin.upgrade() {
        let counters = Counters::read(&admin);
        admin.trends.lock().push(counters);

        drop(admin);
        tokio::time::sleep(INTERVAL).await;
    }
}

pub(super) fn findings(admin: &Admin) -> Vec<NodeFinding> {
    let unpublished = admin.audit_log().unpublished();
    let trends = admin.trends.lock();
    let describe = |share: Share| format!("{} of {} in the last three minutes", share.bad, share.all);

    let requests = trends.lasting(|counters| counters.requests).map(describe);
    let syncs = trends.lasting(|counters| counters.syncs).map(describe);

    let causes_of_failures = trends.0.front().into_iter().flat_map(|latest| latest.failed_handshakes.keys());
    let handshakes = causes_of_failures.filter_map(|key @ (listener, cause)| {
        let recent = trends.lasting(|counters| {
            let failures = counters.failed_handshakes.get(key).copied().unwrap_or_default();
            Share { bad: failures, all: failures }
        })?;
        Some(format!("{} on the {listener} port in the last three minutes, with the cause {cause}", count(recent.bad, "failure")))
    });

    let an_hour_ago = trends.0.get(KEPT_SAMPLES - 1).map_or(0, |counters| counters.unpublished_records);
    let records = (unpublished > an_hour_ago).then(|| format!("{} in the last hour", count(unpublished - an_hour_ago, "record")));

    let findings = [
        finding(causes::REQUESTS_FAILING, State::Error, "Over 1% of a node's requests keep failing.", requests),
        finding(causes::SLOW_SYNCS, State::Error, "Syncs to the disk keep taking over half a second.", syncs),
        finding(causes::HANDSHAKES_FAILING, State::Error, "TLS handshakes keep failing.", handshakes),
        finding(causes::AUDIT_RECORDS_UNPUBLISHED, State::Error, "Audit records did not reach their topic.", records),
    ];
    findings.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each window has 100 requests per sample, of which this many fail.
    fn is_reported(windows: &[u64]) -> bool {
        let mut trends = Trends::default();
        let mut requests = Share::default();
        for failed in windows.iter().flat_map(|failed| [*failed; WINDOW_SAMPLES]) {
            requests.add(failed, true);
            requests.add(100 - failed, false);
            trends.push(Counters { requests, ..Counters::default() });
        }
        trends.lasting(|counters| counters.requests).is_some()
    }

    #[test]
    fn a_condition_is_reported_only_while_it_lasts() {
        assert!(is_reported(&[0, 2, 2, 2]));
        assert!(!is_reported(&[0, 1, 1, 1]));
        assert!(!is_reported(&[100, 100]));
        assert!(!is_reported(&[0, 0, 100, 100]));
        assert!(!is_reported(&[100, 100, 100, 0]));
    }
}
