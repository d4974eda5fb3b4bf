//! The HTTP server of the admin address.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    extract::{RawQuery, State},
    routing::get,
};
use http::{HeaderMap, Request, StatusCode};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};
use tokio_util::either::Either;
use tower::{BoxError, ServiceExt};
use tower_http::{CompressionLevel, compression::CompressionLayer};

use super::{
    peer::Peer,
    response::{Failure, Response, TEXT, respond},
};
use crate::{
    admin::{
        Admin,
        access::Access,
        api,
        auth::{self, operators::Operator},
        console,
    },
    telemetry::exposition,
    tls::{Acceptor, PeerName},
    util::proxy_protocol::Balancers,
};

/// Connections at a time: some scrapers, some probes, some people.
const MAX_CONNECTIONS: usize = 64;
/// The same for `CONSOLE_ADDRESS`, where each browser keeps up to six open.
const MAX_CONSOLE_CONNECTIONS: usize = 1024;
/// Time for a request's head, also between two requests of a connection.
const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause after a connection could not be taken, as when files run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

const JSON: &str = "application/json";

impl Admin {
    /// Answers on the listener for as long as this is polled.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) {
        self.accept(listener, false).await;
    }

    /// The same for `CONSOLE_ADDRESS`.
    pub(crate) async fn serve_console(self: Arc<Self>, listener: TcpListener) {
        self.accept(listener, true).await;
    }

    async fn accept(self: Arc<Self>, listener: TcpListener, is_on_console_address: bool) {
        *self.is_serving.lock() = true;
        if let Some(connector) = self.connector() {
            connector.monitor.enable();
        }

        let mut router = Router::new();
        if !is_on_console_address {
            router = router.route("/metrics", get(metrics).layer(CompressionLayer::new().quality(CompressionLevel::Fastest)));
        }
        let router = router
            .route("/drained", get(drained))
            .route("/livez", get(|| async { respond(StatusCode::OK, TEXT, "Ok\n") }))
            .route("/readyz", get(readiness))
            .nest(api::PREFIX, api::routes(&self))
            .merge(console::routes(&self))
            .with_state(self.clone());

        let room = Arc::new(Semaphore::new(if is_on_console_address { MAX_CONSOLE_CONNECTIONS } else { MAX_CONNECTIONS }));
        loop {
            // The semaphore is never closed.
            let Ok(place) = room.clone().acquire_owned().await else { return };
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let (balancers, tls) = (self.observed.balancers.clone(), self.observed.tls.admin.clone());
            let connection = serve_connection(stream, balancers, is_on_console_address, tls, router.clone());
            crate::util::task::spawn(async move {
                if let Err(error) = connection.await {
                    tracing::debug!(%error, "admin connection failed");
                }
                drop(place);
            });
        }
    }
}

/// Not `axum::serve`, which has neither TLS nor a timeout for request headers.
async fn serve_connection(
    mut stream: TcpStream,
    balancers: Balancers,
    is_on_console_address: bool,
    tls: Option<Acceptor>,
    router: Router,
) -> Result<(), BoxError> {
    let client = balancers.client(&mut stream).await?;
    let address = client.ip().to_canonical();

    let stream = match &tls {
        Some(tls) => Either::Left(tls.handshakes.run(stream, client, |stream| tls.accept(stream)).await?),
        None => Either::Right(stream),
    };

    let certificate = match &stream {
        Either::Left(stream) => stream.get_ref().1.peer_certificates().and_then(|chain| chain.first()).and_then(PeerName::of),
        Either::Right(_) => None,
    };
    let credentials = Arc::new(crate::auth::Peer::new(certificate.as_ref().map(|name| name.0.as_str())).at(Some(address)));
    let peer = Peer { address, tls: tls.is_some(), is_on_console_address, credentials };

    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(peer.clone());
        router.clone().oneshot(request)
    });
    let mut protocol = http1::Builder::new();
    protocol.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT);
    Ok(protocol.serve_connection(TokioIo::new(stream), service).await?)
}

async fn metrics(State(admin): State<Arc<Admin>>) -> Response {
    respond(StatusCode::OK, exposition::CONTENT_TYPE, admin.metrics().await)
}

async fn drained(
    State(admin): State<Arc<Admin>>,
    Extension(peer): Extension<Peer>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Result<Response, Failure> {
    // On the admin address, `/metrics` shows the same counts to everyone.
    let access = if peer.is_on_console_address {
        Operator::access_of(auth::admit(&admin, &headers, &peer).await?.as_ref())
    } else {
        Access::Unrestricted
    };

    let (status, body) = admin.drained(&query.unwrap_or_default(), &access).await;
    Ok(respond(status, JSON, body + "\n"))
}

async fn readiness(State(admin): State<Arc<Admin>>) -> Response {
    if (admin.ready)().await {
        respond(StatusCode::OK, TEXT, "Ok\n")
    } else {
        respond(StatusCode::SERVICE_UNAVAILABLE, TEXT, "Not serving.\n")
    }
}
