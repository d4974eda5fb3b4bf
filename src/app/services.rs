//! The API's services on a connector.

use std::{convert::Infallible, sync::Arc};

use http::{Request, Response};
use tonic::body::Body;
use tower::Service;

use super::{
    Error,
    emulator::{faults::Faults, inject::Injector},
};
use crate::{
    api::grpc::{self, Gate},
    auth::Guard,
    connector::Connector,
    server::dispatch::{self, Services},
    tools::resource_file::Caller,
};

/// The services that need the broker. Only the emulator has fault rules.
pub fn build(connector: &Arc<Connector>, gate: &Gate, faults: Option<&Arc<Faults>>) -> Services {
    let mut services = Services::default();
    // Each service has its own type.
    macro_rules! add {
        ($build:path) => {
            let service = $build(connector.clone(), gate.clone());
            services = match faults {
                Some(faults) => services.with(Injector { service, faults: faults.clone() }),
                None => services.with(service),
            };
        };
    }
    add!(grpc::publisher);
    add!(grpc::subscriber);
    add!(grpc::iam);
    add!(grpc::scaler);
    add!(grpc::metrics);
    add!(grpc::schemas);
    add!(grpc::transforms);
    services
}

/// Calls the API of this process.
pub(super) fn caller(
    connector: &Arc<Connector>,
) -> Result<Caller<impl Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + use<>>, Error> {
    // Whoever writes the settings may do everything.
    let gate = Gate::for_task(Guard::off(connector.clone()).map_err(Error::Auth)?, "preload");
    let rest = dispatch::within(build(connector, &gate, None)).map_err(|e| Error::Descriptors(e.to_string()))?;
    Ok(Caller::within(rest))
}
