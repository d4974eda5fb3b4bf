//! Combines the `OTLP_*` settings with the standard `OTEL_*` variables. A setting that was given wins.
//!
//! Platforms inject `OTEL_*` variables into every pod, so an invalid one is logged and ignored, as the specification requires.
//! The SDK reads the sampler, the batch size and the compression from the process environment itself.

use std::{collections::HashMap, path::PathBuf, str::FromStr, time::Duration};

use http::{HeaderName, HeaderValue};
use opentelemetry::KeyValue;
use opentelemetry_sdk::{
    Resource,
    resource::TelemetryResourceDetector,
    trace::{Config, Sampler, ShouldSample},
};

use super::{Options, Protocol, Signal};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The `OTEL_*` variables, and the names of the settings that were given and so override them.
#[derive(Clone, Default, PartialEq)]
pub struct Environment {
    variables: HashMap<String, String>,
    given: Vec<&'static str>,
}

/// Where one signal is sent.
pub(crate) struct Target {
    pub signal: Signal,
    /// For HTTP, the URL includes the signal's path.
    pub url: String,
    pub protocol: Protocol,
    /// A later header replaces an earlier one of the same name.
    pub headers: Vec<(String, String)>,
    pub ca_file: PathBuf,
    pub timeout: Duration,
}

impl Environment {
    pub(crate) fn new(variables: Vec<(String, String)>, given: Vec<&'static str>) -> Self {
        let variables = variables.into_iter().filter(|(name, value)| name.starts_with("OTEL_") && !value.trim().is_empty());
        Self { variables: variables.collect(), given }
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(|value| value.trim())
    }

    /// A positive number.
    pub(super) fn number(&self, name: &str) -> Option<u32> {
        positive(name, self.get(name)?)
    }

    /// The signal's own exporter variable, or else the general one.
    fn exporter(&self, signal: Signal, suffix: &str) -> Option<&str> {
        self.get(&variable(signal, suffix)).or_else(|| self.get(&format!("OTEL_EXPORTER_OTLP_{suffix}")))
    }

    fn disables(&self, signal: Signal) -> bool {
        let exporters = self.get(&format!("OTEL_{}_EXPORTER", signal.label().to_uppercase())).unwrap_or("otlp");
        self.get("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"))
            || !exporters.split(',').any(|name| name.trim().eq_ignore_ascii_case("otlp"))
    }

    fn endpoint(&self, signal: Signal) -> Option<String> {
        let endpoint = self.exporter(signal, "ENDPOINT").filter(|_| !self.disables(signal))?;
        let insecure = self.exporter(signal, "INSECURE").is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let url = match endpoint {
            url if url.contains("://") => url.to_owned(),
            address if insecure => format!("http://{address}"),
            address => format!("https://{address}"),
        };
        let valid = http::Uri::from_str(&url).is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
        valid.then_some(url).or_else(|| ignore("OTEL_EXPORTER_OTLP_ENDPOINT", "an http or https URL"))
    }

    fn protocol(&self, signal: Signal) -> Option<Protocol> {
        match self.exporter(signal, "PROTOCOL")?.to_ascii_lowercase().as_str() {
            "grpc" => Some(Protocol::Grpc),
            "http/protobuf" => Some(Protocol::Http),
            _ => ignore("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc or http/protobuf"),
        }
    }
}

