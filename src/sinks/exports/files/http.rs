//! The HTTP client for S3 and STS. It passes on only responses that mean success, and keeps error bodies out of the log.

use std::{error::Error, fmt, path::Path};

use async_trait::async_trait;
use base64::{Engine, engine::general_purpose::STANDARD};
use http::{HeaderValue, Method, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use md5::{Digest, Md5};
use object_store::{
    ClientOptions,
    client::{HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService},
};

use crate::{
    model::export::{Fault, FaultKind},
    sinks::exports::{CHECK_TIMEOUT, WRITE_TIMEOUT},
    tls,
};

const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// For a range of a backup archive, or a page of a listing.
const MAX_DOWNLOAD_BYTES: usize = 16 << 20;

/// The errors that AWS asks clients to retry, although their status is 200, 400 or 409.
const TRANSIENT_CODES: [&str; 9] = [
    "IDPCommunicationError",
    "InternalError",
    "OperationAborted",
    "PriorRequestNotComplete",
    "RequestLimitExceeded",
    "RequestTimeout",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
];

/// Whether a failed request can succeed later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::sinks::exports) enum Failure {
    Permanent,
    Transient,
    /// Either an outage, or a wrong address, certificate or web identity token.
    Ambiguous,
}

#[derive(Debug, Clone)]
pub(in crate::sinks::exports) struct Http(reqwest::Client);

/// A response that is not a success.
#[derive(Debug)]
struct Refusal {
    status: StatusCode,
    /// S3's error code, or our own explanation.
    cause: String,
    /// The rest of an error's body is dropped: after a wrong signature, it repeats the request with its session token.
    message: String,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the server returned {} {}", self.status.as_u16(), self.cause)
    }
}

impl Error for Refusal {}

/// The text of the first XML element with this name.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.trim())
}

impl Refusal {
    /// `None` for a success.
    fn of(method: &Method, status: StatusCode, body: &[u8]) -> Option<Self> {
        if method == Method::GET && status == StatusCode::PARTIAL_CONTENT {
            return None;
        }

        let body = String::from_utf8_lossy(body);
        let is_code = |code: &&str| code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'.');
        let cause = match (status.as_u16(), element(&body, "Code").filter(is_code)) {
            // The completion of an upload can fail after its status has been sent.
            (200, Some(code)) if method == Method::POST && body.contains("<Error") => code,
            // A gateway can answer with a page of its own. S3's response to an upload has no body.
            (200 | 201 | 204, _) if method != Method::PUT || body.trim().is_empty() => return None,
            (_, Some(code)) => code,
            (200..300, None) => "without confirming the upload",
            (300..400, None) => "and redirects are not followed; check the endpoint and the region",
            _ => status.canonical_reason().unwrap_or_default(),
        };
        Some(Self { status, cause: cause.into(), message: element(&body, "Message").unwrap_or_default().into() })
    }

    fn is_transient(&self) -> bool {
        matches!(self.status.as_u16(), 408 | 429 | 500 | 502..) || TRANSIENT_CODES.contains(&self.cause.as_str())
    }
}

