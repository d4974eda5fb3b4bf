//! The REST surface: one transcoder for every method, driven by the `google.api.http` options of the descriptors.
//!
//! A JSON request becomes the protobuf request that a gRPC client would send, and goes to the same gRPC services within the
//! process; the answer becomes JSON. Validators, interceptors and errors are thereby shared. Only the response to a Pull has
//! code of its own, for speed.
//!
//! There are no CORS headers here: the server adds them where it is told to.

mod body;
mod call;
mod error;
mod json;
mod pulled;
mod query;
mod routes;
mod selection;
mod shape;
mod syntax;
mod template;

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};
use http_body_util::Full;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions, Value};
use serde::Serialize;
use tonic::{Status, body::Body};
use tower::{BoxError, Service};

use self::{
    query::Format,
    routes::{Binding, BodyBinding, Routes},
    selection::Selection,
};
use super::{
    admission::{current_reservation, exhausted},
    grpc::delivery::Transcoded,
    proto::FILE_DESCRIPTOR_SET,
};
use crate::{
    budget::{CHUNK_BYTES, Chunks, Exhausted, RequestKind, Transfer},
    connector::pull::Receipt,
    model::text::clipped,
};

pub(super) use self::body::offload;
pub use self::{routes::SetupError, shape::Shape};

/// What the root path answers; tools look for it to see whether the server is up.
const ROOT_ANSWER: &str = "Ok";
/// Lets a POST stand for another verb where only POST can be sent, or where a query is too long for a GET.
const METHOD_OVERRIDE: &str = "x-http-method-override";
/// A query in a body may be as long as one in a URI.
const MAX_FORM_BYTES: usize = 64 * 1024;
/// The `fields` parameter, which is parsed into a tree of up to 300 times its size.
const MAX_SELECTION_BYTES: usize = 2048;

/// A service that answers with an HTTP response and does not fail.
type Answer = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

/// Builds the REST service over gRPC services, such as `tonic::service::Routes`, with whatever layers they have.
///
/// Errors if the descriptors the server was built with are faulty.
pub fn service<S>(grpc: S) -> Result<Rest<S>, SetupError> {
    Ok(Rest { routes: Arc::new(Routes::from_descriptors(FILE_DESCRIPTOR_SET)?), grpc })
}

/// See [`service`].
#[derive(Debug, Clone)]
pub struct Rest<S> {
    routes: Arc<Routes>,
    grpc: S,
}

impl<S, B> Service<Request<B>> for Rest<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Error: Into<BoxError>,
    S::Future: Send,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Answer;

    /// Always ready: the gRPC services are waited for within the call.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Answer {
        let Self { routes, grpc } = self.clone();
        Box::pin(async move { Ok(respond(routes, grpc, request).await) })
    }
}

impl<S> Rest<S> {
    /// The answer to a request that is refused before it is read.
    pub fn refuse(&self, status: &Status, uri: &http::Uri, headers: &HeaderMap) -> Response<Body> {
        let style = Style { format: query::format(uri.query().unwrap_or_default()), gzip: body::accepts_gzip(headers) };
        error_response(&self.routes, status, style)
    }
}

fn error_response(routes: &Routes, status: &Status, style: Style) -> Response<Body> {
    let envelope = error::envelope(routes.pool(), status);
    let text = to_json(&envelope, style.format).unwrap_or_default();
    json_response(error::http_status(status.code()), style.finish(text))
}

/// Answers one request.
async fn respond<S, B>(routes: Arc<Routes>, grpc: S, request: Request<B>) -> Response<Body>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Error: Into<BoxError>,
    B: http_body::Body<Data = Bytes> + Send,
    B::Error: Into<BoxError>,
{
    if request.uri().path() == "/" && [Method::GET, Method::HEAD].contains(request.method()) {
        return response(StatusCode::OK, "text/plain; charset=utf-8", ROOT_ANSWER.into());
    }
    let style =
        Style { format: query::format(request.uri().query().unwrap_or_default()), gzip: body::accepts_gzip(request.headers()) };
    match transcode(&routes, grpc, request, style).await {
        Ok(response) => response,
        Err(status) => error_response(&routes, &status, style),
    }
}

