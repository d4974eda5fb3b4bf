//! The connector's public methods. Each passes its call to the part that does the work, which the server calls directly.

mod messages;
mod resources;
mod schemas;
mod transforms;

use std::sync::Arc;

use super::{Connector, Error, NodeParts, Options};
use crate::broker::Broker;

impl Connector {
    /// Reads the cluster secret, creating it in a new store, and starts the background tasks. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when the broker can't be reached, [`Error::Internal`] when its records can't be read.
    pub async fn open(broker: Arc<dyn Broker>, options: Options) -> Result<Arc<Self>, Error> {
        Self::start(broker.into_private().0, options, NodeParts::default()).await
    }

    /// The effective settings.
    pub fn options(&self) -> &Options {
        self.config()
    }
}
