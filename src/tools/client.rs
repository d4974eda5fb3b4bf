//! Calls to any Pub/Sub endpoint over gRPC: Landline, Google's service or its emulator.
//!
//! An endpoint with `https` gets TLS; a key file makes every call say whose it is, with tokens that the key signs itself,
//! as Google's own clients do. Landline and Google take them alike.

mod error;
mod google;
mod layered;
mod proxy;

use std::{
    fmt::Display,
    path::{Path, PathBuf},
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use clap::Args;
use http::{HeaderMap, HeaderValue, Request, Response, Uri, header};
use hyper_util::{client::proxy::matcher::Intercept, rt::TokioIo};
use parking_lot::Mutex;
use tonic::{
    body::Body,
    transport::{Channel, Endpoint},
};
use tower::Service;

pub(crate) use self::{error::TargetError, layered::Socket};
use crate::{
    auth::KeyFile,
    tls::{self, Trust},
};

/// What tokens are for, as Google's clients name this service whatever its address.
const AUDIENCE: &str = "https://pubsub.googleapis.com/";
/// Tokens are good for an hour; a new one is signed well before that ends.
const TOKEN_LIFE: Duration = Duration::from_secs(45 * 60);
/// Windows as large as the server's, so that the transport does not hold messages up.
const CONNECTION_WINDOW: u32 = 16 << 20;
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Pings while calls are under way, and the wait for their answers. gRPC's servers in Java, such as Google's emulator, end the
/// connection of a client that pings more than each five minutes ("too_many_pings"); Google's Go and Java clients keep to that.
const PING: (Duration, Duration) = (Duration::from_secs(310), Duration::from_secs(20));
/// The default of [`Target::endpoint`].
const LOCAL: &str = "http://127.0.0.1:8085";

/// Where a server is and how to speak to it.
#[derive(Debug, Clone, Args)]
pub struct Target {
    /// Pub/Sub endpoint: a URL or HOST:PORT. Without a scheme, TLS is used only for Google's hosts
    #[arg(long, value_name = "URL", default_value = LOCAL)]
    pub endpoint: String,

    /// CA certificates (PEM) for an https endpoint; defaults to the system's
    #[arg(long, value_name = "FILE")]
    pub ca_file: Option<PathBuf>,

    /// Service account key, from Google or `landline keys create`
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,

    /// Client certificate (PEM) for mutual TLS
    #[arg(long, value_name = "FILE", requires = "client_key_file")]
    pub client_cert_file: Option<PathBuf>,

    /// Private key of the client certificate, PEM
    #[arg(long, value_name = "FILE", requires = "client_cert_file")]
    pub client_key_file: Option<PathBuf>,
}

impl Target {
    /// A server without TLS and credentials.
    pub fn plain(endpoint: &str) -> Self {
        let (ca_file, key_file, client_cert_file, client_key_file) = (None, None, None, None);
        Self { endpoint: endpoint.to_owned(), ca_file, key_file, client_cert_file, client_key_file }
    }

    /// Whether the endpoint is one of Google's hosts.
    pub(crate) fn is_google(&self) -> bool {
        let address = self.endpoint.rsplit("://").next().unwrap_or_default();
        let host = address.split([':', '/']).next().unwrap_or_default();
        host == "googleapis.com" || host.ends_with(".googleapis.com")
    }

    /// The endpoint with a scheme.
    pub(crate) fn url(&self) -> String {
        match self.endpoint.as_str() {
            with_scheme if with_scheme.contains("://") => with_scheme.trim_end_matches('/').to_owned(),
            host if self.is_google() => format!("https://{host}"),
            host => format!("http://{host}"),
        }
    }

    /// Advice for a transport error that is typical of TLS on only one side of the connection, or of a private CA.
    pub(crate) fn scheme_hint(&self, error: &str) -> Option<&'static str> {
        if self.url().starts_with("https://") {
            return issuer_hint(error).or(error.contains("corrupt message").then_some("if it does not use TLS, write http://"));
        }
        ["h2 protocol error", "transport error", "connection error", "operation was canceled", "invalid HTTP version"]
            .iter()
            .any(|symptom| error.contains(symptom))
            .then_some("if it uses TLS, write https://")
    }

    /// With `google_auth`, calls carry Google's Application Default Credentials.
    pub(crate) async fn dialer(&self, google_auth: bool) -> Result<Dialer, TargetError> {
        let dialer = self.configure()?;
        if !google_auth {
            return Ok(dialer);
        }
        if dialer.tls.is_none() && !proxy::is_loopback(dialer.endpoint.uri()) {
            return Err(self.invalid_endpoint(&"Application Default Credentials require https://"));
        }
        let headers = google::headers().await;
        headers.map(|headers| Dialer { google: Some(headers), ..dialer }).map_err(TargetError::DefaultCredentials)
    }

    fn invalid_endpoint(&self, reason: &dyn Display) -> TargetError {
        TargetError::Endpoint { endpoint: self.endpoint.clone(), reason: reason.to_string() }
    }

    fn configure(&self) -> Result<Dialer, TargetError> {
        let url = self.url();
        if !(url.starts_with("http://") || url.starts_with("https://")) {
            return Err(self.invalid_endpoint(&"must be a URL with http:// or https://, or HOST:PORT"));
        }
        let credentials = self.key_file.as_deref().map(Credentials::load).transpose()?;
        let tls = url.strip_prefix("https://").map(|address| self.tls().map(|client| (client, format!("http://{address}"))));
        let tls = tls.transpose()?;
        // The transport has no TLS of its own: the connector brings it.
        let address = tls.as_ref().map_or(&url, |(_, address)| address);
        let endpoint = Endpoint::from_shared(address.clone())
            .map_err(|e| self.invalid_endpoint(&e))?
            .tcp_nodelay(true)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .initial_stream_window_size(STREAM_WINDOW)
            .tcp_keepalive(Some(tls::PROBES.0))
            .tcp_keepalive_interval(Some(tls::PROBES.1))
            .tcp_keepalive_retries(Some(tls::PROBES.2))
            .http2_keep_alive_interval(PING.0)
            .keep_alive_timeout(PING.1)
            .connect_timeout(CONNECT_TIMEOUT);
        let endpoint =
            if tls.is_some() { endpoint.origin(url.parse().map_err(|e| self.invalid_endpoint(&e))?) } else { endpoint };
        let proxy = proxy::find(&url.parse().map_err(|e| self.invalid_endpoint(&e))?)?;
        Ok(Dialer { endpoint, tls: tls.map(|(client, _)| client), proxy, credentials, google: None })
    }

    fn tls(&self) -> Result<tls::Client, TargetError> {
        let trust = self.ca_file.clone().map_or(Trust::System, Trust::Roots);
        let identity = self.client_cert_file.as_deref().zip(self.client_key_file.as_deref());
        Ok(tls::Client::new(&trust, identity)?)
    }
}

