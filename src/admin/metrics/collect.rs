//! Collects the metrics at the moment of a scrape.

use std::{collections::BTreeSet, sync::atomic::Ordering::Relaxed, time::Instant};

use super::{
    families::{self, Family, Values},
    process,
    rows::{self, SubscriptionRow, TopicRow},
};
use crate::{
    admin::{Admin, access::Visible, diagnosis::quotas::QuotaStatus},
    broker::{self, MetricValue},
    connector::{Connector, ConnectorError, encryption::KeyState},
    model::meter::HistogramView,
    telemetry::{
        Signal,
        exposition::{Fixed, Kind, Labels, Sink, Text},
        requests::CODES,
    },
    util::text_file::reload_status::{self, FileKind},
};

/// Where samples say which resource they are of.
trait Row: Sized {
    fn names(&self) -> (&str, &str);

    fn values(&self, family: &Family<Self>) -> Values {
        (family.values)(self)
    }
}

impl Row for TopicRow {
    fn names(&self) -> (&str, &str) {
        (&self.project, &self.id)
    }
}

impl Row for SubscriptionRow {
    /// There can be tens of thousands of unmetered rows, so they omit most gauges that are 0. The number of messages always stays,
    /// to tell an empty backlog from an unreadable one.
    fn values(&self, family: &Family<Self>) -> Values {
        if !self.is_metered && !matches!(family.kind, Kind::Gauge) {
            return Values::None;
        }

        let has_messages = self.stats.undelivered_messages + self.scheduled > 0;
        let keeps_zero = family.name.ends_with("_num_undelivered_messages") || (has_messages && !family.google.is_empty());
        match (family.values)(self) {
            values if self.is_metered => values,
            Values::One(value) if value != 0.0 || keeps_zero => Values::One(value),
            _ => Values::None,
        }
    }

    fn names(&self) -> (&str, &str) {
        (&self.project, &self.id)
    }
}

impl Admin {
    /// Everything, as Prometheus reads it.
    pub(crate) async fn metrics(&self) -> String {
        let mut text = Text::default();
        self.collect(&mut text).await;
        text.into_string()
    }

    /// Everything, now.
    pub(crate) async fn collect(&self, text: &mut (dyn Sink + Send)) {
        let _turn = self.turn.lock().await;
        let ready = (self.ready)().await;
        one(text, &families::BUILD, &[("version", env!("CARGO_PKG_VERSION"))], 1.0);
        one(text, &families::READY, &[], f64::from(u8::from(ready)));
        one(text, &families::CONNECTIONS, &[], self.open_connections() as f64);
        if let Some(authenticator) = self.authenticator() {
            head(text, &families::REFUSALS);
            for (reason, count) in [("unauthenticated", authenticator.unauthenticated()), ("denied", authenticator.denied())] {
                text.sample(families::REFUSALS.name, &[("reason", reason)], count as f64);
            }
        }
        self.requests(text);
        let pools = self.observed.pools.clone();
        super::pools::collect(text, &pools.unwrap_or_default());
        self.exports(text);
        self.certificates(text);
        self.keys(text);
        reloads(text);
        self.backups(text);
        self.audit(text);
        if let Some(connector) = self.connector() {
            let guarantee = connector.engine().guarantee();
            one(text, &families::DURABILITY_FSYNC, &[], f64::from(u8::from(guarantee.fsync)));
            one(text, &families::DURABILITY_REPLICAS, &[], f64::from(guarantee.replicas));
            one(text, &families::DURABILITY_RISKS, &[], connector.resources.export_checks.durability_risks().len() as f64);
            broker_metrics(text, &connector.engine().metrics());
            // A broker that is away shows in `landline_ready`; the rest is still worth having.
            if let Err(error) = resources(text, connector).await {
                tracing::debug!(%error, "topics and subscriptions are left out of the metrics");
            }
            encryption(text, connector);
            quotas(text, &self.quotas(&connector.observer.quotas.reports(Instant::now()), &Visible::All));

            head(text, &families::UNDO_BYTES);
            for (project, bytes) in connector.undo_cleanup.kept_bytes() {
                text.sample(families::UNDO_BYTES.name, &[("project_id", project.as_str())], bytes as f64);
            }
        }
        if let Some(own) = process::read() {
            let values = [
                own.cpu_seconds,
                own.resident_bytes as f64,
                own.threads as f64,
                own.open_files as f64,
                own.max_files as f64,
                own.started_at,
            ];
            families::PROCESS.iter().zip(values).for_each(|(family, value)| one(text, family, &[], value));
        }
    }

