//! Reads the files that settings name, and reports an unusable one by its setting.

use std::sync::Arc;

use super::{
    Error,
    exporting::Exporting,
    security::{self, Security},
};
use crate::{
    admin::{Console, ListenerTls},
    audit::AuditLog,
    auth::Mode,
    settings::{
        Config,
        keys::{ENVIRONMENT_PREFIX, file_paths},
    },
    tls::{Acceptor, ClientAuth, ServerFiles},
    util::text_file,
};

/// The parts of a node that are built from files before the broker is opened.
pub struct Parts {
    pub tls: ListenerTls,
    pub security: Security,
    pub console: Arc<Console>,
    pub exporting: Exporting,
}

/// Spawns tasks that reload some of the files, so it needs a runtime.
pub fn open(config: &Config, audit_log: &AuditLog) -> Result<Parts, Error> {
    let security = Security::open(config, audit_log)?;
    Ok(Parts {
        tls: ListenerTls {
            api: config.api.tls.is_set().then(|| Acceptor::open(&config.api.tls)).transpose()?,
            admin: config.admin.tls.is_set().then(|| Acceptor::open_http1(&admin_tls_files(config))).transpose()?,
        },
        console: security::console(config, security.sign_on(&config.admin.sign_on)?)?,
        security,
        exporting: Exporting::open(config).map_err(Error::Telemetry)?,
    })
}

/// The admin port accepts the API's client certificates. It never requires one, because probes and browsers have none.
fn admin_tls_files(config: &Config) -> ServerFiles {
    let mut files = config.admin.tls.clone();
    if config.auth.mode() == Mode::Enforce
        && config.api.tls.client_auth != ClientAuth::Off
        && files.client_auth == ClientAuth::Off
    {
        files.client_auth = ClientAuth::Optional;
        files.client_roots.clone_from(&config.api.tls.client_roots);
    }
    files
}

/// The same error with the setting it comes from, where it tells of a file that one names.
pub fn blame(config: &Config, error: Error) -> Error {
    if !matches!(
        error,
        Error::Tls(_) | Error::Auth(_) | Error::Console(_) | Error::Preload(..) | Error::Push(_) | Error::Telemetry(_)
    ) {
        return error;
    }
    let text = error.to_string();
    if text.starts_with(ENVIRONMENT_PREFIX) {
        return error;
    }

    let named = file_paths(config).filter(|(_, path)| text.contains(path.as_str()));
    // A certificate and its key may be in one file.
    let is_key = text.contains("private key");
    let Some((key, path)) = named.max_by_key(|(key, path)| (path.len(), is_key == key.name.ends_with("TLS_KEY_FILE"))) else {
        return error;
    };
    let why = text.split_once(&format!("{path}: ")).map_or(text.as_str(), |(_, why)| why);
    let path = text_file::path::shown(path.as_ref());

    // An error in the content says more than a description of the setting.
    if why.starts_with("line ") || key.name == "AUTH_POLICY_FILE" && path.ends_with(".toml") {
        return Error::File(format!("{ENVIRONMENT_PREFIX}{}={path:?}: {why}", key.name));
    }
    Error::File(format!("{ENVIRONMENT_PREFIX}{}={path:?}: must be {}: {why}", key.name, key.range))
}
