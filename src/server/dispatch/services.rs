//! The gRPC services by name, which REST calls too.

use std::{
    convert::Infallible,
    future::ready,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use http::{HeaderValue, Request, Response};
use tonic::{Status, body::Body, server::NamedService};
use tower::Service;

use super::Answer;
use crate::{
    api::rest::{self, SetupError},
    model::text::clipped,
    telemetry::{
        self,
        requests::{Call, Requests},
    },
};

/// A gRPC service with its type forgotten.
pub(super) trait Serve: Send + Sync {
    fn run(&self, request: Request<Body>, counted: Call) -> Answer;
}

impl<S> Serve for S
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + Sync + 'static,
    S::Future: Send + 'static,
{
    fn run(&self, request: Request<Body>, counted: Call) -> Answer {
        // Generated services are always ready, and their clones share everything.
        let answer = Service::call(&mut self.clone(), request);
        Box::pin(async move {
            let answer = answer.await?;
            // An answer that begins with a status has nothing else; all others begin well.
            counted.answer(answer.headers().get("grpc-status").map(HeaderValue::as_bytes));
            Ok(answer)
        })
    }
}

/// gRPC services by name.
#[derive(Default)]
pub struct Services {
    services: Vec<(&'static str, Box<dyn Serve>)>,
    pub(super) routes: Option<axum::Router>,
}

impl Services {
    /// Adds a generated service.
    pub fn with<S>(mut self, service: S) -> Self
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + Sync + 'static,
        S: NamedService,
        S::Future: Send + 'static,
    {
        self.services.push((S::NAME, Box::new(service)));
        self
    }

    /// Adds plain HTTP routes outside the REST API.
    pub fn with_routes(self, routes: axum::Router) -> Self {
        Self { routes: Some(routes), ..self }
    }

    pub(super) fn find(&self, name: &str) -> Option<&dyn Serve> {
        // A handful of names: looking at each beats hashing.
        self.services.iter().find(|(known, _)| *known == name).map(|(_, service)| &**service)
    }
}

/// All gRPC services; cheap to clone.
#[derive(Clone)]
pub(super) struct Grpc {
    pub(super) shared: Arc<Shared>,
}

pub(super) struct Shared {
    /// Services that answer from the start.
    pub(super) early: Services,
    pub(super) requests: Arc<Requests>,
    /// Whether anybody wants to know what calls are a part of.
    pub(super) traced: bool,
    /// Services that need the broker, once it is there.
    pub(super) late: OnceLock<Services>,
    /// The issuer of push tokens, whose documents everybody may read.
    pub(super) issuer: OnceLock<Arc<crate::sinks::push::Issuer>>,
}

impl Service<Request<Body>> for Grpc {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Answer;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Answer {
        let parent = if self.shared.traced { telemetry::extract(request.headers()) } else { None };
        let answer = self.route(request);
        match parent {
            None => answer,
            parent => Box::pin(telemetry::with_caller(parent, answer)),
        }
    }
}

impl Grpc {
    fn route(&self, request: Request<Body>) -> Answer {
        let name = service_name(request.uri().path());
        let counted = self.shared.requests.begin(request.uri().path());
        if let Some(service) = self.shared.early.find(name) {
            return service.run(request, counted);
        }
        let Some(late) = self.shared.late.get() else {
            counted.answer(Some(b"14"));
            return grpc_status(Status::unavailable("The broker is not ready yet."));
        };
        match late.find(name) {
            Some(service) => service.run(request, counted),
            None => grpc_status(Status::unimplemented(format!("Unknown service {}.", clipped(name)))),
        }
    }
}

/// REST over some services, for calls from within the process: nobody is asked who calls.
///
/// # Errors
/// When the API's descriptors are faulty.
pub fn within(
    services: Services,
) -> Result<impl Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future = Answer> + Clone, SetupError> {
    let shared =
        Shared { early: services, late: OnceLock::new(), requests: Arc::default(), traced: false, issuer: OnceLock::new() };
    rest::service(Grpc { shared: Arc::new(shared) })
}

/// The service in the path of a gRPC request.
pub(super) fn service_name(path: &str) -> &str {
    path.trim_start_matches('/').split('/').next().unwrap_or_default()
}

fn grpc_status(status: Status) -> Answer {
    Box::pin(ready(Ok(status.into_http())))
}