/// Calls the method that a request is bound to and converts its answer.
async fn transcode<S, B>(routes: &Arc<Routes>, grpc: S, request: Request<B>, style: Style) -> Result<Response<Body>, Status>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Error: Into<BoxError>,
    B: http_body::Body<Data = Bytes> + Send,
    B::Error: Into<BoxError>,
{
    let (mut parts, body) = request.into_parts();
    let verb = verb(&parts);
    let Some((route, values)) = routes.find(&verb, parts.uri.path()) else {
        let (verb, path) = (clipped(verb.as_str()), clipped(parts.uri.path()));
        return Err(Status::not_found(format!("Method not found: {verb} {path} is not part of this API.")));
    };
    let values = values.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let encoding = body::encoding(&parts.headers)?;
    let mut body = body::read(body, &parts.headers).await?;
    let mut query = parts.uri.query().unwrap_or_default().to_owned();
    if verb == Method::GET && parts.method == Method::POST && is_form(&parts.headers) {
        // A GET in the clothes of a POST has its query in the body.
        let form = body::decode(std::mem::take(&mut body), encoding)?;
        if form.len() > MAX_FORM_BYTES {
            return Err(Status::invalid_argument(format!("The query has more than {MAX_FORM_BYTES} bytes.")));
        }
        query = format!("{query}&{}", String::from_utf8_lossy(&form));
    }

    let fields = query::fields(&query);
    if fields.len() > MAX_SELECTION_BYTES {
        return Err(Status::invalid_argument(format!("Invalid field selection: it has more than {MAX_SELECTION_BYTES} bytes.")));
    }
    let selection = Selection::parse(&fields)
        .map_err(|at| Status::invalid_argument(format!("Invalid field selection: syntax error at '{}'.", clipped(&at))))?;
    if let Some(path) = selection.unknown_in(&route.output) {
        return Err(Status::invalid_argument(format!("Invalid field selection: the response has no '{}'.", clipped(&path))));
    }
    let (binding, input, output) = (Arc::clone(&route.binding), route.input.clone(), route.output.clone());
    // A compressed body may be of any size.
    let bytes = if encoding == body::Encoding::Identity { body.len() } else { usize::MAX };
    let reservation = current_reservation();
    let framed = body::offload(bytes, move || {
        let body = body::decode(body, encoding)?;
        if let Some(reservation) = reservation {
            reservation.grow(body.len(), || None).map_err(|error| exhausted(&error))?;
        }
        let request = read_request(&input, &binding, values, &query, &body)?;
        call::frame(&request)
    })
    .await?;
    let transcoded = Transcoded::default();
    parts.extensions.insert(transcoded.clone());
    let answer = call::unary(grpc, route.grpc_path.clone(), parts, framed).await?;
    let convert = move |answer| Ok(style.finish(write_response(output, answer, style.format, &selection)?));
    let text = body::offload(answer.len(), move || convert(answer)).await?;
    let receipt = transcoded.0.lock().take();
    success(text, receipt, verb == Method::GET)
}

/// A large response holds a permit until the client has read it: that of its messages, or else a new one. Only a request that has
/// changed nothing is rejected for lack of one.
fn success(text: Text, mut receipt: Option<Receipt>, is_read_only: bool) -> Result<Response<Body>, Status> {
    let mut permit = receipt.as_mut().and_then(|receipt| receipt.permit.take());
    let sent = move || receipt.iter().for_each(Receipt::sent);
    let body = text.body.clone();
    let response = json_response(StatusCode::OK, text);
    if body.len() <= CHUNK_BYTES {
        sent();
        return Ok(response);
    }
    if let Some(reservation) = current_reservation().filter(|_| permit.is_none()) {
        let own = permit.insert(reservation.pools().requests.account(&reservation.owner()).for_peer().permit());
        if is_read_only && !own.try_resize(body.len()) {
            return Err(exhausted(&Exhausted(RequestKind::Other)));
        }
    }
    Ok(response.map(|_| Body::new(Transfer::new(Chunks::copy_of(&body), permit, sent))))
}

