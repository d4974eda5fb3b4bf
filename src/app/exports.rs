//! Export subscriptions as a part of the process.

use std::sync::Arc;

use super::Error;
use crate::{
    connector::Connector,
    settings::{Settings, keys::ENVIRONMENT_PREFIX},
};

/// Empty if `EXPORTS_FILE` is not set.
pub struct Exports(#[cfg(feature = "exports")] Option<Arc<crate::exports::Exports>>);

fn unusable(why: &str) -> Error {
    Error::File(format!("{ENVIRONMENT_PREFIX}EXPORTS_FILE: {why}"))
}

#[cfg(feature = "exports")]
impl Exports {
    pub fn load(settings: &Settings) -> Result<Self, Error> {
        let file = settings.additional().exports_file();
        file.as_deref().map(crate::exports::Exports::load).transpose().map(Self).map_err(|why| unusable(&why))
    }

    /// Allows export subscriptions to be created. No destination is contacted before [`start`](Self::start), so one that is down
    /// cannot fail the preload.
    pub fn attach(&self, connector: &Connector) {
        if let Some(exports) = &self.0 {
            connector.resources.use_destinations(exports.clone());
        }
    }

    pub fn start(&self, connector: &Arc<Connector>) {
        if let Some(exports) = &self.0 {
            exports.start(connector);
        }
    }
}

#[cfg(not(feature = "exports"))]
impl Exports {
    pub fn load(settings: &Settings) -> Result<Self, Error> {
        let file = settings.additional().exports_file();
        file.map_or(Ok(Self()), |_| Err(unusable("this binary was built without the exports feature")))
    }

    pub fn attach(&self, _: &Connector) {}

    pub fn start(&self, _: &Arc<Connector>) {}
}
