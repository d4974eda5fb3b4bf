//! Requests to the console and answers of it.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use askama::Template;
use axum::extract::{FromRequest, Request as HttpRequest};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};

pub use crate::admin::http::response::{Failure, Response, TEXT, respond};
use crate::{
    admin::{
        access::{Access, allows},
        auth::{operators::Operator, sessions::Session},
        http::peer::Peer,
    },
    auth::Caller,
    model::access::PermissionSet,
};

/// Bytes of a form. Its encoding can triple the size of a text, so this holds a test message of more than 1 MiB.
pub const MAX_FORM_BYTES: usize = 4 * 1024 * 1024;
/// Anyone can send the form of the sign-in page.
pub const MAX_SIGN_IN_BYTES: usize = 256 * 1024;
/// Time for a form to arrive.
const FORM_TIMEOUT: Duration = Duration::from_secs(30);

/// Ends the text of a notice that offers an undo. The query of the link follows.
const UNDO_LINK: &str = "\n/undo?";

pub const HTML: &str = "text/html; charset=utf-8";

/// Scripts and styles are the server's own files; nothing comes from elsewhere, goes elsewhere, or is shown in a frame.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
     connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";

/// A request, taken apart. Middleware that has read the body passes this on as an extension.
#[derive(Clone)]
pub struct Request {
    pub method: Method,
    pub query: HashMap<String, String>,
    /// The fields of a form; empty for a request without one.
    pub form: HashMap<String, String>,
    pub headers: HeaderMap,
    pub peer: IpAddr,
    /// Whether the browser uses HTTPS, to this node or to a proxy in front of it.
    pub secure: bool,
}

impl<S: Send + Sync> FromRequest<S> for Request {
    type Rejection = Failure;

    async fn from_request(mut http_request: HttpRequest, state: &S) -> Result<Self, Failure> {
        if let Some(request) = http_request.extensions_mut().remove::<Self>() {
            return Ok(request);
        }

        let pairs = |bytes: &[u8]| form_urlencoded::parse(bytes).into_owned().collect();
        let peer = http_request.extensions().get::<Peer>().cloned();
        let peer = peer.ok_or_else(|| Failure::new(StatusCode::INTERNAL_SERVER_ERROR, "The client address is unknown."))?;
        let (method, headers) = (http_request.method().clone(), http_request.headers().clone());
        let query = pairs(http_request.uri().query().unwrap_or_default().as_bytes());
        let secure = peer.tls || headers.get("x-forwarded-proto").is_some_and(|scheme| scheme == "https");
        // Not `axum::Form`: scripts may post without a Content-Type.
        let body = tokio::time::timeout(FORM_TIMEOUT, Bytes::from_request(http_request, state))
            .await
            .map_err(|_| Failure::new(StatusCode::REQUEST_TIMEOUT, "Timed out reading the form."))?
            .map_err(|error| Failure::new(error.status(), "The form is too large or incomplete."))?;
        Ok(Self { method, query, form: pairs(&body), headers, peer: peer.address, secure })
    }
}

impl Request {
    /// A field of the form; empty when it is not there.
    pub fn field(&self, name: &str) -> &str {
        self.form.get(name).map_or("", String::as_str)
    }
}

/// What every page shows around its content.
pub struct Frame {
    pub title: String,
    /// The part of the console that is shown as the current one.
    pub section: &'static str,
    pub operator: Option<Operator>,
    /// Whether users can sign in.
    pub has_sign_in: bool,
    /// Whether the user can open the Activity page.
    pub has_activity: bool,
    /// Whether the user can open the Sessions page.
    pub has_sessions: bool,
    /// Whether purges and deletions can be undone.
    pub has_undo: bool,
}

impl Frame {
    pub fn is_signed_in(&self) -> bool {
        self.operator.is_some()
    }

    /// Whether the user has a permission, such as `delete`, on the resource of this page.
    pub fn may(&self, verb: &str) -> bool {
        self.operator.as_ref().is_some_and(|operator| allows(operator.held, self.section, verb))
    }

    pub fn may_read_messages(&self) -> bool {
        self.operator.as_ref().is_some_and(|operator| operator.reads_messages)
    }

    /// Whether the user may create such resources in some project.
    pub fn may_create(&self, collection: &str) -> bool {
        self.operator.as_ref().is_some_and(|operator| allows(operator.access.held_anywhere(), collection, "create"))
    }

    /// Whether the resource of this page has a form that the user may submit.
    pub fn may_edit(&self) -> bool {
        self.section != "snapshots" && (self.may("update") || self.may("commit"))
    }

    /// What forms carry.
    pub fn csrf(&self) -> &str {
        self.operator.as_ref().and_then(|operator| operator.csrf.as_deref()).unwrap_or_default()
    }

    pub fn max_form_bytes(&self) -> usize {
        MAX_FORM_BYTES
    }

    /// Part of the address of the pages' files.
    pub fn version(&self) -> &'static str {
        env!("CARGO_PKG_VERSION")
    }

    pub fn notice(&self) -> Option<&str> {
        self.operator.as_ref()?.notice.as_deref()?.split(UNDO_LINK).next()
    }

    /// The address of the plan for undoing the change that the notice reports.
    pub fn undo_link(&self) -> Option<String> {
        let (_, query) = self.operator.as_ref()?.notice.as_deref()?.split_once(UNDO_LINK)?;
        Some(format!("/undo?{query}"))
    }

    pub fn name(&self) -> &str {
        self.operator.as_ref().map_or("", |operator| operator.name.as_str())
    }

    /// `None` unless policies apply to the user.
    pub fn caller(&self) -> Option<&Caller> {
        match &self.operator.as_ref()?.access {
            Access::Principal(_, caller) => Some(caller),
            Access::Unrestricted => None,
        }
    }

    pub fn display_name(&self) -> Option<&str> {
        self.caller()?.display_name()
    }

    pub fn session(&self) -> Option<&Session> {
        self.operator.as_ref()?.session.as_deref()
    }

    /// Whether the user has no role on any project.
    pub fn lacks_roles(&self) -> bool {
        self.operator.as_ref().is_some_and(|operator| operator.access.held_anywhere() == PermissionSet::default())
    }
}

#[derive(Template)]
#[template(path = "problem.html")]
struct Problem<'a> {
    frame: Frame,
    what: &'a str,
    is_denial: bool,
}

impl Failure {
    pub fn nothing() -> Self {
        Self::new(StatusCode::NOT_FOUND, "Page not found.")
    }

    /// As a page.
    pub fn page(&self, mut frame: Frame) -> Response {
        frame.title = self.status.canonical_reason().unwrap_or("Problem").to_owned();
        render(self.status, &Problem { frame, what: &self.text, is_denial: self.status == StatusCode::FORBIDDEN })
    }
}

/// A page.
pub fn render(status: StatusCode, page: &impl Template) -> Response {
    let html = match page.render() {
        Ok(html) => html,
        Err(error) => {
            tracing::error!(%error, "cannot render a console page");
            return respond(StatusCode::INTERNAL_SERVER_ERROR, TEXT, "Cannot render this page.\n");
        }
    };
    let mut answer = respond(status, HTML, html);
    let headers = answer.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(CONTENT_SECURITY_POLICY));
    headers.insert(header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY"));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    answer
}

/// Sends the browser to another page of the console.
pub fn see_other(path: &str) -> Response {
    let mut answer = respond(StatusCode::SEE_OTHER, TEXT, format!("See {path}\n"));
    let location = HeaderValue::from_str(path).unwrap_or_else(|_| HeaderValue::from_static("/"));
    answer.headers_mut().insert(header::LOCATION, location);
    answer
}
