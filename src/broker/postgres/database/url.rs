//! Connection strings in libpq's forms, with a few parameters of our own.

mod defaults;
mod keywords;
mod login;
mod syntax;

use std::{collections::BTreeMap, fmt, net::IpAddr, path::PathBuf, time::Duration};

use tokio_postgres::Config;

pub use self::syntax::is_keyword_string;
use self::{defaults::Environment, login::Login};
use super::{describe, tls::TlsOptions};
use crate::{
    broker::common::{
        declarations::{self, Declarations},
        url_file::BrokerUrl,
    },
    util::text_file::{self, reloaded::Reloaded},
};

const DEFAULT_PORT: u16 = 5432;
const DEFAULT_SCHEMA: &str = "landline";
const OLDEST_BROKER_VERSION: i32 = 14;
/// Eight nodes, and a ninth during an upgrade, stay within PostgreSQL's default of 100 connections.
const DEFAULT_POOL_SIZE: usize = 8;
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Stands in for libpq's unlimited wait, with which a silent host would keep a node from finding the new primary.
const LONG_CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// A host name, an IP address or the directory of a Unix socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    pub name: String,
    pub port: u16,
    /// Used instead of looking up the name.
    address: Option<IpAddr>,
}

impl Host {
    pub fn is_socket(&self) -> bool {
        self.address.is_none() && self.name.starts_with(['/', '@'])
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, port, .. } = self;
        if name.contains(':') { write!(f, "[{name}]:{port}") } else { write!(f, "{name}:{port}") }
    }
}

/// A parsed URL. Files are read for each connection, so rotated passwords and certificates need no restart.
pub struct Url {
    pub hosts: Vec<Host>,
    pub tls: TlsOptions,
    pub schema: String,
    pub pool_size: usize,
    pub has_pool_size: bool,
    pub max_size: Option<u64>,
    pub poll_interval: Option<Duration>,
    pub connect_timeout: Duration,
    /// Whether to use `LISTEN`; `None` uses it unless there is a pooler.
    pub listen: Option<bool>,
    /// A service fails over by replication that a node cannot see, and never to an asynchronous standby.
    pub has_managed_failover: bool,
    /// They come from the settings, never from the URL.
    pub declarations: Declarations,
    /// The name of that setting, for errors.
    pub declared_in: &'static str,
    /// Connections to older servers fail.
    pub oldest_server_version: i32,
    /// Settings that were found and not used.
    pub warnings: Vec<String>,
    passfile: Option<PathBuf>,
    password_file: Option<PathBuf>,
    /// The parameters that the driver interprets.
    driver: Config,
    /// Overrides the user and password in `driver`.
    login: Option<Reloaded<Login>>,
}

/// Parameters by name. Each is removed when it is interpreted.
pub type Parameters = BTreeMap<String, String>;

