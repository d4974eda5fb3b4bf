//! Requests to the console and answers of it.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use askama::Template;
use axum::{
    body::Body,
    extract::{FromRequest, Request},
    response::IntoResponse,
};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};

use super::operators::Operator;
use crate::{admin::server::Peer, connector::Error};

/// What the console answers.
pub type Answer = Response<Body>;

/// Bytes of a form: a test message of some size.
pub const MAX_FORM_BYTES: usize = 1024 * 1024;
/// Time for a form to arrive.
const FORM_TIMEOUT: Duration = Duration::from_secs(30);

pub const HTML: &str = "text/html; charset=utf-8";
pub const TEXT: &str = "text/plain; charset=utf-8";

/// Scripts and styles are the server's own files; nothing comes from elsewhere, goes elsewhere, or is shown in a frame.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
     connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";

/// A request, taken apart.
pub struct Ask {
    pub method: Method,
    pub query: HashMap<String, String>,
    /// The fields of a form; empty for a request without one.
    pub form: HashMap<String, String>,
    pub headers: HeaderMap,
    pub peer: IpAddr,
    /// Whether the browser uses HTTPS, to this node or to a proxy in front of it.
    pub secure: bool,
}

impl<S: Send + Sync> FromRequest<S> for Ask {
    type Rejection = Failure;

    async fn from_request(request: Request, state: &S) -> Result<Self, Failure> {
        let pairs = |bytes: &[u8]| form_urlencoded::parse(bytes).into_owned().collect();
        let peer = request.extensions().get::<Peer>().copied();
        let peer = peer.ok_or_else(|| Failure::new(StatusCode::INTERNAL_SERVER_ERROR, "The client address is unknown."))?;
        let (method, headers) = (request.method().clone(), request.headers().clone());
        let query = pairs(request.uri().query().unwrap_or_default().as_bytes());
        let secure = peer.tls || headers.get("x-forwarded-proto").is_some_and(|scheme| scheme == "https");
        // Not `axum::Form`: scripts may post without a Content-Type.
        let body = tokio::time::timeout(FORM_TIMEOUT, Bytes::from_request(request, state))
            .await
            .map_err(|_| Failure::new(StatusCode::REQUEST_TIMEOUT, "Timed out reading the form."))?
            .map_err(|error| Failure::new(error.status(), format!("Cannot read the form (limit: {MAX_FORM_BYTES} bytes).")))?;
        Ok(Self { method, query, form: pairs(&body), headers, peer: peer.address, secure })
    }
}

impl Ask {
    /// A field of the form; empty when it is not there.
    pub fn field(&self, name: &str) -> &str {
        self.form.get(name).map_or("", String::as_str)
    }

    /// A number in the query within bounds; the default when it is not there or none.
    pub fn number(&self, name: &str, default: u64, most: u64) -> u64 {
        self.query.get(name).and_then(|text| text.parse().ok()).unwrap_or(default).min(most)
    }
}

/// What every page shows around its content.
pub struct Frame {
    pub title: String,
    /// The part of the console that is shown as the current one.
    pub section: &'static str,
    pub operator: Option<Operator>,
    /// Whether there is a password to sign in with.
    pub has_password: bool,
}

impl Frame {
    /// Whether forms that change something are shown.
    pub fn may_write(&self) -> bool {
        self.operator.is_some()
    }

    /// Whether this section's resources can be created, edited and deleted.
    pub fn may_edit(&self) -> bool {
        self.may_write() && (cfg!(feature = "schemas") || self.section != "schemas")
    }

    /// What forms carry.
    pub fn csrf(&self) -> &str {
        self.operator.as_ref().and_then(|operator| operator.csrf.as_deref()).unwrap_or_default()
    }

    /// Part of the address of the pages' files.
    pub fn version(&self) -> &'static str {
        env!("CARGO_PKG_VERSION")
    }

    pub fn notice(&self) -> Option<&str> {
        self.operator.as_ref()?.notice.as_deref()
    }

    pub fn name(&self) -> &str {
        self.operator.as_ref().map_or("", |operator| operator.name.as_str())
    }
}

#[derive(Template)]
#[template(path = "problem.html")]
struct Problem<'a> {
    frame: Frame,
    what: &'a str,
}

/// Why there is no page.
#[derive(Debug, Clone)]
pub struct Failure {
    pub status: StatusCode,
    pub text: String,
}

impl Failure {
    pub fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into() }
    }

    pub fn bad(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    pub fn nothing() -> Self {
        Self::new(StatusCode::NOT_FOUND, "Page not found.")
    }

    /// As a page.
    pub fn page(&self, mut frame: Frame) -> Answer {
        frame.title = self.status.canonical_reason().unwrap_or("Problem").to_owned();
        render(self.status, &Problem { frame, what: &self.text })
    }
}

/// Plain text. The failure is attached as an extension, so that middleware can render it as a page for browsers.
impl IntoResponse for Failure {
    fn into_response(self) -> Answer {
        let mut response = answer(self.status, TEXT, format!("{}\n", self.text));
        response.extensions_mut().insert(self);
        response
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let status = match &error {
            Error::NotFound(_) => StatusCode::NOT_FOUND,
            Error::Exists(_) => StatusCode::CONFLICT,
            Error::Unavailable(_) | Error::Full(_) | Error::Contended | Error::Closing => StatusCode::SERVICE_UNAVAILABLE,
            Error::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::BAD_REQUEST,
        };
        if let Some(internal) = error.internal() {
            tracing::warn!(error = internal, "console request failed");
        }
        Self::new(status, error.to_string())
    }
}

/// A name that is not one names nothing.
impl From<crate::model::NameError> for Failure {
    fn from(error: crate::model::NameError) -> Self {
        Self::bad(error.to_string())
    }
}

/// An answer with headers that keep browsers from guessing and from remembering.
pub fn answer(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Answer {
    let mut answer = Response::new(Body::from(Into::<Bytes>::into(body)));
    *answer.status_mut() = status;
    let headers = answer.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    answer
}

/// A page.
pub fn render(status: StatusCode, page: &impl Template) -> Answer {
    let html = match page.render() {
        Ok(html) => html,
        Err(error) => {
            tracing::error!(%error, "cannot render a console page");
            return answer(StatusCode::INTERNAL_SERVER_ERROR, TEXT, "Cannot render this page.\n");
        }
    };
    let mut answer = answer(status, HTML, html);
    let headers = answer.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(CONTENT_SECURITY_POLICY));
    headers.insert(header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY"));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    answer
}

/// Sends the browser to another page of the console.
pub fn see_other(path: &str) -> Answer {
    let mut answer = answer(StatusCode::SEE_OTHER, TEXT, format!("See {path}\n"));
    let location = HeaderValue::from_str(path).unwrap_or_else(|_| HeaderValue::from_static("/"));
    answer.headers_mut().insert(header::LOCATION, location);
    answer
}
