//! The HTTP client of push. It follows no redirects, and connects through the [`Router`].
//!
//! It is built on hyper because reqwest does not expose its sockets. By default, the kernel accepts megabytes of a body that the
//! endpoint does not read, and charges them to the container.

use std::{
    error::Error,
    io,
    path::Path,
    sync::{Arc, OnceLock},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, Uri, header};
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::{
    client::legacy::{
        self,
        connect::{CaptureConnection, capture_connection},
    },
    rt::{TokioExecutor, TokioTimer},
};
use percent_encoding::percent_decode_str;
use reqwest::Url;
use tower::{
    BoxError, service_fn,
    timeout::{Timeout, error::Elapsed},
    util::BoxCloneSyncService,
};

use super::{
    body::WhileLeased,
    guard::Refused,
    proxy::Router,
    socket::{CONNECT_TIMEOUT, Socket},
};
use crate::{
    budget::{CHUNK_BYTES, Transfer},
    connector::delivery::sink::Term,
};

const USER_AGENT: &str = "CloudPubSub-Google";
/// An idle connection is closed before common servers do the same, so that a request seldom meets a closed one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a request is sent again after an HTTP/2 server has declined to process it.
const MAX_RESENDS: usize = 2;

/// A small body can be sent again. A large one is freed as it is sent.
pub enum Body {
    Small(Bytes),
    Large(Transfer<fn()>),
}

type Connector = BoxCloneSyncService<Uri, MaybeHttpsStream<Socket>, BoxError>;
type HttpBody = WhileLeased<Either<Full<Bytes>, Transfer<fn()>>>;

/// Tells an endpoint that cannot be reached from one that is slow, also after the request has been dropped.
#[derive(Default)]
pub(super) struct Contact(OnceLock<CaptureConnection>);

impl Contact {
    pub fn has_connected(&self) -> bool {
        self.0.get().is_some_and(|connection| connection.connection_metadata().is_some())
    }
}

pub struct Client {
    http: legacy::Client<Connector, HttpBody>,
    router: Arc<Router>,
}

impl Client {
    /// # Errors
    /// What is wrong with the certificates.
    pub fn new(router: Router, ca_file: &Path) -> Result<Self, String> {
        let tls = crate::tls::http_config(ca_file).map_err(|error| format!("PUSH_CA_FILE {error}"))?;
        let router = Arc::new(router);
        let dialer = router.clone();
        let tcp = service_fn(move |endpoint| {
            let dialer = dialer.clone();
            async move { dialer.connect(endpoint).await }
        });

        let connector = Connector::new(Timeout::new(HttpsConnector::from((tcp, tls)), CONNECT_TIMEOUT));
        let client = legacy::Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .http1_max_buf_size(CHUNK_BYTES)
            .http2_max_send_buf_size(CHUNK_BYTES)
            .build(connector);
        Ok(Self { http: client, router })
    }

    /// Returns as soon as the head of the response has arrived. Fails if `term` ends before the request is sent.
    pub(super) async fn post(
        &self,
        target: &Target,
        mut headers: HeaderMap,
        body: Body,
        term: &Arc<Term>,
        contact: &Contact,
    ) -> Result<Response<Incoming>, legacy::Error> {
        headers.insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
        headers.entry(header::ACCEPT).or_insert(HeaderValue::from_static("*/*"));
        if let Some(credentials) = &target.credentials {
            headers.entry(header::AUTHORIZATION).or_insert_with(|| credentials.clone());
        }
        if let Some(credentials) = self.router.authorization(&target.uri) {
            headers.insert(header::PROXY_AUTHORIZATION, credentials);
        }

        let send = async |headers, body| {
            let mut request = Request::new(WhileLeased::new(body, term.clone()));
            *request.method_mut() = http::Method::POST;
            *request.uri_mut() = target.uri.clone();
            *request.headers_mut() = headers;
            contact.0.get_or_init(|| capture_connection(&mut request));
            self.http.request(request).await
        };
        let bytes = match body {
            Body::Large(transfer) => return send(headers, Either::Right(transfer)).await,
            Body::Small(bytes) => bytes,
        };
        let mut resends = 0;
        loop {
            match send(headers.clone(), Either::Left(Full::new(bytes.clone()))).await {
                Err(error) if resends < MAX_RESENDS && was_declined(&error) => resends += 1,
                result => return result,
            }
        }
    }
}

/// An endpoint as HTTP addresses it.
pub struct Target {
    uri: Uri,
    /// The user name and password of the URL, for basic authentication.
    credentials: Option<HeaderValue>,
}

impl Target {
    pub fn new(mut url: Url) -> Result<Self, http::Error> {
        let mut credentials = None;
        if !url.username().is_empty() || url.password().is_some() {
            let pair = format!("{}:{}", url.username(), url.password().unwrap_or_default());
            let encoded = STANDARD.encode(percent_decode_str(&pair).collect::<Vec<u8>>());
            credentials.insert(HeaderValue::try_from(format!("Basic {encoded}"))?).set_sensitive(true);
            // These fail only for a URL that cannot have credentials.
            let _ = url.set_username("");
            let _ = url.set_password(None);
        }
        Ok(Self { uri: url.as_str().parse()?, credentials })
    }
}

fn causes(error: &legacy::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(error.source(), |&cause| cause.source())
}

/// Whether an HTTP/2 server said that it has not processed the request (RFC 9113, section 8.7).
fn was_declined(error: &legacy::Error) -> bool {
    causes(error).filter_map(|cause| cause.downcast_ref::<h2::Error>()).any(|error| {
        let declined = if error.is_go_away() { h2::Reason::NO_ERROR } else { h2::Reason::REFUSED_STREAM };
        error.is_remote() && error.reason() == Some(declined)
    })
}

/// Why this node did not connect, if the endpoint's addresses are not allowed.
pub fn refusal(error: &legacy::Error) -> Option<&Refused> {
    causes(error).find_map(|cause| cause.downcast_ref::<Refused>())
}

pub fn is_timeout(error: &legacy::Error) -> bool {
    causes(error).any(|cause| {
        cause.is::<Elapsed>() || cause.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::TimedOut)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_in_the_url_become_basic_authentication() {
        let target = Target::new("http://al%40ice:p%3Aw@example.com/hook?a=b#part".parse().unwrap()).unwrap();
        assert_eq!(target.uri, "http://example.com/hook?a=b");
        assert_eq!(target.credentials.unwrap(), format!("Basic {}", STANDARD.encode("al@ice:p:w")));
    }
}
