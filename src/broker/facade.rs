//! What a program can do with a broker: open it, pass it to a connector, and close it.

use std::sync::Arc;

use async_trait::async_trait;

use super::Engine;

/// A store of resources and messages. Only this crate can implement it.
///
/// A program passes a broker to [`Connector::open`](crate::connector::Connector::open), and closes it after the connector's drain.
#[async_trait]
pub trait Broker: Sealed + Send + Sync + 'static {
    /// Writes what is pending and stops background work. Later calls fail as unavailable.
    async fn close(&self);
}

#[allow(unnameable_types, reason = "seals the trait")]
pub trait Sealed {
    fn into_private(self: Arc<Self>) -> Private;
}

/// Carries the private trait through the public one.
#[allow(unnameable_types, reason = "seals the trait")]
pub struct Private(pub(crate) Arc<dyn Engine>);

impl<E: Engine> Sealed for E {
    fn into_private(self: Arc<Self>) -> Private {
        Private(self)
    }
}
