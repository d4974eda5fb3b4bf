//! The arguments of `landline init`.
//!
//! The parsers admit only characters that have no meaning in a shell, a URL or a file name.

use std::{
    net::{IpAddr, Ipv6Addr},
    path::PathBuf,
    time::Duration,
};

use clap::{Args, Subcommand, ValueEnum, builder::NonEmptyStringValueParser};
use rustls::pki_types::{DnsName, ServerName};
use serde::{Deserialize, Serialize};

use super::{
    AUDIT_PROJECT,
    setup::{Platform, Setup},
};
use crate::cli::keys::arguments::{parse_email, parse_lifetime};

const POSTGRES_PORT: u16 = 5432;
/// With `-landline` appended, a longer name would be cut off by the chart.
const MAX_RELEASE_LENGTH: usize = 43;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum Init {
    /// Write values for the Helm chart, with their Secrets. Run it again to add a key or renew the certificate
    Kubernetes {
        #[command(flatten)]
        cluster: Cluster,
        #[command(flatten)]
        common: Common,
    },
    /// Write the files for the systemd unit. Run it again to add a key or renew the certificate
    Host(Common),
}

impl Init {
    pub(super) fn parts(&self) -> (&Common, Setup) {
        let (common, platform) = match self {
            Self::Kubernetes { cluster, common } => (common, Platform::Kubernetes(cluster.clone())),
            Self::Host(common) => (common, Platform::Host),
        };
        (common, Setup { platform, site: common.site.clone() })
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Common {
    /// The directory to write; it is created if necessary
    #[arg(default_value = ".")]
    pub directory: PathBuf,

    /// Add a key that may publish and subscribe in the project; may be repeated
    #[arg(long, value_name = "PROJECT/NAME", value_parser = parse_application)]
    pub app: Vec<(String, String)>,

    /// Add a key and a group that may manage the project; may be repeated
    #[arg(long, value_name = "PROJECT", value_parser = parse_project)]
    pub team: Vec<String>,

    /// Add a key for another administrator to an existing directory
    #[arg(long, value_name = "EMAIL", value_parser = parse_email, conflicts_with_all = ["app", "team", "convert"])]
    pub add_admin: Option<String>,

    /// Reject the keys of --app, --team and --add-admin after this long, such as 90d; by default they do not expire
    #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
    pub expires_in: Option<Duration>,

    /// Convert a directory from an earlier release, so that a clone without its secrets can apply changes
    #[arg(long, conflicts_with_all = ["app", "team", "expires_in"])]
    pub convert: bool,

    #[command(flatten)]
    pub site: Site,
}

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum Secrets {
    /// Print the Kubernetes Secrets that have a password or a private key, for kubectl or SOPS
    Print {
        /// By default, all that the installation has
        secret: Option<Secret>,
    },
    /// Replace one secret in the current directory. On Kubernetes, print its Secret for `kubectl replace -f -`
    Rotate {
        secret: Secret,

        /// For the database: the URL with which psql reaches the primary. For Redis: the URLs that redis-setup.sh takes
        #[arg(long, value_name = "URL", value_parser = NonEmptyStringValueParser::new())]
        #[arg(required_if_eq_any([("secret", "database"), ("secret", "redis")]))]
        admin_url: Option<String>,

        /// Do not verify that server by logging in with the current password, for example because it is lost
        #[arg(long, requires = "admin_url")]
        force: bool,
    },
}

/// A secret that the nodes read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Secret {
    /// The password of the console and the backups
    Password,
    /// The nodes' certificate and its key
    Tls,
    /// The secret that keeps a backup from being used to create tokens
    Signing,
    /// The database's URL and its password
    Database,
    /// Redis's URL and its password
    Redis,
    /// The keys that encrypt messages, which `landline encryption-keys` rotates
    Encryption,
}

// The flags of both platforms that only the first run applies. A field has the name of its flag.
#[derive(Debug, Clone, Default, Args, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct Site {
    /// A DNS name at which clients reach Landline; may be repeated. A host needs at least one
    #[arg(long, value_name = "HOST", value_parser = parse_host_name)]
    pub name: Vec<String>,

    /// The service account of the administrator's key; admin@landline.local by default. See also --add-admin
    #[arg(long, value_name = "EMAIL", value_parser = parse_email)]
    pub admin: Option<String>,

    /// Store messages on these PostgreSQL servers, separated by commas, instead of the embedded broker; converts an existing directory
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = parse_postgres_server)]
    pub postgres: Vec<(String, u16)>,

    /// CA certificates (PEM) of the PostgreSQL servers; by default the system's
    #[arg(long, value_name = "FILE", requires = "postgres")]
    pub postgres_ca_file: Option<PathBuf>,

    /// Store messages on this Redis or Valkey server instead of the embedded broker; converts an existing directory
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = parse_server, conflicts_with = "postgres")]
    pub redis: Vec<(String, Option<u16>)>,

    /// --redis lists the Sentinels, separated by commas, that monitor the primary of this name
    #[arg(long, value_name = "NAME", value_parser = parse_primary, requires = "redis", conflicts_with = "redis_cluster")]
    pub redis_sentinel: Option<String>,

    /// --redis lists servers of a Cluster, separated by commas
    #[arg(long, requires = "redis")]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub redis_cluster: bool,

    /// CA certificates (PEM) of the Redis servers and Sentinels; by default the system's
    #[arg(long, value_name = "FILE", requires = "redis")]
    pub redis_ca_file: Option<PathBuf>,

    /// Expect this name in all their certificates, if they announce IP addresses that the certificates lack
    #[arg(long, value_name = "HOST", value_parser = parse_host_name, requires = "redis")]
    pub redis_server_name: Option<String>,

    /// Encrypt the data of all messages, also in an existing installation. If the key is lost, so are the messages
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub encrypt: bool,

    /// Use this certificate chain (PEM) instead of creating a CA
    #[arg(long, value_name = "FILE", requires_all = ["key_file", "ca_file"])]
    pub cert_file: Option<PathBuf>,

    /// Private key of that certificate, PEM
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    pub key_file: Option<PathBuf>,

    /// CA certificates (PEM) with which clients verify that certificate
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    pub ca_file: Option<PathBuf>,
}

