//! The broker's metrics with short labels and units, and its conditions that need attention.

use super::format;
use crate::broker::{Health, Metric, MetricValue};

enum Unit {
    Count,
    Bytes,
    /// Bytes, where 0 means that there is no limit.
    ByteLimit,
    /// A count of these.
    Of(&'static str),
    /// The words for 0 and for 1.
    Flag(&'static str, &'static str),
}

const LABELS: &[(&str, &str, Unit)] = &[
    ("short_of_space", "Capacity", Unit::Flag("available", "exhausted")),
    ("log_bytes", "Log size", Unit::Bytes),
    ("log_segments", "Log segments", Unit::Count),
    ("log_pending_bytes", "Write buffer", Unit::Bytes),
    ("log_appended_bytes_total", "Total written", Unit::Bytes),
    ("free_bytes", "Free disk space", Unit::Bytes),
    ("backlog_memory_bytes", "Memory for backlogs", Unit::Bytes),
    ("delivery_memory_bytes", "Memory for deliveries", Unit::Bytes),
    ("throttled_subscriptions", "Throttled subscriptions", Unit::Count),
    ("corrupt_records_total", "Corrupt records", Unit::Count),
    ("connections", "Open connections", Unit::Count),
    ("connects_total", "Connections opened", Unit::Count),
    ("request_failures_total", "Failed requests", Unit::Count),
    ("postgres_queries_total", "Statements sent to PostgreSQL", Unit::Count),
    ("postgres_publish_commits_total", "Publish commits", Unit::Count),
    ("postgres_journal_commits_total", "Delivery commits", Unit::Count),
    ("postgres_conflicts_total", "Write conflicts", Unit::Count),
    ("postgres_connections_in_use", "Connections in use", Unit::Count),
    ("postgres_listening", "Change detection", Unit::Flag("polling", "notifications")),
    ("postgres_stored_bytes", "Stored messages", Unit::Bytes),
    ("postgres_pinned_bytes", "Space held by open transactions", Unit::Bytes),
    ("postgres_snapshot_age_transactions", "Age of the oldest database snapshot", Unit::Of("transaction")),
    ("postgres_max_size_bytes", "Size limit", Unit::ByteLimit),
];

fn value(measure: &Metric) -> Option<f64> {
    match measure.value {
        MetricValue::Counter(value) => Some(value as f64),
        MetricValue::Gauge(value) => Some(value),
        MetricValue::Histogram(_) => None,
    }
}

/// Labels and values. A metric without a label of its own is shown with its help text.
pub fn rows(metrics: &[Metric]) -> Vec<(&'static str, String)> {
    let row = |measure: &Metric| {
        let value = value(measure)?;
        let (label, unit) = match LABELS.iter().find(|(name, ..)| *name == measure.name) {
            Some((_, label, unit)) => (*label, unit),
            None if measure.name.contains("_bytes") => (measure.about, &Unit::Bytes),
            None => (measure.about, &Unit::Count),
        };
        let text = match unit {
            Unit::Count => value.to_string(),
            Unit::ByteLimit if value == 0.0 => "none".into(),
            Unit::Bytes | Unit::ByteLimit => format::size(value as u64),
            Unit::Of(noun) => format::count(value as u64, noun),
            Unit::Flag(off, on) => (if value == 0.0 { off } else { on }).to_string(),
        };
        Some((label, text))
    };
    metrics.iter().filter_map(row).collect()
}

/// The severity and text of each condition that the diagnosis does not cover.
pub fn alerts(health: &Health) -> impl Iterator<Item = (&'static str, String)> + use<> {
    let text = "Some subscriptions get no new messages until earlier ones are acknowledged.";
    (health.throttled_subscriptions > 0).then(|| ("warning", text.to_owned())).into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_get_labels_units_and_alerts() {
        let metrics = [
            ("short_of_space", MetricValue::Gauge(1.0)),
            ("log_appended_bytes_total", MetricValue::Counter(2048)),
            ("corrupt_records_total", MetricValue::Counter(0)),
            ("postgres_max_size_bytes", MetricValue::Gauge(0.0)),
            ("other_bytes", MetricValue::Gauge(5.0)),
        ]
        .map(|(name, value)| Metric { name, about: "Help", value });
        let shown: Vec<_> = rows(&metrics).iter().map(|(label, value)| format!("{label}: {value}")).collect();
        assert_eq!(
            shown,
            ["Capacity: exhausted", "Total written: 2.0 KiB", "Corrupt records: 0", "Size limit: none", "Help: 5 B"]
        );
        assert_eq!(alerts(&Health { is_short_of_space: true, ..Health::default() }).count(), 0);

        let throttled = Health { throttled_subscriptions: 1, ..Health::default() };
        assert_eq!(alerts(&throttled).map(|(severity, _)| severity).collect::<Vec<_>>(), ["warning"]);
    }
}
