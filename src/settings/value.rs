//! The types of values and their parsers. A parser answers `None` for what is out of range.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
    path::PathBuf,
    time::Duration,
};

use bytesize::ByteSize;
use http::{HeaderName, HeaderValue};
use tracing_subscriber::filter::Targets;
use url::Url;

pub use crate::broker::factory::Durability;
use crate::broker::factory::Location;
use crate::{
    auth::{self, IssuerSpec, Mode},
    connector::Scope,
    telemetry::Protocol,
    tls::ClientAuth,
    util::text_file::scalar,
};

/// A decimal number within a range.
pub(super) fn integer<T: TryFrom<u64>>(text: &str, range: RangeInclusive<u64>) -> Option<T> {
    let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    within(digits.then(|| text.parse().ok()).flatten()?, range)
}

/// A number of seconds, or a duration such as `10m`.
pub(super) fn seconds<T: TryFrom<u64>>(text: &str, range: RangeInclusive<u64>) -> Option<T> {
    within(scalar::seconds(text)?, range)
}

/// A number of bytes, or a size such as `1.5GiB`.
pub(super) fn bytes<T: TryFrom<u64>>(text: &str, range: RangeInclusive<u64>) -> Option<T> {
    let has_unit = text.ends_with(|unit: char| unit.is_ascii_alphabetic());
    if has_unit { within(text.parse::<ByteSize>().ok()?.as_u64(), range) } else { integer(text, range) }
}

fn within<T: TryFrom<u64>>(number: u64, range: RangeInclusive<u64>) -> Option<T> {
    range.contains(&number).then(|| T::try_from(number).ok()).flatten()
}

/// A word in any letter case. YAML 1.1 tools turn an unquoted `off` into `false`.
fn keyword(text: &str) -> String {
    if text.eq_ignore_ascii_case("false") { "off".into() } else { text.to_ascii_lowercase() }
}

/// Lowercases what precedes the first colon, such as the scheme of a URL, and never a password or a path.
pub(super) fn lowercase_keyword(text: &str) -> String {
    match text.split_once(':') {
        Some((word, rest)) if word.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'+') => {
            format!("{}:{rest}", word.to_ascii_lowercase())
        }
        _ => text.to_owned(),
    }
}

/// Zero for a window that is turned off.
pub(super) fn undo_window(text: &str) -> Option<Duration> {
    const MAX_SECONDS: u64 = 31 * 86_400;

    let seconds = if matches!(&*keyword(text), "" | "off") { 0 } else { scalar::seconds(text)? };
    (seconds <= MAX_SECONDS).then(|| Duration::from_secs(seconds))
}

/// Whether the acknowledged successors of a redelivered message are redelivered too.
pub(super) fn ordered_redelivery(text: &str) -> Option<bool> {
    match &*keyword(text) {
        "all" => Some(true),
        "unacked" => Some(false),
        _ => None,
    }
}

/// Text without control characters.
pub(super) fn text(text: &str) -> Option<String> {
    (!text.contains(char::is_control)).then(|| text.to_owned())
}

pub(super) fn scope(text: &str) -> Option<Scope> {
    match &*keyword(text) {
        "cluster" => Some(Scope::Cluster),
        "node" => Some(Scope::Node),
        _ => None,
    }
}

pub(super) fn client_auth(text: &str) -> Option<ClientAuth> {
    [ClientAuth::Off, ClientAuth::Optional, ClientAuth::Required]
        .into_iter()
        .find(|auth| client_auth_name(*auth) == keyword(text))
}

/// A mode of authentication; empty leaves it to the addresses.
pub(super) fn auth_mode(text: &str) -> Option<Option<Mode>> {
    if text.is_empty() {
        return Some(None);
    }
    [Mode::Off, Mode::Audit, Mode::Enforce].into_iter().find(|mode| auth_mode_name(*mode) == keyword(text)).map(Some)
}

/// The word for it in the settings.
pub(super) fn auth_mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::Off => "off",
        Mode::Audit => "audit",
        Mode::Enforce => "enforce",
    }
}

/// Texts separated by commas, or by semicolons as lists of files are joined.
pub(super) fn texts(given: &str) -> Option<Vec<String>> {
    let items = text(given)?;
    Some(items.split([',', ';']).map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect())
}

/// Members of policies.
pub(super) fn members(given: &str) -> Option<Vec<String>> {
    let member = |item: String| [item.clone(), lowercase_keyword(&item)].into_iter().find(|member| auth::is_member(member));
    texts(given)?.into_iter().map(member).collect()
}

/// Identity providers.
pub(super) fn issuers(given: &str) -> Option<Vec<IssuerSpec>> {
    texts(given)?.iter().map(|item| IssuerSpec::parse(item).or_else(|| IssuerSpec::parse(&lowercase_keyword(item)))).collect()
}