// The flags of Kubernetes that only the first run applies. A field has the name of its flag.
#[derive(Debug, Clone, Default, Args, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct Cluster {
    /// The name of the Helm release; landline by default
    #[arg(long, value_name = "NAME", value_parser = parse_release)]
    pub release: Option<String>,

    /// The namespace of the release; required for a new installation
    #[arg(long, value_name = "NAME", value_parser = parse_namespace)]
    pub namespace: Option<String>,

    /// Landline's image, optionally with a tag or digest; by default the chart's
    #[arg(long, value_name = "REPOSITORY", value_parser = parse_image)]
    pub image: Option<String>,

    /// A fixed address for the Service, for the hostAliases of unmodified applications
    #[arg(long, value_name = "ADDRESS")]
    pub service_ip: Option<IpAddr>,

    /// Request the certificate from this cert-manager Issuer instead of creating a CA
    #[arg(long, value_name = "NAME", value_parser = parse_issuer, conflicts_with_all = ["cert_file", "cluster_issuer"])]
    pub issuer: Option<String>,

    /// Request the certificate from this cert-manager ClusterIssuer instead of creating a CA
    #[arg(long, value_name = "NAME", value_parser = parse_issuer, conflicts_with = "cert_file")]
    pub cluster_issuer: Option<String>,
}

/// A label of RFC 1123, as Kubernetes defines it.
fn is_label(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
        && !text.starts_with('-')
        && !text.ends_with('-')
}

fn parse_label(text: &str) -> Result<String, &'static str> {
    is_label(text).then(|| text.to_owned()).ok_or("must have 1 to 63 lowercase letters, digits and inner hyphens")
}

fn parse_namespace(text: &str) -> Result<String, &'static str> {
    let namespace = parse_label(text)?;
    let is_number = namespace.bytes().all(|byte| byte.is_ascii_digit());
    if is_number { Err("must not be a number, because a DNS name cannot end in one") } else { Ok(namespace) }
}

fn parse_release(text: &str) -> Result<String, &'static str> {
    let is_valid =
        is_label(text) && text.len() <= MAX_RELEASE_LENGTH && text.starts_with(|first: char| first.is_ascii_lowercase());
    is_valid
        .then(|| text.to_owned())
        .ok_or("must have up to 43 lowercase letters, digits and inner hyphens, and begin with a letter")
}

fn parse_issuer(text: &str) -> Result<String, &'static str> {
    text.split('.').all(is_label).then(|| text.to_owned()).ok_or("must be the name of a Kubernetes object")
}

fn parse_project(text: &str) -> Result<String, &'static str> {
    if text == AUDIT_PROJECT { Err("this project is reserved for the audit log") } else { parse_label(text) }
}

fn parse_application(text: &str) -> Result<(String, String), &'static str> {
    let (project, name) = text.split_once('/').ok_or("must be a project and a name, such as shop/orders")?;
    if name == super::accounts::TEAM {
        return Err("this name is reserved for the key of --team");
    }
    Ok((parse_project(project)?, parse_label(name)?))
}

fn parse_host_name(text: &str) -> Result<String, &'static str> {
    let name = text.to_ascii_lowercase();
    let is_valid = name.split('.').all(is_label) && DnsName::try_from(name.as_str()).is_ok();
    is_valid.then_some(name).ok_or("must be a DNS name such as pubsub.shop.example, not an IP address, a wildcard or a URL")
}

fn parse_primary(text: &str) -> Result<String, &'static str> {
    let is_valid = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    is_valid.then(|| text.to_owned()).ok_or("must be the name in `sentinel monitor`, with only letters, digits, ., - and _")
}

fn parse_postgres_server(text: &str) -> Result<(String, u16), &'static str> {
    parse_server(text).map(|(host, port)| (host, port.unwrap_or(POSTGRES_PORT)))
}

/// Returns the host, with the brackets of an IPv6 address, and the port.
fn parse_server(text: &str) -> Result<(String, Option<u16>), &'static str> {
    const FORM: &str = "must be a host with an optional port, such as db1:5432 or [2001:db8::1]:5432";

    let text = text.trim();
    let (host, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
        Some((host, port)) => (host, Some(port.parse::<u16>().ok().filter(|port| *port != 0).ok_or(FORM)?)),
        None => (text, None),
    };

    let is_valid = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => !host.contains(':') && ServerName::try_from(host).is_ok(),
    };
    is_valid.then(|| (host.to_owned(), port)).ok_or(FORM)
}

fn parse_image(text: &str) -> Result<String, &'static str> {
    let is_valid = text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/:@".contains(&byte))
        && !text.contains("//");
    is_valid.then(|| text.to_owned()).ok_or("must be an image such as registry.example/team/landline")
}