    fn audit(&self, text: &mut dyn Sink) {
        let log = self.audit_log();
        one(text, &families::AUDIT_UNPUBLISHED, &[], log.unpublished() as f64);

        head(text, &families::AUDIT_SUBSCRIPTION);
        for name in log.subscriptions() {
            text.sample(
                families::AUDIT_SUBSCRIPTION.name,
                &[("project_id", name.project()), ("subscription_id", name.id())],
                1.0,
            );
        }
    }

    fn keys(&self, text: &mut dyn Sink) {
        head(text, &families::KEY_EXPIRY);
        for key in self.authenticator().iter().flat_map(|authenticator| authenticator.keys()) {
            if let Some(expires) = key.expires {
                text.sample(families::KEY_EXPIRY.name, &[("key_id", key.id.as_str())], expires as f64);
            }
        }
    }

    fn backups(&self, text: &mut dyn Sink) {
        head(text, &families::BACKUPS);
        for (outcome, counter) in [("completed", &self.backups.completed), ("failed", &self.backups.failed)] {
            text.sample(families::BACKUPS.name, &[("outcome", outcome)], counter.load(Relaxed) as f64);
        }
    }

    fn certificates(&self, text: &mut dyn Sink) {
        let tls = &self.observed.tls;

        head(text, &families::CERTIFICATE_EXPIRY);
        for (listener, acceptor) in tls.iter() {
            if let Some(expiry) = acceptor.expiry() {
                text.sample(families::CERTIFICATE_EXPIRY.name, &[("listener", listener)], expiry.as_secs_f64());
            }
        }

        head(text, &families::HANDSHAKE_FAILURES);
        for (listener, acceptor) in tls.iter() {
            for (cause, count) in acceptor.handshakes.failures() {
                text.sample(families::HANDSHAKE_FAILURES.name, &[("listener", listener), ("cause", cause)], count as f64);
            }
        }
    }

    /// What became of telemetry sent by OTLP.
    fn exports(&self, text: &mut dyn Sink) {
        let exports = self.observed.exports.clone();

        head(text, &families::SPANS);
        if let Some(counts) = &exports {
            for (outcome, counter) in [("exported", &counts.exported), ("dropped", &counts.dropped), ("failed", &counts.failed)] {
                text.sample(families::SPANS.name, &[("outcome", outcome)], counter.load(Relaxed) as f64);
            }
        }
        head(text, &families::EXPORTS);
        for (signal, label) in Signal::ALL {
            let Some(counts) = &exports else { break };
            for (outcome, counter) in ["taken", "refused"].into_iter().zip(&counts.requests[signal as usize]) {
                text.sample(families::EXPORTS.name, &[("signal", label), ("outcome", outcome)], counter.load(Relaxed) as f64);
            }
        }
    }

    fn requests(&self, text: &mut dyn Sink) {
        head(text, &families::REQUESTS);
        for (service, method, counts) in self.requests.called() {
            for (code, name) in CODES.iter().enumerate().filter(|(code, _)| counts.answered(*code) > 0) {
                let labels = [("service", service), ("method", method), ("code", *name)];
                text.sample(families::REQUESTS.name, &labels, counts.answered(code) as f64);
            }
        }
        head(text, &families::LATENCY);
        for (service, method, counts) in self.requests.called() {
            let view = counts.latency.view();
            if view != HistogramView::default() {
                text.histogram(families::LATENCY.name, &[("service", service), ("method", method)], &view);
            }
        }
    }
}

fn head(text: &mut dyn Sink, family: &Fixed) {
    text.head(family.name, family.kind, family.about);
}

fn one(text: &mut dyn Sink, family: &Fixed, labels: Labels, value: f64) {
    head(text, family);
    text.sample(family.name, labels, value);
}

fn reloads(text: &mut dyn Sink) {
    let failures = reload_status::failures();

    head(text, &families::RELOAD_FAILED);
    for kind in FileKind::ALL {
        let has_failed = failures.iter().any(|(failed, _)| *failed == kind);
        text.sample(families::RELOAD_FAILED.name, &[("file", kind.label())], f64::from(u8::from(has_failed)));
    }
}

