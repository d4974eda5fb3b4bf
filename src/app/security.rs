//! Puts authentication and authorization together, and follows their files.

use std::{path::PathBuf, sync::Arc};

use super::Error;
use crate::{
    admin::{Console, ConsoleOptions},
    api::grpc::Gate,
    audit::{Actor, AuditLog, Record, method},
    auth::{
        self, AuthConfig, Authenticator, Guard, Mode, ProjectPolicies,
        sign_on::{SignOn, SignOnSettings},
    },
    connector::{Connector, secret::SigningSecret},
    settings::{Config, keys::ENVIRONMENT_PREFIX},
    util::text_file::{self, reload_status::FileKind, watched::Watched},
};

/// What there is before the broker is ready.
pub struct Security {
    pub authenticator: Arc<Authenticator>,
    options: AuthConfig,
}

impl Security {
    /// Reads the files. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// What is wrong with one of them.
    pub fn open(config: &Config, audit_log: &AuditLog) -> Result<Self, Error> {
        let options = AuthConfig { keys_file: config.keys_file(), ..config.auth.clone() };
        let mut authenticator = Authenticator::new(&options, &config.api.advertised_endpoint).map_err(Error::Auth)?;
        authenticator.audit_log = audit_log.clone();
        let authenticator = Arc::new(authenticator);
        served_projects(&options)?;
        let public = config.api.bind.addresses.iter().any(|address| !address.to_canonical().is_loopback());
        if public && options.mode() != Mode::Off && !config.api.tls.is_set() {
            tracing::warn!("tokens are sent in plaintext: set TLS_CERT_FILE or terminate TLS at a proxy");
        }
        if options.mode() != Mode::Off && !options.keys_file.as_os_str().is_empty() {
            let watched = Watched::new([options.keys_file.clone()]);
            crate::util::task::spawn(follow_keys(watched, options.keys_file.clone(), authenticator.clone()));
        }
        Ok(Self { authenticator, options })
    }

    /// `None` if single sign-on is off.
    pub fn sign_on(&self, settings: &SignOnSettings) -> Result<Option<SignOn>, Error> {
        (!settings.issuer.is_empty())
            .then(|| SignOn::new(settings.clone(), self.authenticator.clone()))
            .transpose()
            .map_err(Error::File)
    }

    /// The gate in front of the use cases.
    ///
    /// # Errors
    /// When the policies can't be read any more.
    pub async fn start(&self, connector: &Arc<Connector>) -> Result<Gate, Error> {
        self.authenticator.use_secrets(connector.keyring().clone(), connector.signing.clone());
        // Before the file is read, so that no later change is missed.
        let watched = Watched::new([self.options.policy_file.clone()]);
        let guard = Guard::new(&self.options, self.authenticator.clone(), served_projects(&self.options)?, connector.clone());
        // Also without authentication, because `setIamPolicy` accepts only the custom roles that the file defines.
        if !self.options.policy_file.as_os_str().is_empty() {
            crate::util::task::spawn(follow_policies(watched, self.options.clone(), guard.clone()));
        }

        if self.options.mode() != Mode::Off && !self.options.keys_file.as_os_str().is_empty() {
            self.authenticator.share_key_uses(connector).await;
        }

        guard.quotas().ready().await;
        Ok(Gate::new(guard))
    }
}

pub(super) fn signing_secret(config: &Config) -> Result<Option<SigningSecret>, Error> {
    let Some(path) = config.signing_secret_file() else { return Ok(None) };
    let shown = text_file::path::shown(&path);
    let invalid = |why: String| {
        Error::File(format!("{ENVIRONMENT_PREFIX}SIGNING_SECRET_FILE={shown:?}: must be the path of a file, or empty: {why}"))
    };
    SigningSecret::read(&path).map(Some).map_err(invalid)
}

