//! Sends each request where it belongs: gRPC to its service, everything else to REST.

mod admission;
mod browsers;
mod cors;
mod issuer;
mod services;

use std::{
    convert::Infallible,
    future::ready,
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use axum::response::IntoResponse;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use tonic::{body::Body, codegen::BoxFuture};
use tower::{Layer, Service, service_fn};
use tower_http::cors::CorsLayer;

pub use self::services::{Services, within};
use self::{
    browsers::BrowserGuard,
    cors::cors,
    services::{Grpc, Shared},
};
use crate::{
    api::{
        admission::with_reservation,
        rest::{self, Rest, SetupError},
    },
    auth::{Authenticator, Peer},
    budget::Pools,
    connector::OutageDetector,
    model::addresses::{ADDRESSES_PATH, Addresses},
    server::{
        body::{self, Client},
        connection::HEADER_LIST_BYTES,
        exchange,
        overload::PublishBody,
    },
    settings::Config,
    telemetry::requests::Requests,
};

/// The eventual answer.
pub type Answer = BoxFuture<Response<Body>, Infallible>;

/// Where requests go; cheap to clone.
#[derive(Clone)]
pub struct Dispatch {
    grpc: Grpc,
    rest: Rest<Grpc>,
    authenticator: Arc<Authenticator>,
    pub(super) pools: Arc<Pools>,
    peer: Arc<Peer>,
    client: Arc<Client>,
    /// Says which pages browsers may let call; none for only those of this server itself.
    cors: Option<CorsLayer>,
    browser_guard: Option<Arc<BrowserGuard>>,
    addresses: Option<Addresses>,
    outages: Arc<OnceLock<OutageDetector>>,
}

impl Dispatch {
    /// Serves `early` at once, counts every call in `requests`, and answers the rest with UNAVAILABLE until [`open`](Self::open).
    /// Browsers let pages of these origins call REST: `*` alone stands for all.
    /// Where calls are `traced`, what their callers say of that is listened to.
    ///
    /// # Errors
    /// When the API's descriptors are faulty.
    pub fn new(
        early: Services,
        authenticator: Arc<Authenticator>,
        requests: Arc<Requests>,
        pools: Arc<Pools>,
        cors_origins: &[String],
        traced: bool,
    ) -> Result<Self, SetupError> {
        let grpc = Grpc { shared: Arc::new(Shared { early, requests, traced, late: OnceLock::new(), issuer: OnceLock::new() }) };
        let rest = rest::service(grpc.clone())?;
        let cors = cors(cors_origins);
        Ok(Self {
            rest,
            grpc,
            authenticator,
            pools,
            peer: Arc::default(),
            client: Arc::default(),
            cors,
            browser_guard: None,
            addresses: None,
            outages: Arc::default(),
        })
    }

    /// Rejects the REST requests that web pages must not make of a node with these settings.
    pub(super) fn with_browser_guard(self, config: &Config) -> Self {
        Self { browser_guard: BrowserGuard::new(config).map(Arc::new), ..self }
    }

    /// Lets commands on this host find the admin endpoint through the API port.
    pub fn with_addresses(self, port: u16, admin: Option<SocketAddr>) -> Self {
        Self { addresses: Some(Addresses { port, admin }), ..self }
    }

    /// The same for the requests of one connection.
    pub fn for_peer(&self, peer: Peer) -> Self {
        Self { peer: Arc::new(peer), ..self.clone() }
    }

    /// Describes the connection. gRPC requests carry its address as an extension.
    pub(super) fn with_client(self, client: Client) -> Self {
        Self { client: Arc::new(client), ..self }
    }

    /// From now on the documents of this issuer are served.
    pub fn publish(&self, issuer: Arc<crate::sinks::push::Issuer>) {
        let _ = self.grpc.shared.issuer.set(issuer);
    }

    /// From now on connections are retired while the node is cut off from its broker.
    pub(crate) fn follow_outages(&self, outages: OutageDetector) {
        let _ = self.outages.set(outages);
    }

    pub(super) fn outages(&self) -> Option<&OutageDetector> {
        self.outages.get()
    }

    /// From now on everything is served.
    pub fn open(&self, late: Services) {
        let _ = self.grpc.shared.late.set(late);
    }
}

impl hyper::service::Service<Request<Incoming>> for Dispatch {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Answer;

    fn call(&self, request: Request<Incoming>) -> Answer {
        let Some(cors) = &self.cors else { return self.route(request) };
        let dispatch = self.clone();
        // Questions of browsers are answered here, before anybody is asked who calls: they come without credentials.
        Box::pin(cors.layer(service_fn(move |request| dispatch.route(request))).call(request))
    }
}

impl Dispatch {
    fn route(&self, mut request: Request<Incoming>) -> Answer {
        // Over HTTP/2 the connection itself sees to it.
        if request.version() != Version::HTTP_2 && header_bytes(request.headers()) > HEADER_LIST_BYTES as usize {
            return plain(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "The headers of the request are too large.\n");
        }
        if crate::sinks::push::has_page(request.uri().path())
            && [http::Method::GET, http::Method::HEAD].contains(request.method())
        {
            return issuer::issuer_page(self.grpc.shared.issuer.get().cloned(), request.uri().path().to_owned());
        }
        let grpc = is_grpc(request.headers().get(header::CONTENT_TYPE));
        if !grpc && let Some(Err(status)) = self.browser_guard.as_ref().map(|guard| guard.check(&request)) {
            return Box::pin(ready(Ok(self.rest.refuse(&status, request.uri(), request.headers()))));
        }
        if !grpc
            && request.uri().path() == ADDRESSES_PATH
            && self.client.address.is_some_and(|address| address.ip().to_canonical().is_loopback())
            && let Some(addresses) = self.addresses
        {
            return Box::pin(ready(Ok(axum::Json(addresses).into_response().map(Body::new))));
        }
        if !grpc && exchange::PATHS.contains(&request.uri().path()) {
            let address = self.client.address.map(|address| address.ip().to_canonical());
            return Box::pin(exchange::answer(self.authenticator.clone(), address, request));
        }
        if grpc && request.version() != Version::HTTP_2 {
            // The end of a gRPC answer, its status, is a trailer, which HTTP/1 clients do not look for.
            return plain(StatusCode::HTTP_VERSION_NOT_SUPPORTED, "gRPC needs HTTP/2.\n");
        }
        if grpc && let Some(address) = self.client.address {
            request.extensions_mut().insert(address);
        }
        // For the audit log. A `SocketAddr` would mark a connection that can carry streams.
        if !grpc && let Some(address) = self.client.address {
            request.extensions_mut().insert(address.ip());
        }
        let (request, reservation) = body::count(request, grpc, self.client.clone(), &self.pools);
        let request = if reservation.is_publish() {
            request.map(|body| Body::new(PublishBody::new(body, reservation.clone())))
        } else {
            request.map(Body::new)
        };
        Box::pin(with_reservation(reservation, self.admit(grpc, request)))
    }

    fn forward(&self, grpc: bool, request: Request<Body>) -> Answer {
        if !grpc
            && let Some(routes) = self.grpc.shared.late.get().and_then(|late| late.routes.as_ref())
            && !(request.uri().path() == "/" || ["/v1", "/v3/"].iter().any(|prefix| request.uri().path().starts_with(prefix)))
        {
            let response = routes.clone().call(request);
            return Box::pin(async move { response.await.map(|response| response.map(Body::new)) });
        }
        if grpc { self.grpc.clone().call(request) } else { self.rest.clone().call(request) }
    }
}

/// True for `application/grpc`, with a `+format` or parameters, but not for `application/grpc-web`, which is another
/// protocol.
fn is_grpc(content_type: Option<&HeaderValue>) -> bool {
    const GRPC: &[u8] = b"application/grpc";
    content_type.map(HeaderValue::as_bytes).is_some_and(|value| {
        value.len() >= GRPC.len()
            && value[..GRPC.len()].eq_ignore_ascii_case(GRPC)
            && matches!(value.get(GRPC.len()), None | Some(b'+' | b';' | b' '))
    })
}

/// The size of headers as HTTP/2 counts it.
fn header_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum()
}

/// An answer for people.
fn plain(status: StatusCode, text: &'static str) -> Answer {
    let mut answer = Response::new(Body::new(text.to_owned()));
    *answer.status_mut() = status;
    Box::pin(ready(Ok(answer)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_is_told_from_its_relatives() {
        for (content_type, expected) in [
            (Some("application/grpc"), true),
            (Some("application/grpc+proto"), true),
            (Some("application/grpc;charset=utf-8"), true),
            (Some("Application/GRPC"), true),
            (Some("application/grpc-web"), false),
            (Some("application/grpc-web+proto"), false),
            (Some("application/json"), false),
            (Some("application/gr"), false),
            (None, false),
        ] {
            let value = content_type.map(HeaderValue::from_static);
            assert_eq!(is_grpc(value.as_ref()), expected, "{content_type:?}");
        }
    }
}