impl Url {
    /// Errors never quote the part of the URL that may contain a password.
    pub fn parse<'u>(url: impl Into<BrokerUrl<'u>>) -> Result<Self, String> {
        let url = url.into();
        let mut parsed = Self::parse_in(url.text, &defaults::process_environment)?;
        parsed.login = Some(Login::reloaded(url, &parsed));
        Ok(parsed)
    }

    pub fn parse_in(url: &str, environment: Environment<'_>) -> Result<Self, String> {
        let Merged { mut given, warnings, demands } = parameters(url, environment)?;
        Self::interpret(&mut given, warnings).map_err(|error| {
            if demands.is_empty() { error } else { format!("{error} (the environment adds {} to the URL)", demands.join(", ")) }
        })
    }

    fn interpret(given: &mut Parameters, warnings: Vec<String>) -> Result<Self, String> {
        let positive = |text: &str| text.parse::<u16>().ok().filter(|number| *number > 0);
        let writable = |text: &str| matches!(text, "any" | "read-write" | "primary" | "prefer-standby").then_some(());
        take(given, "target_session_attrs", "read-write, primary or any", writable)?;
        let hosts = hosts(given)?;
        check_demands(given, &hosts)?;
        let wait = |text: &str| Some(Duration::from_secs(text.trim().parse::<i32>().ok()?.max(0).unsigned_abs().into()));
        Ok(Self {
            tls: TlsOptions::take(given, !hosts.iter().all(Host::is_socket))?,
            hosts,
            warnings,
            declarations: Declarations::default(),
            declared_in: declarations::SETTING,
            oldest_server_version: OLDEST_BROKER_VERSION,
            listen: take(given, "listen", "on or off", switch)?,
            has_managed_failover: take(given, "failover", "managed", |text| (text == "managed").then_some(()))?.is_some(),
            schema: take(given, "schema", "up to 63 lowercase letters, digits and underscores", identifier)?
                .unwrap_or_else(|| DEFAULT_SCHEMA.into()),
            has_pool_size: given.contains_key("pool_size"),
            pool_size: take(given, "pool_size", "a positive number", positive)?.map_or(DEFAULT_POOL_SIZE, usize::from),
            max_size: take(given, "max_size", "a size such as 500MB or 80GB", size)?,
            poll_interval: take(given, "poll_ms", "1 to 65535", positive)?.map(|ms| Duration::from_millis(ms.into())),
            connect_timeout: take(given, "connect_timeout", "a number of seconds", wait)?
                .map_or(DEFAULT_CONNECT_TIMEOUT, |wait| if wait.is_zero() { LONG_CONNECT_TIMEOUT } else { wait }),
            passfile: given.remove("passfile").map(PathBuf::from),
            password_file: given.remove("password_file").map(PathBuf::from),
            driver: driver_config(given)?,
            login: None,
        })
    }

    /// The user that the URL's files name now.
    pub fn reloaded_user(&self) -> Option<String> {
        self.login.as_ref()?.current().user
    }

    /// The driver's configuration for one host.
    pub fn config(&self, host: &Host) -> Result<Config, String> {
        let mut config = self.driver.clone();
        match (host.name.strip_prefix('@'), host.address) {
            (_, Some(address)) => config.host(&host.name).hostaddr(address),
            // A socket in Linux's abstract namespace.
            (Some(name), None) => config.host_path(format!("\0{name}")),
            (None, None) => config.host(&host.name),
        };
        config.port(host.port).ssl_mode(self.tls.driver_mode(host));

        let login = self.login.as_ref().map(Reloaded::current).unwrap_or_default();
        if let Some(user) = login.user {
            // The database is named after the user by default, and must not change with it.
            if let Some(database) = self.driver.get_dbname().or(self.driver.get_user()) {
                config.dbname(database);
            }
            config.user(user);
        }
        if let Some(password) = login.password {
            config.password(password);
        }

        if config.get_password().is_none()
            && let Some(password) = self.password(host, &config)?
        {
            config.password(password);
        }
        Ok(config)
    }

    fn password(&self, host: &Host, config: &Config) -> Result<Option<String>, String> {
        let read = |name, path: &PathBuf| {
            text_file::read(path).map_err(|error| format!("{name} {}: {error}", text_file::path::shown(path)))
        };
        if let Some(path) = &self.password_file {
            return Ok(Some(read("password_file", path)?.trim_end_matches(['\r', '\n']).to_owned()));
        }
        let Some(path) = &self.passfile else { return Ok(None) };
        let user = config.get_user().map(String::from).or_else(defaults::account_name).unwrap_or_default();
        let (port, database) = (host.port.to_string(), config.get_dbname().unwrap_or(&user));
        let names = [host.name.as_str(), if host.is_socket() { "localhost" } else { &host.name }];
        let password = |line: &str| names.iter().find_map(|name| passfile_match(line, [name, &port, database, &user]));
        Ok(read("passfile", path)?.lines().find_map(password))
    }
}

