//! Settings from the command line, the environment, and a YAML or TOML file, in this order of precedence.
//!
//! Every key is described once, in [`keys::KEYS`]: that table drives reading, `landline check-config` and the table of
//! the manual. A wrong or unknown key is an error; all of them are reported together.

mod additional;
pub(crate) mod emulator;
pub mod keys;
mod mask;
mod preload;
mod proxy;
pub(crate) mod secret_files;
mod source;
mod spelling;
pub(crate) mod teams;
mod value;

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::{Deref, DerefMut},
    path::Path,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use self::additional::Additional;
pub use self::{
    mask::masked,
    preload::Preload,
    source::Given,
    value::{Bind, BrokerUrl, Durability, LogFormat, PreloadExisting},
};
use crate::{auth, broker::factory, connector, telemetry, text_file, tls};

/// Where metrics are served unless something else is said. On this address alone the server does without when it is taken,
/// so that two servers run side by side on one machine.
pub const DEFAULT_ADMIN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9090);

/// As long as Kubernetes's autoscaler waits before it removes a pod, so a pod that it adds gets its share first.
const DEFAULT_CONNECTION_AGE_SECONDS: u64 = 300;

/// Settings whose names other programs commonly use for their own environment variables.
const GENERIC_NAMES: [&str; 8] = ["AUTH", "BIND", "LOG", "LOG_FORMAT", "MAX_CONNECTIONS", "NODE_ID", "PORT", "WORKERS"];

/// Everything that can be set, checked.
#[derive(Debug, Clone)]
pub struct Settings {
    /// 0 takes any free port.
    pub port: u16,
    pub bind: Bind,
    /// Where metrics are served; none where they are not.
    pub admin: Option<SocketAddr>,
    /// File of the password of the console's operators, empty for a console that only shows things.
    pub admin_password_file: PathBuf,
    /// Names the console is reached by, lower case.
    pub admin_hosts: Vec<String>,
    /// Certificate and key of the admin listener; unset for plain HTTP.
    pub admin_tls: tls::ServerFiles,
    pub broker: BrokerUrl,
    pub durability: Durability,
    /// The durability was set, and is not just the default.
    pub durability_given: bool,
    pub tls: tls::ServerFiles,
    pub auth: auth::Options,
    /// What the use cases obey. Its node id is empty until the start gives it one.
    pub connector: connector::Options,
    /// Open HTTP/2 streams of one connection.
    pub max_concurrent_streams: u32,
    /// Open connections of the process.
    pub max_connections: usize,
    /// Threads that serve connections; 0 takes one a core.
    pub workers: usize,
    pub enable_reflection: bool,
    /// Origins whose pages browsers may let call REST, `*` alone for all, empty for none.
    pub cors_origins: Vec<String>,
    /// `host:port` that clients are told, empty for none.
    pub advertised_endpoint: String,
    /// Whether pushes may go to this machine and to private networks.
    pub push_internal_networks: bool,
    /// Certificates that push trusts beside the system's, empty for none.
    pub push_ca_file: PathBuf,
    /// URL of the issuer of push tokens, empty for one made from the address.
    pub push_issuer: String,
    /// Where metrics and spans are sent by OTLP.
    pub telemetry: telemetry::Options,
    /// Time a stop leaves balancers to look elsewhere, before it ends anything.
    pub drain_delay_seconds: u64,
    /// Longest time a stop waits for calls under way.
    pub drain_seconds: u64,
    /// Filter of log lines: a level, or `target=level` items.
    pub log: String,
    pub log_format: LogFormat,
    /// Topics and subscriptions that exist before the port answers.
    pub preload: Preload,
    /// File of further resources to create, empty for none.
    pub preload_file: PathBuf,
    /// What becomes of those that exist and differ.
    pub preload_existing: PreloadExisting,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            port: 8085,
            bind: Bind::localhost(),
            admin: Some(DEFAULT_ADMIN),
            admin_password_file: PathBuf::new(),
            admin_hosts: Vec::new(),
            admin_tls: tls::ServerFiles::default(),
            broker: BrokerUrl::Embedded("./data".into()),
            durability: Durability::Fsync,
            durability_given: false,
            tls: tls::ServerFiles::default(),
            auth: auth::Options::default(),
            connector: connector::Options::default(),
            max_concurrent_streams: 65_536,
            max_connections: 16_384,
            workers: 0,
            enable_reflection: true,
            cors_origins: Vec::new(),
            advertised_endpoint: String::new(),
            push_internal_networks: true,
            push_ca_file: PathBuf::new(),
            push_issuer: String::new(),
            telemetry: telemetry::Options::default(),
            drain_delay_seconds: 0,
            drain_seconds: 25,
            log: "info".into(),
            log_format: LogFormat::Text,
            preload: Preload::default(),
            preload_file: PathBuf::new(),
            preload_existing: PreloadExisting::Keep,
        }
    }
}

