//! The settings that have no field in [`Settings`], which is public and cannot gain one.
//!
//! They travel inside a node's `Settings`, in the private part of `telemetry.environment`.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

#[cfg(feature = "push")]
use hyper_util::client::proxy::matcher::Matcher;
use parking_lot::Mutex;

use super::{BrokerUrl, Settings, teams};
use crate::{auth, broker::factory, model::budget};

/// Only for [`Settings::complete`].
static LAST_LOADED: Mutex<Option<Arc<Additional>>> = Mutex::new(None);

#[derive(Debug, Clone, Default)]
pub(crate) struct Additional {
    /// 0 means the container's limit.
    pub(super) memory_limit: u64,
    pub(super) exports_file: PathBuf,
    pub(super) broker_url_file: PathBuf,
    pub(super) otlp_headers_file: PathBuf,
    /// 0 means no limit, and `None` that the other settings decide.
    pub(super) max_connection_age_seconds: Option<u64>,
    pub(super) push_proxy: String,
    pub(super) push_no_proxy: String,
    pub claims: auth::ClaimSettings,
    pub teams: teams::TeamSettings,
}

impl Additional {
    pub fn exports_file(&self) -> Option<PathBuf> {
        non_empty(&self.exports_file).map(Path::to_owned)
    }

    pub fn otlp_headers_file(&self) -> Option<PathBuf> {
        non_empty(&self.otlp_headers_file).map(Path::to_owned)
    }

    #[cfg(feature = "push")]
    pub fn push_proxies(&self) -> Matcher {
        Matcher::builder().all(self.push_proxy.clone()).no(self.push_no_proxy.clone()).build()
    }
}

fn non_empty(path: &Path) -> Option<&Path> {
    (!path.as_os_str().is_empty()).then_some(path)
}

impl Settings {
    pub(crate) fn additional(&self) -> Arc<Additional> {
        self.telemetry.environment.attachment.get().unwrap_or_default()
    }

    pub(super) fn note_loaded(&self) {
        *LAST_LOADED.lock() = Some(self.additional());
    }

    /// Gives settings that a program has built itself the additional ones of its latest `load`, as release 0.5.0 promised.
    pub(crate) fn complete(&mut self) {
        let attachment = &mut self.telemetry.environment.attachment;
        if let Some(additional) = attachment.get::<Additional>().or_else(|| LAST_LOADED.lock().clone()) {
            attachment.set(additional);
        }
    }

    /// Sets the process's memory limit, and registers the file of the broker's URL. Must be called before a broker is opened.
    pub(crate) fn apply_to_process(&self) {
        let additional = self.additional();
        if let BrokerUrl::Redis(url) = &self.broker
            && let Some(path) = non_empty(&additional.broker_url_file)
        {
            factory::url_file::follow(url, path);
        }
        budget::limit::configure(additional.memory_limit);
        budget::allocator::configure();
    }
}
