//! Where Redis is: the broker URL taken apart.
//!
//! `redis://user:password@host:port/database`, `rediss://…` for TLS, `redis+cluster://h1:p1,h2:p2`,
//! `redis+sentinel://h1:p1,h2:p2/master?db=0&sentinel_user=…&sentinel_password=…`. The last two take `rediss+…` for TLS. With TLS,
//! `tls_ca=FILE` names the certificates to trust in place of the system's, `tls_cert=FILE&tls_key=FILE` the client's own.
//! `tls_pin=FILE` trusts exactly the certificates in a file, and `tls_server_name=NAME` is verified in place of each host.
//! `persistence=managed` says that a service keeps the data by its own means.
//! `valkey` and `valkeys` are synonyms of `redis` and `rediss`.

use std::{fmt, path::PathBuf, sync::Arc};

use redis::RedisConnectionInfo;
use rustls::{ClientConfig, pki_types::ServerName};

use crate::{
    broker::common::{
        declarations::Declarations,
        url_file::{self, BrokerUrl},
    },
    tls::{self, Trust},
    util::text_file::reloaded::Reloaded,
};

const DEFAULT_PORT: u16 = 6379;
const DEFAULT_SENTINEL_PORT: u16 = 26379;

/// A server's address.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Endpoint {
    pub host: String,
    pub port: u16,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// How the servers are arranged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Arrangement {
    Single,
    Cluster,
    /// Sentinels that know the current master of this name.
    Sentinel(String),
}

/// A parsed broker URL.
#[derive(Clone)]
pub struct Address {
    pub arrangement: Arrangement,
    pub endpoints: Vec<Endpoint>,
    pub database: i64,
    pub tls: Option<Tls>,
    /// A service keeps the data through a restart, by means that a node cannot see.
    pub has_managed_persistence: bool,
    /// They come from the settings, never from the URL.
    pub declarations: Declarations,
    credentials: Arc<Reloaded<Credentials>>,
}

#[derive(Clone)]
struct Credentials {
    username: Option<String>,
    password: Option<String>,
    sentinel_user: Option<String>,
    sentinel_password: Option<String>,
}

/// TLS parameters. The PEM files are read for each new connection.
#[derive(Clone, Default)]
pub struct Tls {
    ca: Option<PathBuf>,
    pin: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    server_name: Option<ServerName<'static>>,
}

impl Tls {
    /// # Errors
    /// Which file is missing or invalid.
    pub fn config(&self) -> Result<ClientConfig, String> {
        let identity = self.cert.as_deref().zip(self.key.as_deref());
        let config = match &self.pin {
            Some(pin) => tls::pinned_config(pin, identity),
            None => tls::client_config(&self.ca.clone().map_or(Trust::System, Trust::Roots), identity),
        };
        config.map_err(|error| error.to_string())
    }

    pub fn names_files(&self) -> bool {
        self.ca.is_some() || self.pin.is_some() || self.cert.is_some()
    }

    /// The name that is sent to a server and expected in its certificate.
    ///
    /// # Errors
    /// If the host is neither a DNS name nor an IP address.
    pub fn server_name(&self, server: &Endpoint) -> Result<ServerName<'static>, String> {
        self.server_name.clone().map_or_else(|| server_name(&server.host), Ok)
    }
}

fn server_name(name: &str) -> Result<ServerName<'static>, String> {
    ServerName::try_from(name.to_owned()).map_err(|_| format!("'{name}' is not a valid TLS server name"))
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Without the password: this is printed.
        write!(f, "{:?} {:?} database {}", self.arrangement, self.endpoints, self.database)
    }
}

fn decode(text: &str) -> Result<String, String> {
    let decoded = percent_encoding::percent_decode_str(text).decode_utf8();
    decoded.map(String::from).map_err(|_| "user or password is not UTF-8".to_owned())
}

fn endpoint(text: &str, default_port: u16) -> Result<Endpoint, String> {
    let wrong = || format!("'{text}' is not a host and port");
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => {
            let (host, rest) = rest.split_once(']').ok_or_else(wrong)?;
            (host, rest.strip_prefix(':'))
        }
        None => text.rsplit_once(':').map_or((text, None), |(host, port)| (host, Some(port))),
    };
    let port: u16 = port.map_or(Ok(default_port), |p| p.parse().map_err(|_| wrong()))?;
    if host.is_empty() || host.contains('=') || port == 0 { Err(wrong()) } else { Ok(Endpoint { host: host.to_owned(), port }) }
}

