//! Responses and failures that the console, the admin API and the probes share.

use axum::{body::Body, response::IntoResponse};
use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};

use crate::connector::ConnectorError;

pub type Response = http::Response<Body>;

pub const TEXT: &str = "text/plain; charset=utf-8";

/// Why a request failed.
#[derive(Debug, Clone)]
pub struct Failure {
    pub status: StatusCode,
    pub text: String,
}

impl Failure {
    pub fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into() }
    }

    pub fn not_ready() -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "The broker is not ready yet.")
    }

    pub fn bad(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }
}

/// Plain text. The failure is attached as an extension, so that middleware can render it as a page for browsers.
impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = respond(self.status, TEXT, format!("{}\n", self.text));
        response.extensions_mut().insert(self);
        response
    }
}

impl From<ConnectorError> for Failure {
    fn from(error: ConnectorError) -> Self {
        let status = match &error {
            ConnectorError::NotFound(_) => StatusCode::NOT_FOUND,
            ConnectorError::Exists(_) => StatusCode::CONFLICT,
            ConnectorError::Unavailable(_)
            | ConnectorError::Full(_)
            | ConnectorError::FanOut(_)
            | ConnectorError::NotDurable(_)
            | ConnectorError::Contended
            | ConnectorError::Closing => StatusCode::SERVICE_UNAVAILABLE,
            ConnectorError::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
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
pub fn respond(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response {
    let mut answer = Response::new(Body::from(Into::<Bytes>::into(body)));
    *answer.status_mut() = status;
    let headers = answer.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    answer
}
