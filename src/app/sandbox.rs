//! An empty server in memory, on which resources are tried before they are applied.

use std::{convert::Infallible, sync::Arc};

use http::{Request, Response};
use tonic::body::Body;
use tower::Service;

use super::{Error, error::broker_error, services::caller};
use crate::{
    connector::{Connector, ConnectorConfig, CustomRoles, NodeParts, export::AnyDestination},
    settings::BrokerAddress,
    tools::resource_file::Caller,
};

/// The API of an empty server with default settings, which accepts any custom role.
pub(crate) async fn open()
-> Result<Caller<impl Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone>, Error> {
    caller(&connector(ConnectorConfig::default(), CustomRoles::Any).await?)
}

/// Accepts any export destination.
pub(super) async fn connector(options: ConnectorConfig, roles: CustomRoles) -> Result<Arc<Connector>, Error> {
    let broker = BrokerAddress::Memory.engine().open(&Default::default()).await?;
    let parts = NodeParts { destinations: Some(Arc::new(AnyDestination)), ..NodeParts::default() };
    let connector = Connector::start(broker, options, parts).await.map_err(broker_error)?;

    connector.resources.policies.set_custom_roles(roles);
    connector.resources.locales.treat_functions_as_stored();
    Ok(connector)
}
