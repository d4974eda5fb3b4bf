//! Reads the files that settings name, and reports an unusable one by its setting.

use std::sync::Arc;

use super::{
    Error,
    exporting::Exporting,
    security::{self, Security},
};
use crate::{
    admin::Console,
    audit::AuditLog,
    auth::Mode,
    settings::{
        Settings,
        keys::{ENVIRONMENT_PREFIX, files},
    },
    text_file,
    tls::{Acceptor, ClientAuth, ServerFiles},
};

/// The parts of a node that are built from files before the broker is opened.
pub struct Parts {
    pub tls: Option<Acceptor>,
    pub admin_tls: Option<Acceptor>,
    pub security: Security,
    pub console: Arc<Console>,
    pub exporting: Exporting,
}

/// Spawns tasks that reload some of the files, so it needs a runtime.
pub fn open(settings: &Settings, audit_log: &AuditLog) -> Result<Parts, Error> {
    let security = Security::open(settings, audit_log)?;
    Ok(Parts {
        tls: settings.tls.is_set().then(|| Acceptor::open(&settings.tls)).transpose()?,
        admin_tls: settings.admin_tls.is_set().then(|| Acceptor::open_http1(&admin_tls_files(settings))).transpose()?,
        console: security::console(settings, security.sign_on(&settings.additional().teams.sign_on)?)?,
        security,
        exporting: Exporting::open(settings).map_err(Error::Telemetry)?,
    })
}

/// The admin port accepts the API's client certificates. It never requires one, because probes and browsers have none.
fn admin_tls_files(settings: &Settings) -> ServerFiles {
    let mut files = settings.admin_tls.clone();
    if settings.auth.mode() == Mode::Enforce
        && settings.tls.client_auth != ClientAuth::Off
        && files.client_auth == ClientAuth::Off
    {
        files.client_auth = ClientAuth::Optional;
        files.client_roots.clone_from(&settings.tls.client_roots);
    }
    files
}

/// The same error with the setting it comes from, where it tells of a file that one names.
pub fn blame(settings: &Settings, error: Error) -> Error {
    if !matches!(
        error,
        Error::Tls(_) | Error::Auth(_) | Error::Console(_) | Error::Preload(..) | Error::Push(_) | Error::Telemetry(_)
    ) {
        return error;
    }
    let text = error.to_string();
    let named = files(settings).filter(|(_, path)| text.contains(path.as_str()));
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