/// Classifies an error of this client, or of a library that used it.
pub(super) fn failure(error: &(dyn Error + 'static)) -> Failure {
    let causes = || std::iter::successors(Some(error), |error| (*error).source());
    match causes().find_map(|cause| cause.downcast_ref::<Refusal>()) {
        Some(refusal) if refusal.is_transient() => Failure::Transient,
        // STS also returns this when it cannot fetch the identity provider's keys.
        Some(refusal) if refusal.cause == "InvalidIdentityToken" => Failure::Ambiguous,
        None if causes().any(|cause| cause.is::<reqwest::Error>()) => Failure::Ambiguous,
        _ => Failure::Permanent,
    }
}

/// Finds the cause of an error of this client, or of a library that used it.
pub(super) fn fault(error: &(dyn Error + 'static)) -> Fault {
    let causes = || std::iter::successors(Some(error), |error| (*error).source());
    if let Some(refusal) = causes().find_map(|cause| cause.downcast_ref::<Refusal>()) {
        let kind = match (refusal.status.as_u16(), refusal.cause.as_str()) {
            (401 | 403, _) | (_, "ExpiredToken" | "InvalidToken" | "ExpiredTokenException" | "InvalidIdentityToken") => {
                FaultKind::PermissionDenied
            }
            (404, _) => FaultKind::NotFound,
            _ => FaultKind::Unavailable,
        };
        return kind.because(refusal).quoting(&refusal.message);
    }
    let innermost = causes().last().map(ToString::to_string).unwrap_or_default();
    if causes().any(|cause| cause.is::<reqwest::Error>()) {
        return FaultKind::Unavailable.because(format!("the request failed: {innermost}"));
    }
    FaultKind::Unavailable.because("the response is not that of an S3 store").quoting(&innermost)
}

/// The kind tells the library whether to retry. Uploads are idempotent.
fn interrupted(error: reqwest::Error) -> HttpError {
    HttpError::new(HttpErrorKind::Interrupted, error.without_url())
}

/// A bucket with Object Lock requires a checksum, and this is the only one that every store accepts.
async fn content_md5(mut body: HttpRequestBody) -> Option<HeaderValue> {
    let mut digest = Md5::new();
    while let Some(frame) = body.frame().await {
        digest.update(frame.ok()?.data_ref()?);
        tokio::task::yield_now().await;
    }
    STANDARD.encode(digest.finalize()).try_into().ok()
}

/// Some servers, such as rclone's, send a range with the status 200. The library compares `Content-Range` with its request.
fn accept_as_range(response: &mut http::response::Parts) -> Result<(), HttpError> {
    if !response.headers.contains_key(header::CONTENT_RANGE) {
        let cause = "and ignores ranges; download the archive with another tool, and restore the file".into();
        return Err(HttpError::new(HttpErrorKind::Unknown, Refusal { status: response.status, cause, message: String::new() }));
    }

    response.status = StatusCode::PARTIAL_CONTENT;
    Ok(())
}

impl Http {
    pub fn new(ca_file: Option<&Path>) -> Result<Self, String> {
        let builder = tls::store_client(ca_file.unwrap_or(Path::new("")))
            .map_err(|error| error.to_string())?
            .connect_timeout(CHECK_TIMEOUT / 3)
            .timeout(WRITE_TIMEOUT);
        builder.build().map(Self).map_err(|error| error.to_string())
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut head, body) = request.into_parts();
        if head.method == Method::PUT
            && let Some(checksum) = content_md5(body.clone()).await
        {
            head.headers.insert("content-md5", checksum);
        }
        let body = body.as_bytes().cloned().map_or_else(|| reqwest::Body::wrap(body), reqwest::Body::from);
        let asks_for_range = head.headers.contains_key(header::RANGE);
        let request = self.0.request(head.method.clone(), head.uri.to_string()).headers(head.headers).body(body);
        let (mut response, body) = http::Response::from(request.send().await.map_err(interrupted)?).into_parts();
        if asks_for_range && response.status == StatusCode::OK {
            accept_as_range(&mut response)?;
        }

        let limit = if head.method == Method::GET { MAX_DOWNLOAD_BYTES } else { MAX_RESPONSE_BYTES };
        let body = Limited::new(body, limit).collect().await;
        let body = body.map_err(|error| HttpError::new_boxed(HttpErrorKind::Interrupted, error))?.to_bytes();
        match Refusal::of(&head.method, response.status, &body) {
            None => Ok(HttpResponse::from_parts(response, body.into())),
            Some(refusal) => {
                let kind = if refusal.is_transient() { HttpErrorKind::Interrupted } else { HttpErrorKind::Unknown };
                Err(HttpError::new(kind, refusal))
            }
        }
    }
}
