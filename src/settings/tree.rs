//! The configuration that a node runs on. Each part of the node receives the branch that it needs.
//!
//! [`KEYS`](super::keys::KEYS) says which setting each field holds. An empty path or string means that the setting is not set.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use super::{Bind, BrokerAddress, Durability, LogFormat, PreloadList, PreloadMode};
use crate::{
    auth::{AuthConfig, Mode, sign_on::SignOnSettings},
    broker::factory::{self, Location, url_file::UrlFile},
    budget,
    connector::{ConnectorConfig, Scope},
    model::TopicName,
    telemetry::TelemetryConfig,
    tls::{ClientAuth, ServerFiles},
    util::proxy_protocol::Balancers,
};

/// Where metrics are served unless something else is said. On this address alone the server does without when it is taken,
/// so that two servers run side by side on one machine.
pub const DEFAULT_ADMIN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9090);

/// As long as Kubernetes's autoscaler waits before it removes a pod, so a pod that it adds gets its share first.
const DEFAULT_CONNECTION_AGE_SECONDS: u64 = 300;

#[derive(Debug, Clone, Default)]
pub(crate) struct Config {
    pub api: ApiConfig,
    pub admin: AdminConfig,
    pub auth: AuthConfig,
    pub broker: BrokerConfig,
    pub connector: ConnectorConfig,
    pub push: PusherConfig,
    pub telemetry: TelemetryConfig,
    pub preload: PreloadConfig,
    pub drain: DrainConfig,
    pub log: LogConfig,
    pub audit_topic: Option<TopicName>,
    pub exports_file: PathBuf,
    pub encryption_keys_file: PathBuf,
    pub signing_secret_file: PathBuf,
    /// In bytes. 0 means the container's limit.
    pub memory_limit: u64,
}

impl Config {
    /// Whether only local users can reach the two ports, and the Pub/Sub API lets all of them read every message.
    /// `ADMIN_HOSTS` implies a proxy, through which others reach the admin port.
    pub fn is_local_and_open(&self) -> bool {
        let mut addresses = self.api.bind.addresses.iter().copied().chain(self.admin.address.map(|admin| admin.ip()));
        self.auth.mode() == Mode::Off
            && self.api.tls.client_auth == ClientAuth::Off
            && self.admin.hosts.is_empty()
            && addresses.all(|address| address.to_canonical().is_loopback())
    }

    /// By default, the admin port shows nobody what the Pub/Sub API would deny them.
    pub fn admin_requires_credentials(&self) -> bool {
        self.admin.requires_credentials.unwrap_or(self.auth.mode() == Mode::Enforce)
    }

    /// A service on localhost often trusts every caller, so a role in one project must not be enough to reach it.
    pub fn allows_loopback_push(&self) -> bool {
        self.push.internal_networks.unwrap_or(self.auth.mode() != Mode::Enforce)
    }

    /// By default, connections age only where another node can take them over. In node scope it cannot: acks would move to it
    /// while their stream stays here.
    pub fn max_connection_age(&self) -> Option<Duration> {
        let may_move = self.broker.engine().is_external() && self.connector.exactly_once_scope == Scope::Cluster;
        let default = may_move.then_some(DEFAULT_CONNECTION_AGE_SECONDS.min(self.connector.stream_close_seconds));

        self.api.max_connection_age_seconds.or(default).filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }

    pub fn engine_options(&self) -> factory::Options {
        factory::Options {
            durability: self.broker.durability,
            declarations: self.broker.declarations.clone(),
            expects_service: false,
        }
    }

    /// The file of the service accounts' public keys. By default it is in the embedded broker's directory.
    pub fn keys_file(&self) -> PathBuf {
        match self.broker.engine().data_directory() {
            Some(directory) if self.auth.keys_file.as_os_str().is_empty() => directory.join("keys.json"),
            _ => self.auth.keys_file.clone(),
        }
    }

    /// The default needs no setting, which an earlier release would reject after a rollback.
    pub fn signing_secret_file(&self) -> Option<PathBuf> {
        if !self.signing_secret_file.as_os_str().is_empty() {
            return Some(self.signing_secret_file.clone());
        }
        Some(self.auth.keys_file.parent()?.join(super::keys::SIGNING_SECRET_NAME)).filter(|path| path.exists())
    }

    /// Sets the process's memory limit. Must be called before a broker is opened.
    pub fn apply_to_process(&self) {
        // A node without this setting leaves the limit that another node of the process has set.
        if self.memory_limit > 0 {
            budget::limit::configure(self.memory_limit);
        }
        budget::allocator::configure();
    }
}