/// Everything that a key can set.
#[derive(Clone, Default)]
pub(crate) struct Values {
    settings: Settings,
    additional: Additional,
}

impl Deref for Values {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.settings
    }
}

impl DerefMut for Values {
    fn deref_mut(&mut self) -> &mut Settings {
        &mut self.settings
    }
}

/// One thing wrong with the settings, as one line that names the key, the value and the range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Wrong(String);

/// The settings, and where each key's value came from.
#[derive(Debug, Clone)]
pub struct Loaded {
    pub settings: Settings,
    additional: Additional,
    /// One origin a key, in the order of [`keys::KEYS`].
    origins: Vec<Origin>,
}

/// Where a value came from; a later one wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    Default,
    File,
    Environment,
    CommandLine,
}

/// Reads the settings: `overrides` are `KEY=VALUE` texts of the command line.
///
/// The returned [`Settings`] also carry the settings that have no field, such as `EXPORTS_FILE`, so each node of a program can have its
/// own. Only `MEMORY_LIMIT_BYTES` applies to the whole process. If a program builds its `Settings` itself, or replaces their
/// `telemetry.environment`, [`serve`](crate::app::serve) takes those settings from the latest successful call of this function.
///
/// # Errors
/// Everything that is wrong, one item each.
pub fn load(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (String, String)>,
    overrides: &[String],
) -> Result<Loaded, Vec<Wrong>> {
    let (loaded, mut wrong) = read(file, environment, overrides);
    loaded.settings.contradictions_of_auth(&mut wrong);
    loaded.additional.teams.check(&loaded.settings, &mut wrong);
    if !wrong.is_empty() {
        return Err(wrong);
    }

    loaded.settings.note_loaded();
    Ok(loaded)
}

/// As [`load`], for a command that opens no port and therefore needs no authentication settings.
pub(crate) fn load_for_tool(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (String, String)>,
    overrides: &[String],
) -> Result<Loaded, Vec<Wrong>> {
    let (loaded, wrong) = read(file, environment, overrides);
    if wrong.is_empty() { Ok(loaded) } else { Err(wrong) }
}

fn read(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (String, String)>,
    overrides: &[String],
) -> (Loaded, Vec<Wrong>) {
    let environment: Vec<_> = environment.into_iter().collect();
    let home = environment.iter().find(|(name, value)| name == "HOME" && !value.is_empty()).map(|(_, value)| value.clone());
    let mut given = Vec::new();
    let mut wrong = Vec::new();
    if let Some(path) = file {
        source::file(path, &mut given, &mut wrong);
    }
    source::environment(environment.clone(), &mut given);
    source::command_line(overrides, &mut given, &mut wrong);

    let mut loaded = Loaded {
        settings: Settings::default(),
        additional: Additional::default(),
        origins: vec![Origin::Default; keys::KEYS.len()],
    };
    for item in &given {
        match loaded.take(item, home.as_deref()) {
            Ok(()) => {}
            Err(error) => wrong.push(error),
        }
    }
    wrong.extend(loaded.read_broker_url_file().err());
    let explicit = keys::KEYS.iter().zip(&loaded.origins).filter(|(_, origin)| **origin != Origin::Default);
    loaded.settings.telemetry.environment = telemetry::Environment::new(environment, explicit.map(|(key, _)| key.name).collect());
    loaded.settings.telemetry.environment.attachment.set(Arc::new(loaded.additional.clone()));
    wrong.extend(loaded.settings.contradictions());
    (loaded, wrong)
}