/// Removes and parses one parameter.
pub fn take<T>(given: &mut Parameters, name: &str, form: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Option<T>, String> {
    given.remove(name).map(|text| parse(&text).ok_or_else(|| format!("{name} must be {form}"))).transpose()
}

struct Merged {
    given: Parameters,
    /// About defaults that were not used.
    warnings: Vec<String>,
    /// The variables that apply although the string does not read the environment.
    demands: Vec<&'static str>,
}

/// Merges the string with its defaults.
///
/// A URL with a host is complete by itself unless it opts in, so that the variables of another program cannot redirect a node.
/// Those that demand security always apply.
fn parameters(text: &str, environment: Environment<'_>) -> Result<Merged, String> {
    let mut given = syntax::parse(text)?;
    // An empty value must not switch off what a variable demands.
    given.retain(|name, value| !value.is_empty() || !matches!(name.as_str(), "sslmode" | "channel_binding" | "gssencmode"));
    let has = |name: &str| given.get(name).is_some_and(|value| !value.is_empty());
    let is_incomplete = is_keyword_string(text) || has("service") || !has("host");
    let reads_environment = take(&mut given, "libpq_env", "on or off", switch)?.unwrap_or(is_incomplete);
    let service = given.remove("service").or_else(|| environment("PGSERVICE").filter(|_| reads_environment));
    if let Some(service) = service.filter(|service| !service.is_empty()) {
        defaults::add_service(&mut given, &service, environment)?;
    }
    let (warnings, demands) = if reads_environment {
        (defaults::add_environment(&mut given, environment), Vec::new())
    } else {
        (Vec::new(), defaults::add_demands(&mut given, environment))
    };
    given.retain(|name, value| !value.is_empty() && name != "servicefile" && !keywords::IGNORED.contains(&name.as_str()));
    Ok(Merged { given, warnings, demands })
}

fn hosts(given: &mut Parameters) -> Result<Vec<Host>, String> {
    let [names, addresses, ports] = ["host", "hostaddr", "port"].map(|name| given.remove(name).unwrap_or_default());
    let [names, addresses, ports] = [&names, &addresses, &ports].map(|list| list.split(',').collect::<Vec<_>>());
    let count = names.len().max(addresses.len());
    if [&names, &addresses].iter().any(|list| list.len() != count && **list != [""]) {
        return Err("there must be one hostaddr for each host".into());
    }
    if ports.len() != 1 && ports.len() != count {
        return Err("there must be one port, or one for each host".into());
    }
    let host = |index: usize| -> Result<Host, String> {
        let [name, address, port] = [&names, &addresses, &ports].map(|list| list[index % list.len()]);
        let port = if port.is_empty() {
            DEFAULT_PORT
        } else {
            port.trim().parse().map_err(|_| "a port must be a number up to 65535")?
        };
        let (name, address) = match (name, address) {
            ("", "") => (defaults::socket_directory(), None),
            (name, "") => (name, None),
            (name, address) => (
                if name.is_empty() || name.starts_with('/') { address } else { name },
                Some(address.parse().map_err(|_| "hostaddr must be an IP address")?),
            ),
        };
        Ok(Host { name: name.into(), port, address })
    };
    (0..count).map(host).collect()
}

/// Rejects the demands that Landline cannot meet, instead of connecting with less than was asked for.
fn check_demands(given: &mut Parameters, hosts: &[Host]) -> Result<(), String> {
    let mut allow =
        |name: &str, form: &str, values: &[&str]| take(given, name, form, |text| values.contains(&text).then_some(()));
    allow("gssencmode", "disable or prefer; GSSAPI is not supported", &["disable", "prefer"])?;
    allow("min_protocol_version", "3.0", &["3.0"])?;
    allow("replication", "off", &["off", "false", "no", "0"])?;
    if given.remove("requirepeer").is_some() && hosts.iter().any(Host::is_socket) {
        return Err("requirepeer is not supported".into());
    }
    // Channel binding is possible with SCRAM only, so requiring it rules out every other method.
    let requires_scram = given.get("channel_binding").is_some_and(|value| value == "require");
    let is_met = |methods: &str| (requires_scram && methods.split(',').any(|method| method == "scram-sha-256")).then_some(());
    take(given, "require_auth", "scram-sha-256, together with channel_binding=require", is_met).map(drop)
}

fn driver_config(given: &mut Parameters) -> Result<Config, String> {
    let fallback = given.remove("fallback_application_name").unwrap_or_else(|| "landline".into());
    given.entry("application_name".into()).or_insert(fallback);
    // Zero selects the system's default.
    if let Some(count) = given.remove("keepalives_count").filter(|count| count != "0") {
        given.insert("keepalives_retries".into(), count);
    }
    let quote = |(name, value): (&String, &String)| format!("{name}='{}' ", value.replace('\\', r"\\").replace('\'', r"\'"));
    given.iter().map(quote).collect::<String>().parse().map_err(|error| describe(&error))
}

fn switch(text: &str) -> Option<bool> {
    matches!(text, "on" | "off").then_some(text == "on")
}

fn identifier(text: &str) -> Option<String> {
    let is_plain = text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
    (is_plain && text.len() <= 63).then(|| text.to_owned())
}

/// Units are powers of 1024, as in postgresql.conf. Kubernetes quantities such as `80Gi` are accepted too.
fn size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let unit = unit.trim().to_ascii_lowercase();
    let power = ["", "k", "m", "g", "t"].iter().position(|known| *known == unit.trim_end_matches(['i', 'b']))?;
    number.parse::<u64>().ok()?.checked_mul(1 << (10 * power)).filter(|bytes| *bytes > 0)
}

