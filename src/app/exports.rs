//! Export subscriptions as a part of the process.

use std::sync::Arc;

use super::Error;
use crate::{
    connector::{Connector, export::Destinations},
    settings::{Config, keys::ENVIRONMENT_PREFIX},
};

/// Empty if `EXPORTS_FILE` is not set.
pub struct Exports(Option<Arc<crate::sinks::exports::Exports>>);

fn unusable(why: &str) -> Error {
    Error::File(format!("{ENVIRONMENT_PREFIX}EXPORTS_FILE: {why}"))
}

impl Exports {
    pub fn load(config: &Config) -> Result<Self, Error> {
        let file = Some(config.exports_file.as_path()).filter(|file| !file.as_os_str().is_empty());
        file.map(crate::sinks::exports::Exports::load).transpose().map(Self).map_err(|why| unusable(&why))
    }

    /// Reads the files that a node reads only when it connects to a dataset.
    pub fn check_dataset_files(&self) -> Result<(), Error> {
        self.0.iter().try_for_each(|exports| exports.check_dataset_files()).map_err(|why| unusable(&why))
    }

    /// They allow export subscriptions to be created. None is contacted before [`start`](Self::start), so one that is down
    /// cannot fail the preload.
    pub fn destinations(&self) -> Option<Arc<dyn Destinations>> {
        Some(self.0.clone()?)
    }

    pub fn start(&self, connector: &Arc<Connector>) {
        if let Some(exports) = &self.0 {
            exports.start(connector);
        }
    }
}
