//! The maximum age of a connection. A balancer of connections can move a client to a new node only when the client reconnects.
//!
//! A connection is retired by its first request after that age, and not by a timer. Closing an idle HTTP/1.1 connection would
//! race with the client's next request, and an idle connection is no load. Its StreamingPull streams end with it, so
//! that a subscriber's deliveries move to the same node as its acks.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use http::{Request, Version, header};
use rand::Rng;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use crate::{
    api::proxy::Proxy,
    connector::session::{LastRead, Retirement},
};

/// The `User-Agent` products that are tested to continue on a new connection after a GOAWAY. Many HTTP/2 clients do not: tonic,
/// httpx, grpclib and JDK 17's HttpClient fail a request, and grpc-js drops the connection at its next keepalive ping.
const TOLERATE_GOAWAY: [&str; 4] = ["grpc-go", "grpc-java-netty", "grpc-python", "grpc-python-asyncio"];

/// Keeps clients that connected together from reconnecting together.
const JITTER: f64 = 0.1;

/// The connections that are retired and still open, for example for a Pull. They do not count against `MAX_CONNECTIONS`, which
/// would keep out their replacements, but have an allowance of their own. While that is used up, old connections stay in service.
#[derive(Clone)]
pub(super) struct Retired {
    allowance: Arc<Semaphore>,
    limit: usize,
}

impl Retired {
    pub fn new(limit: usize) -> Self {
        let limit = limit.min(Semaphore::MAX_PERMITS);
        Self { allowance: Arc::new(Semaphore::new(limit)), limit }
    }

    pub fn count(&self) -> usize {
        self.limit - self.allowance.available_permits()
    }
}

pub(super) struct Age {
    pub opened_at: Instant,
    pub last_read: LastRead,
    expires_at: Option<Instant>,
    retired: Retired,
    /// Set once this connection is retired.
    permit: OnceLock<OwnedSemaphorePermit>,
    pub retirement: Arc<Retirement>,
}

impl Age {
    pub fn start(limit: Option<Duration>, retired: Retired) -> Self {
        let jittered = limit.map(|limit| limit.mul_f64(1.0 + rand::rng().random_range(-JITTER..JITTER)));
        let opened_at = Instant::now();
        let expires_at = jittered.map(|limit| opened_at + limit);
        Self { opened_at, last_read: LastRead::now(), expires_at, retired, permit: OnceLock::new(), retirement: Arc::default() }
    }

    /// Counts the connection as retired. Returns false if too many others are.
    pub fn retire(&self) -> bool {
        self.permit.get().is_some()
            || self.retired.allowance.clone().try_acquire_owned().is_ok_and(|permit| self.permit.set(permit).is_ok())
    }

    /// Whether the connection should accept no requests after this one.
    pub fn is_last_request<B>(&self, request: &Request<B>) -> bool {
        let is_old = self.expires_at.is_some_and(|at| Instant::now() >= at);
        is_old && (request.version() != Version::HTTP_2 || tolerates_goaway(request)) && self.retirement.is_safe()
    }
}

fn tolerates_goaway<B>(request: &Request<B>) -> bool {
    let agent = request.headers().get(header::USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    let mut products = agent.split(' ').filter_map(|product| product.split_once('/'));

    // A proxy that streams bodies cannot resend a request that crosses the GOAWAY. It picks a node for each request anyway.
    products.any(|(name, _)| TOLERATE_GOAWAY.contains(&name)) && Proxy::of(request).is_none()
}