/// The word for it in the settings.
pub(super) fn client_auth_name(auth: ClientAuth) -> &'static str {
    match auth {
        ClientAuth::Off => "off",
        ClientAuth::Optional => "optional",
        ClientAuth::Required => "required",
    }
}

/// Node ids stay short, because every ack id carries one.
const NODE_ID_MAX_BYTES: usize = 64;

/// A node's name; empty asks for a random one.
pub(super) fn node_id(text: &str) -> Option<String> {
    let legal = text.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b));
    (legal && text.len() <= NODE_ID_MAX_BYTES).then(|| text.to_owned())
}

/// `allow` or `deny`.
pub(super) fn allowed(text: &str) -> Option<bool> {
    match &*keyword(text) {
        "allow" => Some(true),
        "deny" => Some(false),
        _ => None,
    }
}

/// An http or https URL that paths can be put behind; empty for none.
pub(super) fn issuer(text: &str) -> Option<String> {
    let text = &lowercase_keyword(text);
    // Tokens carry the text as it is written, so the parser must have had nothing to correct in it.
    let is_legal = |url: Url| {
        let after_scheme = text.strip_prefix(url.scheme()).and_then(|rest| rest.strip_prefix("://"));
        after_scheme.is_some_and(|rest| !rest.starts_with('/') && !rest.ends_with('/'))
            && text.bytes().all(|b| b.is_ascii_graphic() && !b"?#\"\\".contains(&b))
    };
    (text.is_empty() || http_url(text).is_some_and(is_legal)).then(|| text.to_owned())
}

fn http_url(text: &str) -> Option<Url> {
    Url::parse(text).ok().filter(|url| ["http", "https"].contains(&url.scheme()))
}

/// Parses an HTTP or HTTPS URL that has only a host and a port.
pub(super) fn console_url(text: &str) -> Option<String> {
    if text.is_empty() {
        return Some(String::new());
    }

    let url = http_url(text)?;
    Some(url.origin().ascii_serialization()).filter(|origin| url.as_str() == format!("{origin}/"))
}

/// Origins of pages that browsers may let call: `*`, or `scheme://host[:port]` as browsers write them, separated by commas.
pub(super) fn origins(given: &str) -> Option<Vec<String>> {
    // Origins are compared byte by byte with what browsers send. The parser would take `*` for a letter of the host.
    let origin = |item: &str| match &*keyword(item) {
        "localhost" => Some("localhost".to_owned()),
        _ => console_url(item).filter(|origin| !origin.contains('*')),
    };
    let items = texts(given)?;
    if items == ["*"] {
        return Some(items);
    }
    items.iter().map(|item| origin(item)).collect()
}

/// `host:port` with a port from 1; empty for none.
pub(super) fn endpoint(text: &str) -> Option<String> {
    if text.is_empty() {
        return Some(String::new());
    }
    let (host, port) = text.rsplit_once(':')?;
    let _: u16 = integer(port, 1..=65_535)?;
    let bracketed = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
    let legal = match bracketed {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b)),
    };
    legal.then(|| text.to_owned())
}

/// An IP address and a port; empty for none.
pub(super) fn admin(text: &str) -> Option<Option<SocketAddr>> {
    if text.is_empty() { Some(None) } else { keyword(text).replace("localhost:", "127.0.0.1:").parse().ok().map(Some) }
}

/// How OTLP travels.
pub(super) fn otlp_protocol(text: &str) -> Option<Protocol> {
    [Protocol::Grpc, Protocol::Http].into_iter().find(|protocol| otlp_protocol_name(*protocol) == keyword(text))
}

/// The word for it in the settings.
pub(super) fn otlp_protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Grpc => "grpc",
        Protocol::Http => "http",
    }
}

/// `off`, or a part of all.
pub(super) fn traces(text: &str) -> Option<Option<f64>> {
    if keyword(text) == "off" {
        return Some(None);
    }
    text.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio)).map(Some)
}

/// Names with values; a value may hold an equals sign.
pub(super) fn pairs(given: &str) -> Option<Vec<(String, String)>> {
    let pair = |item: &String| {
        let (name, value) = item.split_once('=')?;
        let name = name.trim();
        (!name.is_empty()).then(|| (name.to_owned(), value.trim().to_owned()))
    };
    texts(given)?.iter().map(pair).collect()
}

/// Pairs that HTTP takes for headers.
pub(super) fn headers(given: &str) -> Option<Vec<(String, String)>> {
    let legal = |(name, value): &(String, String)| {
        HeaderName::try_from(name.as_str()).is_ok() && HeaderValue::try_from(value.as_str()).is_ok()
    };
    pairs(given).filter(|pairs| pairs.iter().all(legal))
}