/// Advice for an error about a certificate that has expired, or that is from an unknown issuer.
pub(crate) fn issuer_hint(error: &str) -> Option<&'static str> {
    if error.contains("certificate expired") {
        return Some("renew the server's certificate, which needs no restart");
    }
    error.contains("UnknownIssuer").then_some("name the server's CA certificate with --ca-file")
}

/// Opens connections to one endpoint that share their credentials.
pub(crate) struct Dialer {
    endpoint: Endpoint,
    tls: Option<tls::Client>,
    proxy: Option<Intercept>,
    credentials: Option<Arc<Credentials>>,
    google: Option<Arc<Mutex<HeaderMap>>>,
}

impl Dialer {
    /// The headers that authenticate a request now.
    pub(crate) fn credential_headers(&self) -> HeaderMap {
        let mut headers = self.google.as_ref().map(|headers| headers.lock().clone()).unwrap_or_default();
        headers.extend(self.credentials.iter().map(|credentials| (header::AUTHORIZATION, credentials.token())));
        headers
    }

    /// The connection is established at the first call, and again whenever it breaks.
    pub(crate) fn open(&self) -> Connection {
        let proxy = self.proxy.clone();
        let channel = match self.tls.clone() {
            None => self.endpoint.connect_lazy(),
            Some(client) => self.endpoint.connect_with_connector_lazy(tower::service_fn(move |address: Uri| {
                connect_tls(client.clone(), proxy.clone(), address)
            })),
        };
        Connection { channel, credentials: self.credentials.clone(), google: self.google.clone() }
    }
}

async fn connect_tls(client: tls::Client, proxy: Option<Intercept>, address: Uri) -> std::io::Result<TokioIo<Socket>> {
    let stream = match proxy {
        None => tls::Client::dial(&address, 443).await?,
        Some(proxy) => proxy::tunnel(&proxy, address.clone()).await?,
    };
    let stream = client.handshake(&address, tls::ReadAhead::new(stream)).await?;
    Ok(TokioIo::new(Box::new(stream.into_inner())))
}

/// Tokens of one key, each for as long as it is good.
struct Credentials {
    key: KeyFile,
    token: Mutex<(HeaderValue, Instant)>,
}

impl Credentials {
    fn load(path: &Path) -> Result<Arc<Self>, TargetError> {
        let key = KeyFile::read(path)?;
        let token = Mutex::new((sign(&key)?, Instant::now()));
        Ok(Arc::new(Self { key, token }))
    }

    fn token(&self) -> HeaderValue {
        let mut held = self.token.lock();
        if held.1.elapsed() > TOKEN_LIFE
            && let Ok(token) = sign(&self.key)
        {
            *held = (token, Instant::now());
        }
        held.0.clone()
    }
}

fn sign(key: &KeyFile) -> Result<HeaderValue, TargetError> {
    let token = key.sign(AUDIENCE)?;
    let mut value = HeaderValue::try_from(format!("Bearer {token}")).map_err(|_| TargetError::Token)?;
    value.set_sensitive(true);
    Ok(value)
}

/// A connection whose calls say who makes them; cheap to clone.
#[derive(Clone)]
pub struct Connection {
    channel: Channel,
    credentials: Option<Arc<Credentials>>,
    /// The headers of Application Default Credentials.
    google: Option<Arc<Mutex<HeaderMap>>>,
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = <Channel as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Service::poll_ready(&mut self.channel, context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(credentials) = &self.credentials {
            request.headers_mut().insert(header::AUTHORIZATION, credentials.token());
        }
        if let Some(headers) = &self.google {
            request.headers_mut().extend(headers.lock().clone());
        }
        Service::call(&mut self.channel, request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_without_a_scheme_is_plain_unless_it_is_googles() {
        for (endpoint, url) in [
            ("localhost:8085", "http://localhost:8085"),
            ("https://h:1/", "https://h:1"),
            ("pubsub.googleapis.com", "https://pubsub.googleapis.com"),
            ("pubsub.googleapis.com:443", "https://pubsub.googleapis.com:443"),
            ("googleapis.com.example:80", "http://googleapis.com.example:80"),
        ] {
            assert_eq!(Target::plain(endpoint).url(), url);
        }
        for endpoint in ["ftp://h", "http://", "a b"] {
            let error = Target::plain(endpoint).configure().err().map(|error| error.to_string()).unwrap_or_default();
            assert!(error.contains(endpoint), "{endpoint}: {error}");
        }
    }
}