/// The port of the Pub/Sub API.
#[derive(Debug, Clone)]
pub(crate) struct ApiConfig {
    /// 0 picks a free port.
    pub port: u16,
    pub bind: Bind,
    pub tls: ServerFiles,
    pub advertised_endpoint: String,
    pub cors_origins: Vec<String>,
    /// Also applies to the admin port and the console's port.
    pub balancers: Balancers,
    pub enable_reflection: bool,
    pub max_concurrent_streams: u32,
    pub max_connections: usize,
    /// 0 means no limit, and `None` that [`Config::max_connection_age`] decides.
    pub max_connection_age_seconds: Option<u64>,
    /// 0 means one for each core.
    pub workers: usize,
}

impl Default for ApiConfig {
    fn default() -> Self {
        Self {
            port: 8085,
            bind: Bind::localhost(),
            tls: ServerFiles::default(),
            advertised_endpoint: String::new(),
            cors_origins: Vec::new(),
            balancers: Balancers::default(),
            enable_reflection: true,
            max_concurrent_streams: 65_536,
            max_connections: 16_384,
            max_connection_age_seconds: None,
            workers: 0,
        }
    }
}

/// The admin port and the console.
#[derive(Debug, Clone)]
pub(crate) struct AdminConfig {
    pub address: Option<SocketAddr>,
    pub console_address: Option<SocketAddr>,
    pub tls: ServerFiles,
    /// In lower case.
    pub hosts: Vec<String>,
    pub password_file: PathBuf,
    /// `None` means that [`Config::admin_requires_credentials`] decides.
    pub requires_credentials: Option<bool>,
    pub sign_on: SignOnSettings,
}

impl Default for AdminConfig {
    fn default() -> Self {
        Self {
            address: Some(DEFAULT_ADMIN),
            console_address: None,
            tls: ServerFiles::default(),
            hosts: Vec::new(),
            password_file: PathBuf::new(),
            requires_credentials: None,
            sign_on: SignOnSettings::default(),
        }
    }
}

/// Displays as its address, without passwords.
#[derive(Debug, Clone)]
pub(crate) struct BrokerConfig {
    pub address: BrokerAddress,
    pub url_file: PathBuf,
    /// That file once it has been read, if it can be read again.
    pub followed_file: Option<UrlFile>,
    /// The data directory that must move to this broker before a node serves it; empty if there is none.
    pub move_from: PathBuf,
    /// `None` leaves the choice to the engine.
    pub durability: Option<Durability>,
    pub declarations: factory::declarations::Declarations,
    /// An environment variable that names another broker than the default, and the setting that it was probably meant for.
    pub ignored_choice: Option<(String, &'static str)>,
}

impl BrokerConfig {
    pub fn engine(&self) -> Location<'_> {
        self.address.engine().following(self.followed_file.as_ref())
    }
}

impl Default for BrokerConfig {
    fn default() -> Self {
        Self {
            address: BrokerAddress::Embedded("./data".into()),
            url_file: PathBuf::new(),
            followed_file: None,
            move_from: PathBuf::new(),
            durability: None,
            declarations: Default::default(),
            ignored_choice: None,
        }
    }
}

impl fmt::Display for BrokerConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.address)
    }
}

/// Push delivery.
#[derive(Clone, Default)]
pub(crate) struct PusherConfig {
    /// `None` allows private networks, and leaves loopback to [`Config::allows_loopback_push`].
    pub internal_networks: Option<bool>,
    pub ca_file: PathBuf,
    pub proxy: String,
    pub no_proxy: String,
    pub issuer: String,
}

impl PusherConfig {
    pub fn allows_private_networks(&self) -> bool {
        self.internal_networks != Some(false)
    }
}

/// The proxy's URL can contain a password.
impl fmt::Debug for PusherConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PusherConfig").finish_non_exhaustive()
    }
}

/// The resources that exist before the node serves.
#[derive(Debug, Clone)]
pub(crate) struct PreloadConfig {
    pub list: PreloadList,
    pub file: PathBuf,
    pub existing: PreloadMode,
}

impl Default for PreloadConfig {
    fn default() -> Self {
        Self { list: PreloadList::default(), file: PathBuf::new(), existing: PreloadMode::Keep }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct DrainConfig {
    pub delay_seconds: u64,
    pub seconds: u64,
}

impl Default for DrainConfig {
    fn default() -> Self {
        Self { delay_seconds: 0, seconds: 25 }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct LogConfig {
    /// A level, or `target=level` items.
    pub filter: String,
    pub format: LogFormat,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { filter: "info".into(), format: LogFormat::Text }
    }
}
