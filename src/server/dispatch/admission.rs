//! Authenticates a request before it is forwarded.

use std::{convert::Infallible, future::ready};

use http::{HeaderValue, Request, Response, header};
use tonic::body::Body;

use super::{Answer, Dispatch, services::service_name};
use crate::{
    api::{admission::Method, grpc::monitoring, status},
    auth::{Api, CallerRef, Mode},
};

const METRIC_SERVICE: &str = "google.monitoring.v3.MetricService";
/// The paths of Cloud Monitoring's gRPC and REST methods begin with these.
const MONITORING_PATHS: [&str; 2] = ["/google.monitoring.v3.", "/v3/"];

impl Dispatch {
    /// Forwards a request once its caller is known.
    pub(super) fn admit(&self, grpc: bool, mut request: Request<Body>) -> Answer {
        // This precedes authentication, because a program that writes or queries metrics may have credentials only for Google.
        let path = request.uri().path();
        if grpc && service_name(path) == METRIC_SERVICE && !Method::at(path).is_known() {
            return Box::pin(ready(Ok(monitoring::not_served().into_http())));
        }
        if let Some(status) = monitoring::reject_query_language(path, grpc) {
            let response = if grpc { status.into_http() } else { self.rest.refuse(&status, request.uri(), request.headers()) };
            return Box::pin(ready(Ok(response)));
        }

        if self.authenticator.mode() == Mode::Off || self.is_for_everyone(grpc, &request) {
            return self.forward(grpc, request);
        }
        let authorization = request.headers().get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
        if let Some(caller) = self.authenticator.known(authorization, &self.peer) {
            request.extensions_mut().insert(CallerRef(caller));
            return self.forward(grpc, request);
        }
        let dispatch = self.clone();
        Box::pin(async move { dispatch.authenticate(grpc, request).await })
    }

    /// True for what probes and tools ask before they are anyone: health, reflection and the root.
    fn is_for_everyone(&self, grpc: bool, request: &Request<Body>) -> bool {
        let path = request.uri().path();
        if grpc { self.grpc.shared.early.find(service_name(path)).is_some() } else { path == "/" }
    }

    /// Finds out who sent a request before its body is read, and refuses it if that fails.
    async fn authenticate(&self, grpc: bool, mut request: Request<Body>) -> Result<Response<Body>, Infallible> {
        let authorization = request.headers().get(header::AUTHORIZATION).cloned();
        let is_monitoring = MONITORING_PATHS.iter().any(|prefix| request.uri().path().starts_with(prefix));
        let api = if is_monitoring { Api::Monitoring } else { Api::PubSub };

        match self.authenticator.identify_for(api, authorization.as_ref().map(HeaderValue::as_bytes), &self.peer).await {
            Ok(caller) => {
                request.extensions_mut().insert(CallerRef(caller));
                self.forward(grpc, request).await
            }
            Err(reason) if grpc => Ok(status::rejected(reason).into_http()),
            Err(reason) => {
                let mut answer = self.rest.refuse(&status::rejected(reason), request.uri(), request.headers());
                if !reason.is_temporary() {
                    answer.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"landline\""));
                }
                Ok(answer)
            }
        }
    }
}