/// A level or a list of `target=level`.
pub(super) fn log_filter(text: &str) -> Option<String> {
    let text = if keyword(text) == "off" { "off" } else { text };
    let levels = ["off", "error", "warn", "info", "debug", "trace"];
    // A bare word that is no level would be read as the name of a target, and a misspelt level silence the log.
    let words_are_levels = text.split(',').all(|item| {
        let level = item.rsplit_once('=').map_or(item, |(_, level)| level);
        levels.contains(&level.trim().to_ascii_lowercase().as_str())
    });
    (words_are_levels && text.parse::<Targets>().is_ok()).then(|| text.to_owned())
}

/// The addresses to listen on, at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bind {
    /// In the order given.
    pub addresses: Vec<IpAddr>,
    /// The second address is a convenience that may be missing on a machine without IPv6.
    pub is_localhost: bool,
}

impl Bind {
    /// Both loopback addresses: a client that resolves `localhost` may take either.
    pub fn localhost() -> Self {
        Self { addresses: vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()], is_localhost: true }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        if text.eq_ignore_ascii_case("localhost") {
            return Some(Self::localhost());
        }
        let mut addresses: Vec<IpAddr> = Vec::new();
        for item in text.split([',', ';']).map(str::trim) {
            let bare = item.strip_prefix('[').and_then(|i| i.strip_suffix(']'));
            let address = match bare {
                Some(bare) => bare.parse::<Ipv6Addr>().ok()?.into(),
                None => item.parse().ok()?,
            };
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        Some(Self { addresses, is_localhost: false })
    }
}

impl fmt::Display for Bind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_localhost {
            return f.write_str("localhost");
        }
        let texts: Vec<_> = self.addresses.iter().map(ToString::to_string).collect();
        f.write_str(&texts.join(","))
    }
}

/// The engine and the location of its data. Displays without passwords.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum BrokerAddress {
    Embedded(PathBuf),
    Memory,
    /// The URL as given, password included.
    Redis(String),
    /// The URL or connection string as given, password included.
    Postgres(String),
}

impl BrokerAddress {
    pub(super) fn parse(given: &str) -> Option<Self> {
        Location::from_url(&text(given)?).map(Self::from)
    }

    pub fn engine(&self) -> Location<'_> {
        match self {
            Self::Embedded(path) => Location::Embedded(path),
            Self::Memory => Location::Memory,
            Self::Redis(url) => Location::Redis(url.into()),
            Self::Postgres(url) => Location::Postgres(url.into()),
        }
    }
}

impl From<Location<'_>> for BrokerAddress {
    fn from(location: Location<'_>) -> Self {
        match location {
            Location::Embedded(path) => Self::Embedded(path.into()),
            Location::Memory => Self::Memory,
            Location::Redis(url) => Self::Redis(url.text.into()),
            Location::Postgres(url) => Self::Postgres(url.text.into()),
        }
    }
}

impl fmt::Display for BrokerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Embedded(path) => write!(f, "embedded:{}", path.display()),
            Self::Memory => f.write_str("memory:"),
            Self::Redis(url) | Self::Postgres(url) => f.write_str(&super::mask::masked_connection(url)),
        }
    }
}

impl fmt::Debug for BrokerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl Durability {
    pub(super) fn parse(text: &str) -> Option<Self> {
        match &*keyword(text) {
            "none" => Some(Self::None),
            "fsync" => Some(Self::Fsync),
            other => Some(Self::Replicas(integer(other.strip_prefix("replicas:")?, 1..=16)?)),
        }
    }
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Fsync => f.write_str("fsync"),
            Self::Replicas(count) => write!(f, "replicas:{count}"),
        }
    }
}

/// Form of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    /// One JSON object a line.
    Json,
}

impl LogFormat {
    pub(super) fn parse(text: &str) -> Option<Self> {
        match &*keyword(text) {
            "text" => Some(Self::Text),
            "json" => Some(Self::Json),
            _ => None,
        }
    }
}

impl fmt::Display for LogFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Text => "text",
            Self::Json => "json",
        })
    }
}

/// What the start does to a resource that exists and differs from what the settings ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PreloadMode {
    Keep,
    /// Applies what has changed in the file since the last preload.
    Merge,
    Update,
}

impl PreloadMode {
    pub(super) fn parse(text: &str) -> Option<Self> {
        match &*keyword(text) {
            "keep" => Some(Self::Keep),
            "merge" => Some(Self::Merge),
            "update" => Some(Self::Update),
            _ => None,
        }
    }
}

impl fmt::Display for PreloadMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Keep => "keep",
            Self::Merge => "merge",
            Self::Update => "update",
        })
    }
}

/// A value as YAML writes it: bare when it is a number, a flag or a plain word, quoted otherwise.
pub(super) fn yaml(value: &str) -> String {
    let plain = !value.is_empty() && value.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-".contains(&b));
    if plain { value.to_owned() } else { format!("{value:?}") }
}
