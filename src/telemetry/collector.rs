//! The connection to the collector of one signal: TLS, headers and the request counters.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri, header};
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use prost::Message;
use tonic::{
    metadata::MetadataMap,
    transport::{Channel, Endpoint},
};
use tower::BoxError;

use super::{Counts, Protocol, Signal, environment::Target};
use crate::{
    model::{meter::add, text::with_causes},
    tls,
    util::{
        retry::Throttle,
        text_file::{reload_status::FileKind, reloaded::Reloaded},
    },
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The responses of all signals have the same encoding.
pub(super) type ExportResponse = ExportTraceServiceResponse;

pub(crate) struct Collector {
    pub(super) signal: Signal,
    pub(super) url: Uri,
    pub(super) counts: Arc<Counts>,
    transport: Transport,
    headers: HeaderMap,
    /// These override `headers`.
    reloaded_headers: Option<Reloaded<HeaderMap>>,
    /// Requests of the current export, which includes its retries.
    attempts: AtomicU64,
    /// Items that the collector rejected in a successful response to the current export.
    rejected: AtomicU64,
    warnings: Throttle,
}

enum Transport {
    /// Lazy, because creating a channel needs a runtime and checking the settings has none.
    Grpc(std::sync::LazyLock<Channel, Box<dyn FnOnce() -> Channel + Send>>),
    Http(reqwest::Client),
}

impl Transport {
    fn new(target: &Target, url: &Uri) -> Result<Self, BoxError> {
        let http = tls::http_client(&target.ca_file)?;
        if target.protocol == Protocol::Http {
            return Ok(Self::Http(http.connect_timeout(CONNECT_TIMEOUT).timeout(target.timeout).no_proxy().build()?));
        }
        let tls = (url.scheme_str() == Some("https")).then(|| tls::Client::with_extra_roots(&target.ca_file)).transpose()?;
        // tonic sees a plain endpoint. The connector adds TLS, with the same CAs as over HTTP.
        let endpoint = Endpoint::from_shared(format!("http://{}", url.authority().ok_or("the OTLP endpoint has no host")?))?;
        let endpoint = endpoint.origin(url.clone()).connect_timeout(CONNECT_TIMEOUT).timeout(target.timeout);
        Ok(Self::Grpc(std::sync::LazyLock::new(Box::new(move || match tls {
            None => endpoint.connect_lazy(),
            Some(client) => endpoint.connect_with_connector_lazy(tower::service_fn(move |address| {
                let client = client.clone();
                async move { client.connect(address).await }
            })),
        }))))
    }
}

fn header_map(pairs: &[(String, String)]) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    for (name, value) in pairs {
        let (Ok(name), Ok(mut value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) else {
            return Err(format!("OTLP_HEADERS: the header {name:?} is invalid"));
        };
        value.set_sensitive(true);
        headers.insert(name, value);
    }
    Ok(headers)
}

impl Collector {
    /// Does not connect yet.
    pub(crate) fn new(target: &Target, counts: Arc<Counts>) -> Result<Self, String> {
        let url = target.url.parse().map_err(|error| format!("the OTLP endpoint is invalid: {error}"))?;
        let headers = header_map(&target.headers)?;
        let transport = Transport::new(target, &url).map_err(|error| error.to_string())?;
        let (attempts, rejected, warnings) = Default::default();
        Ok(Self { signal: target.signal, url, counts, transport, headers, reloaded_headers: None, attempts, rejected, warnings })
    }

    /// Adds headers that are read now, and again for each request.
    pub(crate) fn with_headers_from(
        self,
        read: impl Fn() -> Result<Vec<(String, String)>, String> + Send + Sync + 'static,
    ) -> Result<Self, String> {
        let load = move || header_map(&read()?);
        Ok(Self { reloaded_headers: Some(Reloaded::new(FileKind::OtlpHeaders, load()?, load)), ..self })
    }

    /// `None` if the protocol is HTTP.
    pub(super) fn channel(&self) -> Option<Channel> {
        match &self.transport {
            Transport::Grpc(channel) => Some(Channel::clone(channel)),
            Transport::Http(_) => None,
        }
    }

    /// Starts a request and returns its headers. They replace those of opentelemetry-otlp, where the environment wins.
    fn begin_request(&self) -> HeaderMap {
        // The library does not report failed attempts, but a retry implies one.
        if self.attempts.fetch_add(1, Relaxed) > 0 {
            self.count_request(false);
        }

        let mut headers = self.headers.clone();
        headers.extend(self.reloaded_headers.as_ref().map(Reloaded::current).unwrap_or_default());
        headers
    }

    pub(super) fn grpc_request<T>(&self, message: T) -> tonic::Request<T> {
        tonic::Request::from_parts(MetadataMap::from_headers(self.begin_request()), Default::default(), message)
    }

    pub(super) fn note_response(&self, response: ExportResponse) {
        if let Some(partial) = response.partial_success.filter(|partial| partial.rejected_spans > 0) {
            self.warn(&format!("the collector rejected {} items: {:?}", partial.rejected_spans, partial.error_message));
            self.rejected.store(partial.rejected_spans.unsigned_abs(), Relaxed);
        }
    }

    /// Counts the outcome of an export.
    pub(crate) fn finish_export(&self, success: bool, spans: u64) {
        self.attempts.store(0, Relaxed);
        self.count_request(success);
        let failed = if success { self.rejected.swap(0, Relaxed).min(spans) } else { spans };
        add(&self.counts.exported, spans - failed);
        add(&self.counts.failed, failed);
    }

    fn count_request(&self, success: bool) {
        add(&self.counts.requests[self.signal as usize][usize::from(!success)], 1);
    }

    pub(super) fn warn(&self, error: &str) {
        if self.warnings.is_due() {
            tracing::warn!(host = self.url.host(), signal = self.signal.label(), "OTLP export failed: {error}");
        }
    }
}

#[async_trait::async_trait]
impl HttpClient for Collector {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let Transport::Http(client) = &self.transport else { return Err("the collector's protocol is gRPC".into()) };
        let mut headers = self.begin_request();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        headers.extend(request.headers().get(header::CONTENT_ENCODING).map(|value| (header::CONTENT_ENCODING, value.clone())));
        // The builder turns credentials in the URL into a header.
        let (parts, _) =
            Request::<reqwest::Body>::try_from(client.post(self.url.to_string()).headers(headers).build()?)?.into_parts();
        let response = client.send_bytes(Request::from_parts(parts, request.into_body())).await;
        let response = response.inspect_err(|error| self.warn(&with_causes(&**error)))?;
        if response.status().is_success() {
            self.note_response(ExportResponse::decode(response.body().clone()).unwrap_or_default());
        }
        Ok(response)
    }
}

impl std::fmt::Debug for Collector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Collector").field("signal", &self.signal).finish_non_exhaustive()
    }
}
