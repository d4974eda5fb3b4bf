//! The HTTP client for a node's admin endpoint.

use std::{
    io,
    ops::Deref,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{ArgMatches, Args, Command, FromArgMatches};
use http::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{RequestBuilder, Response};
use serde::de::DeserializeOwned;

use super::{
    destination,
    variables::{KEY_FILE, PASSWORD_FILE, Variables},
};
use crate::{
    admin::responses::ErrorBody,
    model::{
        addresses::{ADDRESSES_PATH, Addresses},
        text::with_causes,
    },
    settings::{Config, DEFAULT_ADMIN},
    tls::{Client, TlsError, Trust},
    tools::client::{Dialer, Target, TargetError},
    util::text_file,
};

/// The time limit for the response headers, and for all of a JSON response.
const TIMEOUT: Duration = Duration::from_secs(120);
const ADDRESSES_TIMEOUT: Duration = Duration::from_secs(10);

// Where the admin endpoint is. A doc comment here would replace the help text of the commands.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct AdminEndpoint {
    /// The node's admin endpoint, a URL or HOST:PORT; defaults to ADMIN_ADDRESS, or to that of the node at PUBSUB_EMULATOR_HOST
    #[arg(long, value_name = "URL")]
    admin: Option<String>,

    /// CA certificates (PEM) for an admin endpoint that uses TLS
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,

    /// The address is that of `LANDLINE_ADMIN`.
    #[arg(skip)]
    is_from_variable: bool,
}

#[derive(Debug, Clone, Default, Args)]
pub(crate) struct AdminFlags {
    #[command(flatten)]
    pub endpoint: AdminEndpoint,

    /// File with the admin password, or - for standard input; defaults to ADMIN_PASSWORD_FILE
    #[arg(long, value_name = "FILE", conflicts_with_all = ["key_file", "google_auth"])]
    password_file: Option<PathBuf>,

    /// Service account key, for a node with AUTH=enforce
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,

    /// Use Application Default Credentials, for a node with AUTH=enforce
    #[arg(long, conflicts_with = "key_file")]
    google_auth: bool,

    /// Client certificate (PEM), for a node with AUTH=enforce
    #[arg(long, value_name = "FILE", requires = "client_key_file")]
    client_cert_file: Option<PathBuf>,

    /// Private key of the client certificate, PEM
    #[arg(long, value_name = "FILE", requires = "client_cert_file")]
    client_key_file: Option<PathBuf>,
}

/// The flags, completed from the environment's [`Variables`].
#[derive(Debug, Clone, Default)]
pub(crate) struct AdminOptions {
    flags: AdminFlags,
    /// The variables name both a key and a password.
    has_unused_password: bool,
}

impl Deref for AdminOptions {
    type Target = AdminFlags;

    fn deref(&self) -> &AdminFlags {
        &self.flags
    }
}

impl FromArgMatches for AdminOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = AdminFlags::from_arg_matches(matches)?;
        let Variables { admin, ca_file, key_file, password_file, .. } = Variables::read(matches, "admin")?;

        // The key tells the audit log who acts. `connection.sh` names it even in a directory that has only the password.
        let key_file = key_file.filter(|key| {
            let is_replaced = password_file.is_some() && !key.exists();
            if is_replaced {
                eprintln!("landline: warning: using the password, because {} does not exist", text_file::path::shown(key));
            }
            !is_replaced
        });
        let has_unused_password = key_file.is_some() && password_file.is_some();

        let flags = AdminFlags {
            endpoint: AdminEndpoint {
                is_from_variable: flags.endpoint.admin.is_none() && admin.is_some(),
                admin: flags.endpoint.admin.or(admin),
                ca_file: flags.endpoint.ca_file.or(ca_file),
            },
            key_file: flags.key_file.or(key_file),
            password_file: flags.password_file.or(password_file.filter(|_| !has_unused_password)),
            ..flags
        };
        Ok(Self { flags, has_unused_password })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}

impl Args for AdminOptions {
    fn augment_args(command: Command) -> Command {
        AdminFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        AdminFlags::augment_args_for_update(command)
    }
}

impl AdminOptions {
    fn has_token(&self) -> bool {
        self.key_file.is_some() || self.google_auth
    }

    fn certificate(&self) -> Option<(&Path, &Path)> {
        self.client_cert_file.as_deref().zip(self.client_key_file.as_deref())
    }
}

impl AdminEndpoint {
    /// The value of `--admin` or its variable.
    pub fn explicit(&self) -> Option<&str> {
        self.admin.as_deref()
    }

    /// The value of `LANDLINE_ADMIN`, if the command uses it.
    pub fn variable(&self) -> Option<&str> {
        self.explicit().filter(|_| self.is_from_variable)
    }

