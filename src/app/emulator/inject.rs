//! Applies fault rules in front of a gRPC service. REST requests are transcoded first, so they pass through here too.

use std::{
    convert::Infallible,
    io::Read,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
use flate2::read::{GzDecoder, ZlibDecoder};
use futures::{StreamExt, stream};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use prost::Message;
use tonic::{Status, body::Body, codegen::BoxFuture, server::NamedService};
use tower::Service;

use super::faults::Faults;
use crate::{api::status::with_details, model::limits::MAX_REQUEST_BYTES};

/// The compression flag and the length that precede a gRPC message.
const HEADER_BYTES: usize = 5;

#[derive(Clone)]
pub struct Injector<S> {
    pub service: S,
    pub faults: Arc<Faults>,
}

impl<S: NamedService> NamedService for Injector<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Injector<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if !self.faults.has_rule_for(method(request.uri().path())) {
            return Box::pin(self.service.call(request));
        }
        let Self { mut service, faults } = self.clone();
        Box::pin(async move {
            match inject(&faults, request).await {
                Ok(request) => service.call(request).await,
                Err(status) => Ok(status.into_http()),
            }
        })
    }
}

fn method(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// Returns the request unchanged, after any delay. A malformed request matches no rule, and the service rejects it.
async fn inject(faults: &Faults, request: Request<Body>) -> Result<Request<Body>, Status> {
    let (parts, mut body) = request.into_parts();
    let start = read_first_message(&mut body).await?;
    let method = method(parts.uri.path());
    if let Some(resource) = unframe(&start, &parts.headers).and_then(|message| resource(method, message))
        && let Some(fault) = faults.take_fault(method, &resource)
    {
        tokio::time::sleep(fault.delay).await;
        if let Some(code) = fault.error {
            return Err(with_details(code, format!("A fault rule of the emulator failed this {method} request.")));
        }
    }
    let frames = stream::iter([Ok(Frame::data(start))]).chain(BodyStream::new(body));
    Ok(Request::from_parts(parts, Body::new(StreamBody::new(frames))))
}

fn message_end(start: &[u8]) -> Option<usize> {
    let [_, length @ ..] = *start.first_chunk::<HEADER_BYTES>()?;
    Some(HEADER_BYTES + u32::from_be_bytes(length) as usize)
}

/// Reads until the first message is complete or known to be too large.
async fn read_first_message(body: &mut Body) -> Result<Bytes, Status> {
    let mut start = BytesMut::new();
    while message_end(&start).is_none_or(|end| start.len() < end && end <= HEADER_BYTES + MAX_REQUEST_BYTES) {
        let Some(frame) = body.frame().await else { break };
        start.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    Ok(start.freeze())
}

fn unframe(start: &Bytes, headers: &HeaderMap) -> Option<Bytes> {
    let message = start.get(HEADER_BYTES..message_end(start)?)?;
    if start[0] == 0 {
        return Some(start.slice_ref(message));
    }
    let decoder: Box<dyn Read + '_> = match headers.get("grpc-encoding")?.as_bytes() {
        b"gzip" => Box::new(GzDecoder::new(message)),
        b"deflate" => Box::new(ZlibDecoder::new(message)),
        _ => return None,
    };
    let mut decompressed = Vec::new();
    decoder.take(MAX_REQUEST_BYTES as u64).read_to_end(&mut decompressed).ok()?;
    Some(decompressed.into())
}

/// Field 1 of each request is the name of its resource or project, or in an update the resource itself.
#[derive(Message)]
struct Subject {
    #[prost(bytes = "bytes", tag = "1")]
    value: Bytes,
}

#[derive(Message)]
struct NewSchema {
    #[prost(string, tag = "1")]
    parent: String,
    #[prost(string, tag = "3")]
    id: String,
}

fn resource(method: &str, mut message: Bytes) -> Option<String> {
    if method == "CreateSchema" {
        return NewSchema::decode(message).ok().map(|schema| format!("{}/schemas/{}", schema.parent, schema.id));
    }
    if method.starts_with("Update") {
        message = Subject::decode(message).ok()?.value;
    }
    String::from_utf8(Subject::decode(message).ok()?.value.into()).ok()
}