/// Whether a part of a password may have been taken for a host, a database or a parameter.
fn may_misplace_password(url: &str) -> bool {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let (authority, tail) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let lacks_host = !authority.contains('@') && authority.split(',').any(|host| endpoint(host, DEFAULT_PORT).is_err());
    lacks_host || tail.contains('@') || rest.to_ascii_lowercase().contains("password=")
}

impl Address {
    /// Takes a broker URL apart.
    ///
    /// # Errors
    /// What is wrong with it; the password is never repeated.
    pub fn parse<'u>(url: impl Into<BrokerUrl<'u>>) -> Result<Self, String> {
        Self::parse_with_credentials(url.into()).map(|(address, _)| address)
    }

    /// Also returns the credentials that are written in this URL.
    fn parse_with_credentials(url: BrokerUrl<'_>) -> Result<(Self, Credentials), String> {
        Self::parse_parts(url).map_err(|error| match error.find('\'').zip(error.rfind('\'')) {
            Some((start, end)) if may_misplace_password(url.text) => {
                format!("{}'***'{}; special characters in a password must be percent-encoded", &error[..start], &error[end + 1..])
            }
            _ => error,
        })
    }

    fn parse_parts(url: BrokerUrl<'_>) -> Result<(Self, Credentials), String> {
        let (scheme, rest) = url.text.split_once("://").ok_or_else(|| "no scheme".to_owned())?;
        let (base, kind) = scheme.split_once('+').unwrap_or((scheme, ""));
        let tls = match base {
            "redis" | "valkey" => false,
            "rediss" | "valkeys" => true,
            _ => return Err(format!("unknown scheme '{scheme}'")),
        };
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (login, hosts) = authority.rsplit_once('@').map_or((None, authority), |(login, hosts)| (Some(login), hosts));
        let (mut username, mut password) = (None, None);
        if let Some(login) = login {
            let (user, secret) = login.split_once(':').unwrap_or((login, ""));
            username = Some(decode(user)?).filter(|u| !u.is_empty());
            password = Some(decode(secret)?).filter(|p| !p.is_empty());
        }
        let (mut database, mut sentinel_user, mut sentinel_password, mut files) = (0u32, None, None, Tls::default());
        let mut has_managed_persistence = false;
        for (name, value) in query.split('&').filter(|p| !p.is_empty()).map(|p| p.split_once('=').unwrap_or((p, ""))) {
            match name {
                "db" => database = value.parse().map_err(|_| format!("db '{value}' is not a number"))?,
                "persistence" if value == "managed" => has_managed_persistence = true,
                "persistence" => return Err(format!("persistence must be managed or left out; found '{value}'")),
                "sentinel_user" => sentinel_user = Some(decode(value)?),
                "sentinel_password" => sentinel_password = Some(decode(value)?),
                _ if name.starts_with("tls_") && !tls => return Err(format!("{name} needs a scheme with TLS, {base}s")),
                "tls_pin" => files.pin = Some(decode(value)?.into()),
                "tls_server_name" => files.server_name = Some(server_name(&decode(value)?)?),
                "tls_ca" => files.ca = Some(decode(value)?.into()),
                "tls_cert" => files.cert = Some(decode(value)?.into()),
                "tls_key" => files.key = Some(decode(value)?.into()),
                _ => return Err(format!("unknown parameter '{name}'")),
            }
        }
        if files.cert.is_some() != files.key.is_some() {
            return Err("tls_cert and tls_key must be set together".to_owned());
        }
        if files.ca.is_some() && files.pin.is_some() {
            return Err("tls_ca and tls_pin cannot be combined".to_owned());
        }
        let arrangement = match kind {
            "" => Arrangement::Single,
            "cluster" => Arrangement::Cluster,
            "sentinel" if path.is_empty() => return Err("the path must name the master the sentinels watch".to_owned()),
            "sentinel" => Arrangement::Sentinel(path.to_owned()),
            _ => return Err(format!("unknown scheme '{scheme}'")),
        };
        if !path.is_empty() && !matches!(arrangement, Arrangement::Sentinel(_)) {
            if query.split('&').any(|parameter| parameter.starts_with("db=")) {
                return Err("the database is given twice, by the path and by db".to_owned());
            }
            database = path.parse().map_err(|_| format!("database '{path}' is not a number"))?;
        }
        if arrangement == Arrangement::Cluster && database != 0 {
            return Err("a cluster has only database 0".to_owned());
        }
        let default_port = if matches!(arrangement, Arrangement::Sentinel(_)) { DEFAULT_SENTINEL_PORT } else { DEFAULT_PORT };
        let endpoints = hosts.split(',').map(|h| endpoint(h, default_port)).collect::<Result<Vec<_>, _>>()?;
        if arrangement == Arrangement::Single && endpoints.len() > 1 {
            return Err("several hosts need redis+cluster:// or redis+sentinel://".to_owned());
        }

        let written = Credentials { username, password, sentinel_user, sentinel_password };
        let credentials = Arc::new(written.clone().reloaded(url, endpoints.clone()));
        let tls = tls.then_some(files);
        let (database, declarations) = (database.into(), Declarations::default());
        Ok((Self { arrangement, endpoints, database, tls, has_managed_persistence, declarations, credentials }, written))
    }

    /// The current credentials and the database for data servers. Call it for each connection.
    pub fn login(&self) -> RedisConnectionInfo {
        let Credentials { username, password, .. } = self.credentials.current();
        login(username.as_deref(), password.as_deref()).set_db(self.database)
    }

    /// Sentinels have credentials of their own.
    pub fn sentinel_login(&self) -> RedisConnectionInfo {
        let Credentials { sentinel_user, sentinel_password, .. } = self.credentials.current();
        login(sentinel_user.as_deref(), sentinel_password.as_deref())
    }
}