impl Loaded {
    /// Whether an environment variable of this name was probably meant for a setting that has kept its default.
    pub(crate) fn lacks_prefix(&self, name: &str) -> bool {
        !GENERIC_NAMES.contains(&name) && self.origin(name) == Some(Origin::Default)
    }

    fn origin(&self, name: &str) -> Option<Origin> {
        keys::KEYS.iter().position(|key| key.name == name).map(|index| self.origins[index])
    }

    fn values(&self) -> Values {
        Values { settings: self.settings.clone(), additional: self.additional.clone() }
    }

    /// Applies one given value.
    fn take(&mut self, given: &Given, home: Option<&str>) -> Result<(), Wrong> {
        let Some(index) = keys::KEYS.iter().position(|key| key.name == given.key) else {
            return Err(Wrong(source::unknown(given)));
        };
        let key = &keys::KEYS[index];
        if given.origin == Origin::File && self.origins[index] == Origin::File {
            return Err(Wrong(format!("{}: given twice", given.place)));
        }
        let wrong = |why: &str| Wrong(format!("{}={:?}: {why}", given.place, shown(&given.key, &given.value)));
        let readings = spelling::readings(given, home).map_err(wrong)?;
        if key.name.ends_with("_FILE") {
            text_file::path::check(&readings[0]).map_err(wrong)?;
        }

        let accepted = readings.iter().find_map(|reading| {
            let mut values = self.values();
            (key.set)(&mut values, reading).then_some(values)
        });
        match accepted {
            Some(values) => (self.settings, self.additional) = (values.settings, values.additional),
            // Templates render an unset variable as an empty one.
            None if readings[0].is_empty() && given.origin != Origin::CommandLine => return Ok(()),
            None => return Err(wrong(&format!("must be {}", key.range))),
        }
        self.origins[index] = given.origin;
        Ok(())
    }
}

/// A value as errors show it: without its secrets.
fn shown(key: &str, value: &str) -> String {
    if key.ends_with("_FILE") {
        return text_file::path::shown(Path::new(value));
    }

    let secret = ["PASSWORD", "SECRET", "TOKEN", "CREDENTIAL", "PRIVATE", "OTLP_HEADERS"].iter().any(|word| key.contains(word));
    // A connection string that was rejected can have any form.
    let connects = key == "PUSH_PROXY" || ["BROKER", "DATABASE", "DSN"].iter().any(|word| key.contains(word));
    match (secret, connects) {
        (true, _) => "***".into(),
        (false, true) => mask::masked_connection(value),
        (false, false) => masked(value),
    }
}

impl Settings {
    /// Values that are right each for itself but not together.
    fn contradictions(&self) -> Vec<Wrong> {
        let mut wrong = Vec::new();
        if !self.broker.engine().is_external() && matches!(self.durability, Durability::Replicas(_)) {
            wrong.push(Wrong(format!(
                "DURABILITY={:?}: must be none or fsync with BROKER_URL={:?}; replicas needs Redis or PostgreSQL",
                self.durability.to_string(),
                self.broker.to_string()
            )));
        }
        if self.connector.redis_streams && !matches!(self.broker.engine(), factory::Location::Redis(_)) {
            wrong
                .push(Wrong(format!("REDIS_STREAMS=true: requires a Redis or Valkey broker, but BROKER_URL is {}", self.broker)));
        }
        let tls = &self.tls;
        if tls.is_set() == tls.key.as_os_str().is_empty() {
            wrong.push(Wrong("TLS_CERT_FILE and TLS_KEY_FILE: must be given together".into()));
        }
        if self.admin_tls.is_set() == self.admin_tls.key.as_os_str().is_empty() {
            wrong.push(Wrong("ADMIN_TLS_CERT_FILE and ADMIN_TLS_KEY_FILE: must be given together".into()));
        }
        let asks = tls.client_auth != tls::ClientAuth::Off;
        if asks == tls.client_roots.as_os_str().is_empty() || asks && !tls.is_set() {
            wrong.push(Wrong(format!(
                "TLS_CLIENT_AUTH={}: must be optional or required where TLS_CLIENT_CA_FILE is given, and only there; both need TLS_CERT_FILE",
                value::client_auth_name(tls.client_auth)
            )));
        }
        if self.telemetry.traces.is_some() && !self.telemetry.has_trace_endpoint() {
            wrong.push(Wrong("OTLP_TRACES: requires OTLP_ENDPOINT".into()));
        }
        wrong
    }

