//! A push endpoint that runs a workload's handler.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpListener, sync::Notify, task::JoinHandle};

use super::{ledger::Ledger, workload::Outcome};
use crate::fixture::sink::Pushed;

pub struct Endpoint {
    pub url: String,
    shared: Arc<Shared>,
    listening: JoinHandle<()>,
}

struct Shared {
    ledger: Ledger,
    has_run: Notify,
    recovered: Notify,
}

impl Endpoint {
    pub async fn start(ledger: Ledger) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}/", listener.local_addr().expect("an address"));
        let shared = Arc::new(Shared { ledger, has_run: Notify::new(), recovered: Notify::new() });

        Self { url, listening: tokio::spawn(listen(listener, shared.clone())), shared }
    }

    /// Returns whether the handler has run since the last call, or does so within `wait`.
    pub async fn work(&self, wait: Duration) -> bool {
        tokio::time::timeout(wait, self.shared.has_run.notified()).await.is_ok()
    }

    /// Finishes the job that hangs.
    pub fn recover(&self) {
        self.shared.recovered.notify_one();
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.listening.abort();
    }
}

async fn listen(listener: TcpListener, shared: Arc<Shared>) {
    while let Ok((connection, _)) = listener.accept().await {
        let shared = shared.clone();
        let service = service_fn(move |request| respond(shared.clone(), request));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(connection), service));
    }
}

/// An error closes the connection without a response.
async fn respond(shared: Arc<Shared>, request: Request<Incoming>) -> io::Result<Response<Empty<Bytes>>> {
    let body = request.into_body().collect().await.map_err(io::Error::other)?.to_bytes();
    let outcome = shared.ledger.run(Pushed::text_of(&body).parse().expect("a message's number"), false);
    shared.has_run.notify_one();

    let mut response = Response::new(Empty::new());
    match outcome {
        Outcome::Success => {}
        Outcome::Failure => *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR,
        Outcome::Crash => return Err(io::Error::other("the handler crashed")),
        Outcome::Hang => shared.recovered.notified().await,
    }
    Ok(response)
}