impl Credentials {
    fn reloaded(self, url: BrokerUrl<'_>, endpoints: Vec<Endpoint>) -> Reloaded<Self> {
        let parse = move |text: &str| {
            let (address, credentials) = Address::parse_with_credentials(text.into())?;
            let is_same_broker = address.endpoints.iter().any(|endpoint| endpoints.contains(endpoint));
            if is_same_broker { Ok(credentials) } else { Err(url_file::OTHER_SERVER.to_owned()) }
        };
        url.reloaded(self, parse)
    }
}

fn login(username: Option<&str>, password: Option<&str>) -> RedisConnectionInfo {
    let mut login = RedisConnectionInfo::default().set_skip_set_lib_name();
    if let Some(username) = username {
        login = login.set_username(username);
    }
    if let Some(password) = password {
        login = login.set_password(password);
    }
    login
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_url_is_understood() {
        let plain = Address::parse("redis://u%40x:p%3A1@[::1]:7000/3").unwrap();
        assert_eq!(plain.endpoints, [Endpoint { host: "::1".into(), port: 7000 }]);
        assert_eq!((plain.database, plain.tls.is_some()), (3, false));
        assert_eq!((plain.login().username(), plain.login().password()), (Some("u@x"), Some("p:1")));
        let cluster = Address::parse("rediss+cluster://a,b:1").unwrap();
        assert_eq!(cluster.endpoints.iter().map(|e| e.port).collect::<Vec<_>>(), [6379, 1]);
        assert!(cluster.tls.is_some() && cluster.arrangement == Arrangement::Cluster);
        let sentinel = Address::parse("redis+sentinel://a,b/main?db=2").unwrap();
        assert_eq!(sentinel.arrangement, Arrangement::Sentinel("main".into()));
        assert_eq!((sentinel.endpoints[0].port, sentinel.database), (26379, 2));
    }

    #[test]
    fn a_wrong_url_is_refused_with_its_fault_and_without_the_password() {
        for (url, fault) in [
            ("redis://:secret@h:x", "'h:x' is not a host and port"),
            ("http://h", "unknown scheme 'http'"),
            ("redis://h/one", "database 'one' is not a number"),
            ("redis+sentinel://h", "must name the master"),
            ("redis://a,b", "several hosts need"),
            ("redis+cluster://a/1", "only database 0"),
            ("redis://h?x=1", "unknown parameter 'x'"),
            ("redis://h/1?db=2", "given twice"),
            ("redis://h?tls_ca=/x", "tls_ca needs a scheme with TLS"),
            ("valkey://h?tls_pin=/x", "tls_pin needs a scheme with TLS, valkeys"),
            ("rediss://h?tls_pin=/x&tls_ca=/y", "cannot be combined"),
            ("rediss://h?tls_server_name=a%20b", "'a b' is not a valid TLS server name"),
            ("rediss://h?tls_cert=/x", "tls_cert and tls_key must be set together"),
        ] {
            let text = Address::parse(url).unwrap_err();
            assert!(text.contains(fault) && !text.contains("secret"), "{text}");
        }
    }
}