fn encryption(text: &mut dyn Sink, connector: &Connector) {
    let encryption = connector.encryption();
    let topics: Vec<_> = connector.monitor.inventory.resources().topics.values().cloned().collect();

    let mut missing: BTreeSet<_> = encryption.waits().into_iter().map(|wait| wait.key).collect();
    for topic in topics {
        if let KeyState::Missing(key) | KeyState::Unshared(key) = encryption.state_of(&topic.settings.key()) {
            missing.insert(key);
        }
    }
    head(text, &families::ENCRYPTION_KEY_MISSING);
    for key in &missing {
        text.sample(families::ENCRYPTION_KEY_MISSING.name, &[("key", key.as_str())], 1.0);
    }
    one(text, &families::ENCRYPTION_KEYS_DIFFER, &[], f64::from(u8::from(encryption.differences().is_some())));

    for (family, counter) in [
        (&families::ENCRYPTION_REJECTED, &encryption.counters.rejected_publishes),
        (&families::ENCRYPTION_DEFERRED, &encryption.counters.deferred_messages),
        (&families::ENCRYPTION_ERASED, &encryption.counters.erased_messages),
    ] {
        one(text, family, &[], counter.load(Relaxed) as f64);
    }
}

fn quotas(text: &mut dyn Sink, statuses: &[QuotaStatus]) {
    let mut write = |family: &Fixed, value: fn(&QuotaStatus) -> u64| {
        head(text, family);
        for status in statuses {
            text.sample(family.name, &[("project_id", status.project.as_str()), ("quota", status.quota)], value(status) as f64);
        }
    };

    write(&families::QUOTA_LIMIT, |status| status.limit);
    write(&families::QUOTA_USAGE, |status| status.usage);
    write(&families::QUOTA_REFUSALS, |status| status.refusals);
}

fn broker_metrics(text: &mut dyn Sink, metrics: &[broker::Metric]) {
    for measure in metrics {
        let name = format!("landline_broker_{}", measure.name);
        match &measure.value {
            MetricValue::Counter(value) => {
                text.head(&name, Kind::Counter, measure.about);
                text.sample(&name, &[], *value as f64);
            }
            MetricValue::Gauge(value) => {
                text.head(&name, Kind::Gauge, measure.about);
                text.sample(&name, &[], *value);
            }
            MetricValue::Histogram(view) => {
                text.head(&name, Kind::Histogram, measure.about);
                text.histogram(&name, &[], view);
            }
        }
    }
}

pub(crate) async fn resources(text: &mut (dyn Sink + Send), connector: &Connector) -> Result<(), ConnectorError> {
    let (topics, subscriptions) = rows::read(connector).await?;
    families::TOPICS.iter().for_each(|family| write(text, family, "topic_id", &topics.rows));
    families::SUBSCRIPTIONS.iter().for_each(|family| write(text, family, "subscription_id", &subscriptions.rows));
    head(text, &families::PUSH_LATENCY);
    for row in &subscriptions.rows {
        let view = row.meter.push_latency.view();
        if view != HistogramView::default() {
            let labels = [("project_id", row.project.as_str()), ("subscription_id", row.id.as_str())];
            text.histogram(families::PUSH_LATENCY.name, &labels, &view);
        }
    }
    for (family, counts) in [
        (&families::RESOURCES, [topics.total, subscriptions.total]),
        (&families::UNLISTED, [topics.unmetered, subscriptions.unmetered]),
    ] {
        head(text, family);
        for (kind, count) in ["topic", "subscription"].into_iter().zip(counts) {
            text.sample(family.name, &[("kind", kind)], count as f64);
        }
    }
    Ok(())
}

fn write<R: Row>(text: &mut dyn Sink, family: &Family<R>, id_label: &str, rows: &[R]) {
    text.head(family.name, family.kind, family.about);
    for row in rows {
        let (project, id) = row.names();
        match row.values(family) {
            Values::One(value) => text.sample(family.name, &[("project_id", project), (id_label, id)], value),
            Values::Each(values) => {
                for (label, value) in values {
                    let labels = [("project_id", project), (id_label, id), (family.label, label)];
                    text.sample(family.name, &labels, value);
                }
            }
            Values::None => {}
        }
    }
}