    fn contradictions_of_auth(&self, wrong: &mut Vec<Wrong>) {
        let public = self.bind.addresses.iter().find(|address| !address.to_canonical().is_loopback());
        if let (Some(address), None) = (public, self.auth.mode) {
            wrong.push(Wrong(format!(
                "BIND={:?}: {address} is not a loopback address, so AUTH must be given: enforce, audit, or off to allow unauthenticated access",
                self.bind.to_string()
            )));
        }
        let nobody = self.auth.admins.is_empty() && self.auth.policy_file.as_os_str().is_empty();
        if self.auth.mode == Some(auth::Mode::Enforce) && nobody {
            wrong.push(Wrong("AUTH=enforce: requires AUTH_ADMINS or AUTH_POLICY_FILE; otherwise every request is denied".into()));
        }
        if !self.auth.issuers.is_empty() && self.auth.audiences.is_empty() {
            wrong.push(Wrong("AUTH_OIDC_ISSUERS: requires AUTH_AUDIENCES, the accepted token audiences".into()));
        }
        if let Some(own) = self.auth.issuers.iter().find(|issuer| self.is_own_issuer(&issuer.issuer)) {
            let text = "must not be this server, which signs push tokens for any email a subscription asks for";
            wrong.push(Wrong(format!("AUTH_OIDC_ISSUERS={:?}: {text}", own.to_string())));
        }
    }

    /// True for the URL that this server signs push tokens by.
    fn is_own_issuer(&self, url: &str) -> bool {
        let address = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")).unwrap_or(url);
        let own = [self.push_issuer.as_str(), self.advertised_endpoint.as_str(), &format!("localhost:{}", self.port)];
        own.iter().any(|own| !own.is_empty() && (*own == url || *own == address))
    }

    /// Whether only local users can reach the two ports, and the Pub/Sub API lets all of them read every message.
    /// `ADMIN_HOSTS` implies a proxy, through which others reach the admin port.
    pub(crate) fn is_local_and_open(&self) -> bool {
        let mut addresses = self.bind.addresses.iter().copied().chain(self.admin.map(|admin| admin.ip()));
        self.auth.mode() == auth::Mode::Off
            && self.tls.client_auth == tls::ClientAuth::Off
            && self.admin_hosts.is_empty()
            && addresses.all(|address| address.to_canonical().is_loopback())
    }

    /// By default, connections age only where another node can take them over. In node scope it cannot: acks would move to it
    /// while their stream stays here.
    pub(crate) fn max_connection_age(&self) -> Option<Duration> {
        let may_move = self.broker.engine().is_external() && self.connector.exactly_once_scope == connector::Scope::Cluster;
        let default = may_move.then_some(DEFAULT_CONNECTION_AGE_SECONDS.min(self.connector.stream_close_seconds));

        let given = self.additional().max_connection_age_seconds;
        given.or(default).filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }

    pub(crate) fn engine_options(&self) -> factory::Options {
        let is_set = self.durability_given || self.durability != Durability::Fsync;
        factory::Options { durability: is_set.then_some(self.durability) }
    }

    /// Where the public halves of Landline-issued keys are; empty for nowhere. By default beside the embedded broker's data.
    pub fn keys_file(&self) -> PathBuf {
        match self.broker.engine().data_directory() {
            Some(folder) if self.auth.keys_file.as_os_str().is_empty() => folder.join("keys.json"),
            _ => self.auth.keys_file.clone(),
        }
    }
}

/// Renders the settings in force as a YAML file, secrets masked, each with its origin.
impl fmt::Display for Loaded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (key, origin) in keys::KEYS.iter().zip(&self.origins) {
            let line = format!("{}: {}", key.name.to_lowercase(), value::yaml(&(key.get)(&self.values())));
            let origin = match origin {
                Origin::Default => "default",
                Origin::File => "file",
                Origin::Environment => "environment",
                Origin::CommandLine => "command line",
            };
            writeln!(f, "{line:<52} # {origin}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