/// Opens the console, and follows the file of its password. Must be called on a tokio runtime.
///
/// # Errors
/// What is wrong with the file.
pub fn console(config: &Config, sign_on: Option<SignOn>) -> Result<Arc<Console>, Error> {
    if config.connector.emulator {
        return Ok(Arc::new(Console::unrestricted(config.admin.hosts.clone())));
    }
    let options = ConsoleOptions { password_file: config.admin.password_file.clone(), hosts: config.admin.hosts.clone() };
    let console = Console::open(&options).map_err(Error::Console)?;
    let console = console.with_required_credentials(config.admin_requires_credentials());
    let console = Arc::new(console.with_sign_on(sign_on).with_open_messages(config.is_local_and_open()));

    if config.auth.mode() == Mode::Enforce
        && console.is_public()
        && let Some(address) = config.admin.address.filter(|address| !address.ip().to_canonical().is_loopback())
    {
        tracing::warn!(%address, "the admin port shows every project's settings to anyone: remove ADMIN_REQUIRE_CREDENTIALS=false");
    }
    if !options.password_file.as_os_str().is_empty() {
        if let Some(address) =
            config.admin.address.filter(|address| !config.admin.tls.is_set() && !address.ip().to_canonical().is_loopback())
        {
            tracing::warn!(%address, "the console password is sent in plaintext: set ADMIN_TLS_CERT_FILE or terminate TLS at a proxy");
        }
        crate::util::task::spawn(follow_password(options.password_file, console.clone()));
    }
    Ok(console)
}

#[tracing::instrument(name = "keys_reload", skip_all)]
async fn follow_keys(watched: Watched, file: PathBuf, authenticator: Arc<Authenticator>) {
    let reload = || auth::reload_keys(&authenticator, &file).map_err(|error| error.to_string());
    watched.follow(FileKind::Keys, auth::KEYS_NOT_RELOADED, reload).await;
}

/// Reads the console's password again whenever its file changes, for ever.
#[tracing::instrument(name = "password_reload", skip_all)]
async fn follow_password(file: PathBuf, console: Arc<Console>) {
    let reload = || console.reread().inspect(|()| tracing::info!("the console's password changed"));
    let warning = "the console's password can't be used; keeping the previous one";
    Watched::new([file]).follow(FileKind::Password, warning, reload).await;
}

pub(super) fn projects(options: &AuthConfig) -> Result<ProjectPolicies, Error> {
    let file = (!options.policy_file.as_os_str().is_empty()).then_some(options.policy_file.as_path());
    ProjectPolicies::load(file, &options.admins).map_err(|error| Error::Auth(error.to_string()))
}

/// Rejects grants on a node that has no mode, because their author expects everyone else to be denied.
fn served_projects(options: &AuthConfig) -> Result<ProjectPolicies, Error> {
    let policies = projects(options)?;
    if options.mode.is_none() && policies.bindings().any(|(_, binding)| !binding.members.is_empty()) {
        return Err(Error::File(format!("AUTH_POLICY_FILE: a grant {}", auth::MODE_REQUIRED)));
    }
    Ok(policies)
}

/// Reads the policies of projects again whenever their file changes, for ever.
#[tracing::instrument(name = "policy_reload", skip_all)]
async fn follow_policies(watched: Watched, options: AuthConfig, guard: Arc<Guard>) {
    let reload = || {
        let policies = served_projects(&options).map_err(|error| error.to_string())?;
        let record = Record::new(Actor::system("reload"), method::RELOAD_POLICY, "");
        let record = record.with_grants(guard.policies().bindings(), policies.bindings());
        let record = record.with_fields(&guard.policies().changed_quotas(&policies));

        guard.replace_projects(policies);
        guard.connector.audit_log().record(&record);
        tracing::info!("reloaded the policy file");
        Ok(())
    };

    let warning = "the policy file changed but can't be used; keeping the previous one";
    watched.follow(FileKind::Policy, warning, reload).await;
}