impl Options {
    /// The collector for a signal, if there is one.
    pub(crate) fn target(&self, signal: Signal) -> Option<Target> {
        let has_setting = !self.endpoint.is_empty();
        // Variables that describe another collector, above all its credentials, do not apply to this one.
        let is_other = |url: &str| has_setting && url.trim_end_matches('/') != self.endpoint;
        let unset = Environment::default();
        let variables =
            if self.environment.exporter(signal, "ENDPOINT").is_some_and(is_other) { &unset } else { &self.environment };

        let mut url = if has_setting { self.endpoint.clone() } else { variables.endpoint(signal)? };
        let protocol = match variables.protocol(signal) {
            _ if self.environment.given.contains(&"OTLP_PROTOCOL") => self.protocol,
            Some(protocol) => protocol,
            None if has_setting => self.protocol,
            // SDKs differ in their default, so users leave it out with either port.
            None if url.trim_end_matches('/').ends_with(":4317") => Protocol::Grpc,
            None => Protocol::Http,
        };
        if protocol == Protocol::Http && (has_setting || variables.get(&variable(signal, "ENDPOINT")).is_none()) {
            url = format!("{}/v1/{}", url.trim_end_matches('/'), signal.label());
        }
        let headers = pairs(variables.exporter(signal, "HEADERS")).filter_map(|(name, value)| {
            let valid = HeaderName::from_str(&name).is_ok() && HeaderValue::from_str(&value).is_ok();
            valid.then_some((name, value)).or_else(|| ignore("an item of OTEL_EXPORTER_OTLP_HEADERS", "an HTTP header"))
        });
        let ca_file = variables.exporter(signal, "CERTIFICATE").filter(|_| self.ca_file.as_os_str().is_empty());
        let timeout = variables.exporter(signal, "TIMEOUT").and_then(|value| positive("OTEL_EXPORTER_OTLP_TIMEOUT", value));
        Some(Target {
            signal,
            url,
            protocol,
            headers: headers.chain(self.headers.clone()).collect(),
            ca_file: ca_file.map_or_else(|| self.ca_file.clone(), PathBuf::from),
            timeout: timeout.map_or(DEFAULT_TIMEOUT, |ms| Duration::from_millis(ms.into())),
        })
    }

    /// Whether a setting or a variable names a collector for traces, even if the export is disabled.
    pub(crate) fn has_trace_endpoint(&self) -> bool {
        !self.endpoint.is_empty() || self.environment.exporter(Signal::Traces, "ENDPOINT").is_some()
    }

    /// `None` if tracing is off.
    pub(crate) fn sampler(&self) -> Option<Box<dyn ShouldSample>> {
        let variables = &self.environment;
        if self.traces.is_some() || variables.given.contains(&"OTLP_TRACES") {
            return self.traces.map(ratio_sampler);
        }
        // OTLP_ENDPOINT alone exports only metrics.
        let wanted = self.endpoint.is_empty() || variables.get("OTEL_TRACES_SAMPLER").is_some();
        (wanted && !variables.disables(Signal::Traces)).then(|| Config::default().sampler)
    }

    /// `None` if metrics are not exported.
    pub(crate) fn metrics_interval(&self) -> Option<Duration> {
        match self.environment.number("OTEL_METRIC_EXPORT_INTERVAL") {
            Some(ms) if !self.environment.given.contains(&"OTLP_METRICS_SECONDS") => Some(Duration::from_millis(ms.into())),
            _ => (self.metrics_seconds > 0).then(|| Duration::from_secs(self.metrics_seconds)),
        }
    }

    pub(crate) fn resource(&self, node_id: &str) -> Resource {
        let name = self.environment.get("OTEL_SERVICE_NAME").map(|name| ("service.name".to_owned(), name.to_owned()));
        // Later attributes replace earlier ones.
        let attributes = service_attributes(node_id)
            .chain(pairs(self.environment.get("OTEL_RESOURCE_ATTRIBUTES")))
            .chain(name)
            .chain(self.attributes.clone())
            .map(|(key, value)| KeyValue::new(key, value));
        Resource::builder_empty().with_detector(Box::new(TelemetryResourceDetector)).with_attributes(attributes).build()
    }
}

pub(super) fn service_attributes(node_id: &str) -> impl Iterator<Item = (String, String)> {
    let own = [("service.name", "landline"), ("service.instance.id", node_id), ("service.version", env!("CARGO_PKG_VERSION"))];
    own.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned()))
}