/// The verb of a request, after the override.
fn verb(parts: &Parts) -> Method {
    let other = parts.headers.get(METHOD_OVERRIDE).filter(|_| parts.method == Method::POST);
    other.and_then(|other| Method::from_bytes(other.as_bytes()).ok()).unwrap_or_else(|| parts.method.clone())
}

fn is_form(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/x-www-form-urlencoded"))
}

/// Puts a request together. The body wins over the query, the path over both.
fn read_request(
    input: &MessageDescriptor,
    binding: &Binding,
    values: Vec<String>,
    query: &str,
    body: &[u8],
) -> Result<DynamicMessage, Status> {
    let mut message = DynamicMessage::new(input.clone());
    query::read(&mut message, query).map_err(error::bad_request)?;
    let target = match &binding.body {
        BodyBinding::Message => Some(&mut message),
        BodyBinding::Field(_) if body.is_empty() => None,
        BodyBinding::Field(field) => message.get_field_mut(field).as_message_mut(),
    };
    if let Some(target) = target {
        json::read_body(target, body).map_err(error::bad_request)?;
    }
    for (way, value) in binding.path_fields.iter().zip(values) {
        let Some((last, outer)) = way.split_last() else { continue };
        let inner = outer.iter().try_fold(&mut message, |message, field| message.get_field_mut(field).as_message_mut());
        if let Some(inner) = inner {
            inner.set_field(last, Value::String(value));
        }
    }
    Ok(message)
}

/// The answer of a method as JSON. Fields with their default are left out, 64-bit integers are strings.
fn write_response(output: MessageDescriptor, answer: Bytes, format: Format, selection: &Selection) -> Result<Vec<u8>, Status> {
    let fault = |text: String| {
        tracing::error!("cannot convert a response to JSON: {text}");
        Status::internal("The response could not be read.")
    };
    if output.full_name() == pulled::TYPE_NAME && selection.is_everything() {
        return pulled::to_json(answer, format).map_err(|error| fault(error.to_string()));
    }

    let message = DynamicMessage::decode(output, answer).map_err(|error| fault(error.to_string()))?;
    let options = SerializeOptions::new().use_enum_numbers(format.enum_numbers);
    let message = Serialized { message, options };
    if selection.is_everything() {
        return to_json(&message, format).map_err(|error| fault(error.to_string()));
    }
    let mut value = serde_json::to_value(message).map_err(|error| fault(error.to_string()))?;
    selection.keep(&mut value);
    to_json(&value, format).map_err(|error| fault(error.to_string()))
}

/// A message together with the way to write it.
struct Serialized {
    message: DynamicMessage,
    options: SerializeOptions,
}

impl Serialize for Serialized {
    fn serialize<W: serde::Serializer>(&self, serializer: W) -> Result<W::Ok, W::Error> {
        self.message.serialize_with_options(serializer, &self.options)
    }
}

fn to_json(value: &impl Serialize, format: Format) -> serde_json::Result<Vec<u8>> {
    if format.one_line {
        return serde_json::to_vec(value);
    }
    let mut text = serde_json::to_vec_pretty(value)?;
    text.push(b'\n');
    Ok(text)
}

/// How an answer is written.
#[derive(Debug, Clone, Copy)]
struct Style {
    format: Format,
    gzip: bool,
}

/// A finished body.
struct Text {
    body: Bytes,
    gzip: bool,
}

impl Style {
    fn finish(self, text: Vec<u8>) -> Text {
        match self.gzip.then(|| body::gzip(&text)).flatten() {
            Some(body) => Text { body, gzip: true },
            None => Text { body: text.into(), gzip: false },
        }
    }
}

fn json_response(status: StatusCode, text: Text) -> Response<Body> {
    let mut response = response(status, "application/json; charset=UTF-8", text.body);
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    if text.gzip {
        response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

fn response(status: StatusCode, content_type: &'static str, body: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(body)));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("private"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

#[cfg(test)]
mod tests;