/// The password of a `host:port:database:user:password` line, if the other fields match.
fn passfile_match(line: &str, wanted: [&str; 4]) -> Option<String> {
    let (mut fields, mut characters) = (vec![String::new()], line.chars());
    while let Some(character) = characters.next() {
        match character {
            ':' => fields.push(String::new()),
            '\\' => fields.last_mut()?.push(characters.next().unwrap_or('\\')),
            _ => fields.last_mut()?.push(character),
        }
    }
    let matches = fields.iter().zip(wanted).all(|(field, wanted)| field == "*" || field == wanted);
    fields.into_iter().nth(wanted.len()).filter(|_| matches)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(url: &str) -> Vec<String> {
        Url::parse(url).unwrap().hosts.iter().map(Host::to_string).collect()
    }

    #[test]
    fn hosts_are_read_as_libpq_reads_them() {
        assert_eq!(addresses("postgres://u@a,b:6432,[::1]:7/d"), ["a:5432", "b:6432", "[::1]:7"]);
        assert_eq!(addresses("postgresql:///d?host=a,b&port=6432"), ["a:6432", "b:6432"]);
        assert_eq!(addresses("postgres://%2Frun%2Fpostgresql/d"), ["/run/postgresql:5432"]);
    }

    #[test]
    fn special_characters_reach_the_driver_unchanged() {
        let url = Url::parse(r"postgres://me%40corp:a'b\c+%2F?@:@h/my%20db?max_size=2Gi").unwrap();
        let config = url.config(&url.hosts[0]).unwrap();
        assert_eq!((config.get_user(), config.get_dbname()), (Some("me@corp"), Some("my db")));
        assert_eq!(config.get_password().unwrap(), br"a'b\c+/?@:");
        assert_eq!(url.max_size, Some(2 << 30));
    }

    #[test]
    fn errors_name_the_cause_and_not_the_password() {
        for (rest, cause) in [
            ("@h/d?hostaddr=h", "IP address"),
            ("@h/d?gssencmode=require", "GSSAPI"),
            ("@h/d?require_auth=scram-sha-256", "channel_binding=require"),
            ("@%2Frun/d?requirepeer=postgres", "requirepeer"),
            ("@h/d?password=a&secret=b", "unknown"),
            ("/x@h/d", "percent-encoded"),
            ("@h:x/d", "port"),
            ("@h/d?sslmode=yes", "sslmode must be"),
            ("@h/d?sslcert=c", "sslkey"),
            ("@h/d?schema=a;b", "schema must be"),
            ("@h/d?max_size=1.5GB", "max_size must be"),
            ("@h/d?pool_size=0", "pool_size must be"),
            ("@h/d?target_session_attrs=standby", "read-write"),
            ("@h/d?colour=red", "colour"),
        ] {
            let error = Url::parse(&format!("postgres://u:secret{rest}")).err().unwrap();
            assert!(error.contains(cause) && !error.contains("secret"), "{rest}: {error}");
        }
    }

    #[test]
    fn errors_in_keyword_strings_and_service_files_do_not_quote_the_password() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "[a]\npassword=x\nsecret\n[b]\nsecret=x\n[c]\nservice=a\n").unwrap();
        let environment = |name: &str| (name == "PGSERVICEFILE").then(|| file.path().display().to_string());
        for (text, cause) in [
            ("host=h password=a secret", "name=value"),
            ("host=h password=a secret=b", "unknown"),
            ("host=h secret user=u", "unknown"),
            ("host=h password='secret", "closing quote"),
            ("host=h;password=secret", "separated by spaces"),
            ("service=a", "line 3"),
            ("service=b", "line 5"),
            ("service=c", "line 7"),
        ] {
            let error = Url::parse_in(text, &environment).err().unwrap();
            assert!(error.contains(cause) && !error.contains("secret"), "{text}: {error}");
        }
    }

    #[test]
    fn a_complete_url_reads_only_the_variables_that_ask_for_more_security() {
        use tokio_postgres::config::SslMode;

        let variables = BTreeMap::from([("PGPORT", "7"), ("PGSSLMODE", "require")]);
        for (text, port, mode) in [
            ("postgres://h/d", 5432, SslMode::Require),
            ("postgres://h/d?sslmode=", 5432, SslMode::Require),
            ("postgres://h/d?sslmode=prefer", 5432, SslMode::Prefer),
            ("postgres://h/d?sslrootcert=system", 5432, SslMode::Require),
            ("postgres://h/d?libpq_env=on", 7, SslMode::Require),
            ("postgres:///d?hostaddr=127.0.0.1", 7, SslMode::Require),
            ("host=h", 7, SslMode::Require),
            ("host=h libpq_env=off", 5432, SslMode::Require),
        ] {
            let url = Url::parse_in(text, &|name| variables.get(name).map(ToString::to_string)).unwrap();
            assert_eq!((url.hosts[0].port, url.tls.driver_mode(&url.hosts[0])), (port, mode), "{text}");
        }

        let parse =
            |variable: &str, value: &str| Url::parse_in("postgres://h/d", &|name| (name == variable).then(|| value.into()));
        let unweakened = parse("PGSSLMODE", "disable").unwrap();
        assert_eq!(unweakened.tls.driver_mode(&unweakened.hosts[0]), SslMode::Prefer);
        for (variable, value) in [("PGSSLMODE", "verify_full"), ("PGGSSENCMODE", "require"), ("PGREQUIREAUTH", "gss")] {
            assert!(parse(variable, value).err().unwrap().contains(variable), "{variable}");
        }
    }

    #[test]
    fn the_system_certificates_in_the_environment_allow_no_weaker_mode() {
        let parse = |mode: &str| {
            Url::parse_in(&format!("postgres://h/d?sslmode={mode}"), &|name| (name == "PGSSLROOTCERT").then(|| "system".into()))
        };

        for mode in ["disable", "allow", "prefer", "require", "verify-ca"] {
            let error = parse(mode).err().unwrap();
            assert!(error.contains("requires sslmode=verify-full") && error.contains("PGSSLROOTCERT"), "{mode}: {error}");
        }
        for mode in ["", "verify-full", "prefer&sslrootcert="] {
            assert!(parse(mode).is_ok(), "{mode}");
        }
    }

    #[test]
    fn a_password_in_a_service_file_is_read_for_each_connection() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "[a]\nhost=h\npassword=old\n").unwrap();
        let url = Url::parse(&format!("service=a servicefile={}", file.path().display())).unwrap();

        std::fs::write(&file, "[a]\nhost=h\npassword=new\n").unwrap();
        assert_eq!(url.config(&url.hosts[0]).unwrap().get_password().unwrap(), b"new");
    }

    #[test]
    fn the_first_matching_line_of_a_passfile_applies() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "\u{feff}a:5432:d:u:p\\:1\r\n# comment\r\n\r\nb:*:other:u:no\r\n*:*:*:u:p2\r\n").unwrap();
        let url = Url::parse(&format!("postgres://u@a,b/d?passfile={}", file.path().display())).unwrap();
        let passwords: Vec<_> = url.hosts.iter().map(|host| url.password(host, &url.driver).unwrap().unwrap()).collect();
        assert_eq!(passwords, ["p:1", "p2"]);
    }
}