pub(super) fn ratio_sampler(ratio: f64) -> Box<dyn ShouldSample> {
    Box::new(Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(ratio))))
}

fn variable(signal: Signal, suffix: &str) -> String {
    format!("OTEL_EXPORTER_OTLP_{}_{suffix}", signal.label().to_uppercase())
}

/// Comma-separated, percent-encoded `key=value` pairs.
fn pairs(list: Option<&str>) -> impl Iterator<Item = (String, String)> {
    let decode = |text: &str| percent_encoding::percent_decode_str(text.trim()).decode_utf8_lossy().into_owned();
    list.unwrap_or_default()
        .split(',')
        .filter_map(|pair| pair.split_once('='))
        .map(move |(key, value)| (decode(key), decode(value)))
}

fn positive(name: &str, value: &str) -> Option<u32> {
    value.parse().ok().filter(|number| *number > 0).or_else(|| ignore(name, "a positive integer"))
}

/// Does not log the value, which may be a secret.
fn ignore<T>(name: &str, expected: &str) -> Option<T> {
    tracing::warn!("ignoring {name}: it must be {expected}");
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `variables` are separated by spaces, and `*` stands for the exporter's prefix.
    fn options(endpoint: &str, variables: &str, given: &[&'static str]) -> Options {
        let list = variables.replace('*', "OTEL_EXPORTER_OTLP_").replace(' ', ",");
        let environment = Environment::new(pairs(Some(&list)).collect(), given.to_vec());
        Options { endpoint: endpoint.into(), environment, ..Options::default() }
    }

    #[test]
    fn the_target_follows_the_specification_and_settings_win() {
        for (setting, variables, expected) in [
            ("", "*ENDPOINT= OTEL_SERVICE_NAME=x", ""),
            ("", "*ENDPOINT=http://a:4317", "Grpc http://a:4317"),
            ("", "*ENDPOINT=https://a/otlp/", "Http https://a/otlp/v1/traces"),
            ("", "*ENDPOINT=http://a *TRACES_ENDPOINT=http://b/in", "Http http://b/in"),
            ("", "*METRICS_ENDPOINT=http://a", ""),
            ("", "*ENDPOINT=a:1 *INSECURE=true *PROTOCOL=GRPC", "Grpc http://a:1"),
            ("", "*ENDPOINT=a:4317 *PROTOCOL=thrift", "Grpc https://a:4317"),
            ("", "*ENDPOINT=unix:///a", ""),
            ("", "*ENDPOINT=http://a OTEL_SDK_DISABLED=TRUE", ""),
            ("", "*ENDPOINT=http://a OTEL_TRACES_EXPORTER=none", ""),
            ("http://s", "*ENDPOINT=http://a *PROTOCOL=http/protobuf", "Grpc http://s"),
            ("http://s", "*PROTOCOL=http/protobuf", "Http http://s/v1/traces"),
        ] {
            let target = options(setting, variables, &[]).target(Signal::Traces);
            assert_eq!(target.map(|t| format!("{:?} {}", t.protocol, t.url)).unwrap_or_default(), expected, "{variables}");
        }
    }

    #[test]
    fn a_setting_wins_even_with_its_default_value() {
        let variables = "*ENDPOINT=http://a OTEL_METRIC_EXPORT_INTERVAL=1500";
        let effect = |o: Options| {
            (o.sampler().is_some(), o.metrics_interval().unwrap().as_millis(), o.target(Signal::Metrics).unwrap().protocol)
        };
        assert_eq!(effect(options("", variables, &[])), (true, 1500, Protocol::Http));
        let given = ["OTLP_TRACES", "OTLP_METRICS_SECONDS", "OTLP_PROTOCOL"];
        assert_eq!(effect(options("", variables, &given)), (false, 60_000, Protocol::Grpc));
        assert_eq!(effect(options("http://s", "OTEL_METRIC_EXPORT_INTERVAL=0", &[])), (false, 60_000, Protocol::Grpc));
    }
}