    /// Unless `--admin` or `ADMIN_ADDRESS` is given, changes the admin address in `config` to that of the node that client
    /// libraries would connect to. Warns if that node cannot be asked and may be another than the one in the settings.
    pub async fn follow_environment(&self, config: &Config) -> Result<Config, AdminSetupError> {
        let mut config = config.clone();
        let Some((variable, endpoint)) = destination::from_environment().filter(|_| self.admin.is_none()) else {
            return Ok(config);
        };
        let port = destination::local_port(&endpoint);
        let found = if config.admin.address == Some(DEFAULT_ADMIN) && port.is_some() { addresses(&endpoint).await } else { None };
        match (found.filter(|found| Some(found.port) == port), config.admin.address) {
            (Some(Addresses { admin: None, .. }), _) => return Err(AdminSetupError::NoAdminEndpoint { variable, endpoint }),
            (Some(found), _) => config.admin.address = found.admin,
            (None, Some(admin)) if port != Some(config.api.port) => eprintln!(
                "landline: warning: {variable} is {endpoint:?} but PORT is {}, so the admin endpoint {admin} may belong to \
                 another node; name the right one with --admin",
                config.api.port
            ),
            (None, _) => {}
        }
        Ok(config)
    }
}

/// Asks a node on this host where it listens. `None` if it is not running, uses TLS or is older than this route.
async fn addresses(endpoint: &str) -> Option<Addresses> {
    let http = reqwest::Client::builder().no_proxy().tls_certs_only([]).timeout(ADDRESSES_TIMEOUT).build().ok()?;
    let response = http.get(format!("{}{ADDRESSES_PATH}", Target::plain(endpoint).url())).send().await.ok()?;
    serde_json::from_slice(&response.bytes().await.ok()?).ok()
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct AdminError {
    /// `None` if there was no response.
    pub status: Option<StatusCode>,
    pub message: String,
}

/// Why no request can be sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdminSetupError {
    #[error("ADMIN_ADDRESS is empty; --admin must be given")]
    NoAddress,
    #[error("the node at {variable} ({endpoint}) has no admin endpoint; start it with a free ADMIN_ADDRESS")]
    NoAdminEndpoint { variable: &'static str, endpoint: String },
    #[error("{path}: {source}", path = text_file::path::shown(.0), source = .1)]
    PasswordFile(PathBuf, #[source] io::Error),
    #[error("{}: the file must contain the password on one line", .0.display())]
    InvalidPassword(PathBuf),
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

pub(crate) struct AdminClient {
    http: reqwest::Client,
    base: String,
    password: Option<String>,
    tokens: Option<Dialer>,
    has_unused_password: bool,
}

impl AdminClient {
    /// A client that sends the credentials in `options`, or else the admin password in `config`.
    pub async fn new(options: &AdminOptions, config: &Config) -> Result<Self, AdminSetupError> {
        let is_principal = options.has_token() || options.certificate().is_some();
        let file = options.password_file.as_deref().or((!is_principal).then_some(config.admin.password_file.as_path()));
        let password = file.filter(|file| !file.as_os_str().is_empty()).map(read_password).transpose()?;
        let mut client = Self::build(options, config, password)?;

        if options.has_token() {
            let ca_file = options.endpoint.ca_file.clone();
            let target = Target { key_file: options.key_file.clone(), ca_file, ..Target::plain(&client.base) };
            client.tokens = Some(target.dialer(options.google_auth).await?);
        }
        Ok(client)
    }

    /// A client for the routes that need no password.
    pub fn anonymous(endpoint: &AdminEndpoint, config: &Config) -> Result<Self, AdminSetupError> {
        let flags = AdminFlags { endpoint: endpoint.clone(), ..AdminFlags::default() };
        Self::build(&AdminOptions { flags, has_unused_password: false }, config, None)
    }

    fn build(options: &AdminOptions, config: &Config, password: Option<String>) -> Result<Self, AdminSetupError> {
        let endpoint = &options.endpoint;
        let scheme = if config.admin.tls.is_set() || endpoint.ca_file.is_some() { "https" } else { "http" };
        let base = match (&endpoint.admin, config.admin.address) {
            (Some(url), _) if url.contains("://") => url.trim_end_matches('/').to_owned(),
            (Some(address), _) => format!("{scheme}://{address}"),
            (None, Some(address)) => format!("{scheme}://{address}"),
            (None, None) => return Err(AdminSetupError::NoAddress),
        };
        let http = http_client(options, config, password.is_some() || options.has_token())?;
        Ok(Self { http, base, password, tokens: None, has_unused_password: options.has_unused_password })
    }

    /// Starts a request. `path` begins with a slash and may have a query.
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let request = self.http.request(method, format!("{}{path}", self.base));
        match &self.password {
            Some(password) => request.bearer_auth(password),
            None => request.headers(self.tokens.as_ref().map(Dialer::credential_headers).unwrap_or_default()),
        }
    }

    /// Sends a request and returns a successful response, whose body may stream for any length of time.
    pub async fn send(&self, request: RequestBuilder) -> Result<Response, AdminError> {
        let sent = tokio::time::timeout(TIMEOUT, request.send()).await.map_err(|error| self.failure(&error))?;
        let response = sent.map_err(|error| self.failure(&error.without_url()))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let text = response.text().await.unwrap_or_default();
        let message = match serde_json::from_str(&text).ok() {
            _ if status == StatusCode::UNAUTHORIZED && self.password.is_none() && self.tokens.is_none() => {
                "the node requires credentials; use --key-file or --password-file, or set ADMIN_PASSWORD_FILE".to_owned()
            }
            Some(ErrorBody { error }) if self.has_unused_password && matches!(status.as_u16(), 401 | 403) => {
                format!(r#"{error} The command used {KEY_FILE}; to use the password, add --password-file "${PASSWORD_FILE}"."#)
            }
            Some(ErrorBody { error }) => error,
            None => format!("{} returned {status}; check that it is the admin endpoint of Landline 0.2 or later", self.base),
        };
        Err(AdminError { status: Some(status), message })
    }

    /// Sends a request and parses the JSON response.
    pub async fn json<T: DeserializeOwned>(&self, request: RequestBuilder) -> Result<T, AdminError> {
        let response = self.send(request.timeout(TIMEOUT)).await?;
        let body = response.bytes().await.map_err(|error| self.failure(&error.without_url()))?;
        serde_json::from_slice(&body).map_err(|error| self.failure(&error))
    }

    /// Describes a transport or decoding error.
    pub fn failure(&self, error: &(dyn std::error::Error + 'static)) -> AdminError {
        let cause = with_causes(error);
        let hint = Target::plain(&self.base).scheme_hint(&cause).map(|hint| format!("; {hint}")).unwrap_or_default();
        AdminError { status: None, message: format!("admin endpoint {}: {cause}{hint}", self.base) }
    }
}

fn http_client(options: &AdminOptions, config: &Config, sends_secret: bool) -> Result<reqwest::Client, TlsError> {
    let endpoint = &options.endpoint;
    let identity = options.certificate();
    let certificate = &config.admin.tls.certificate;
    let builder = match (&endpoint.ca_file, &endpoint.admin) {
        (Some(path), _) => return Client::new(&Trust::Roots(path.clone()), identity)?.http1(),
        (None, Some(_)) if identity.is_some() => return Client::new(&Trust::System, identity)?.http1(),
        (None, Some(_)) => reqwest::Client::builder(),
        (None, None) if !config.admin.tls.is_set() => reqwest::Client::builder().no_proxy(),
        // The listen address is rarely a name in the certificate, so the certificate is pinned.
        (None, None) if sends_secret => return Client::new(&Trust::Exactly(certificate.clone()), identity)?.http1(),
        (None, None) => return Client::for_probe(certificate, identity)?.http1(),
    };
    builder.build().map_err(|error| TlsError::Setup(with_causes(&error)))
}

fn read_password(file: &Path) -> Result<String, AdminSetupError> {
    let content = text_file::read(file).map_err(|error| AdminSetupError::PasswordFile(file.to_owned(), error))?;
    let password = content.trim();
    if password.is_empty() || password.contains('\n') {
        return Err(AdminSetupError::InvalidPassword(file.to_owned()));
    }
    Ok(password.to_owned())
}

/// Escapes a path segment or a query value.
pub(crate) fn escape(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

// A doc comment here would replace the help text of the commands.
#[derive(Debug, Clone, Args)]
pub(crate) struct DefaultProject {
    /// Project of a name that has none
    #[arg(long, value_name = "PROJECT", env = "CLOUDSDK_CORE_PROJECT")]
    project: Option<String>,
}

impl DefaultProject {
    pub fn given(&self) -> Option<&str> {
        self.project.as_deref().filter(|project| !project.is_empty())
    }

    /// Expands a plain ID to `PROJECT/ID` if there is a default project.
    pub fn qualify(&self, name: &str) -> String {
        match self.given() {
            Some(project) if !name.contains('/') => format!("{project}/{name}"),
            _ => name.to_owned(),
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0}: the name must be PROJECT/ID or projects/PROJECT/subscriptions/ID")]
pub(crate) struct MissingProject(String);

/// Rejects a subscription ID without a project.
pub(crate) fn require_project(name: &str) -> Result<(), MissingProject> {
    if name.contains('/') { Ok(()) } else { Err(MissingProject(name.to_owned())) }
}

/// Expands `PROJECT/ID` to a full resource name, and returns anything else unchanged.
pub(crate) fn full_name(name: &str, collection: &str) -> String {
    match name.split_once('/') {
        Some((project, id)) if !id.contains('/') => format!("projects/{project}/{collection}/{id}"),
        _ => name.to_owned(),
    }
}
