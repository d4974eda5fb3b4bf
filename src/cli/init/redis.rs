//! The user, the durability and the URL for `--redis`.

use std::{
    collections::BTreeSet,
    process::{Command, Stdio},
};

use super::{
    InitError,
    broker::{Broker, URL},
    directory::{Directory, NewFile},
    random_password,
    setup::{Platform, Setup},
};

const SCRIPT: &str = "redis-setup.sh";
pub(super) const COMMAND: &str = r#"sh redis-setup.sh "$REDIS_ADMIN_URLS""#;
/// It is the same for every installation, and reads the password from the URL's file.
const SCRIPT_TEXT: &str = include_str!("redis-setup.sh");

/// Redis 7.0 cannot show a node that it syncs. The declaration is true because the script creates the user only afterwards, and a
/// node that finds otherwise ignores it.
pub(super) const DECLARATION: &str = "appendfsync-always";

const PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26379;

pub(super) fn files(setup: &Setup, password: &str) -> Vec<NewFile> {
    vec![
        NewFile::public(SCRIPT, "makes Redis durable, and creates the user", SCRIPT_TEXT.to_owned()),
        NewFile::secret(URL, "Redis's URL, with its password", url(setup, Some(password))),
    ]
}

/// Has all parameters, because the chart adds none to the URL of Redis.
pub(super) fn url(setup: &Setup, password: Option<&str>) -> String {
    let site = &setup.site;
    let (scheme, path) = match &site.redis_sentinel {
        Some(primary) => ("rediss+sentinel", format!("/{primary}")),
        None if site.redis_cluster => ("rediss+cluster", String::new()),
        None => ("rediss", String::new()),
    };
    let login = password.map(|password| format!(":{password}")).unwrap_or_default();
    let hosts: Vec<_> = servers(setup).map(|(host, port)| format!("{host}:{port}")).collect();

    let ca = Broker::Redis.ca(setup).map(|ca| format!("tls_ca={}", ca.path(setup)));
    let name = site.redis_server_name.as_ref().map(|name| format!("tls_server_name={name}"));
    let sentinel =
        site.redis_sentinel.as_ref().and(password).map(|text| format!("sentinel_user=landline&sentinel_password={text}"));
    let parameters: Vec<_> = [ca, name, sentinel].into_iter().flatten().collect();
    let query = if parameters.is_empty() { String::new() } else { format!("?{}", parameters.join("&")) };

    format!("{scheme}://landline{login}@{}{path}{query}", hosts.join(","))
}

fn servers(setup: &Setup) -> impl Iterator<Item = (&str, u16)> {
    let default = if setup.site.redis_sentinel.is_some() { SENTINEL_PORT } else { PORT };
    setup.site.redis.iter().map(move |(host, port)| (host.as_str(), port.unwrap_or(default)))
}

/// The ports for the network policy. Only the Sentinels know those of their servers.
pub(super) fn ports(setup: &Setup) -> Vec<u16> {
    let behind_sentinels = setup.site.redis_sentinel.is_some().then_some(PORT);
    servers(setup).map(|(_, port)| port).chain(behind_sentinels).collect::<BTreeSet<_>>().into_iter().collect()
}

pub(super) fn advice(setup: &Setup) -> Option<&'static str> {
    let has_unlisted_servers = setup.site.redis_sentinel.is_some() || setup.site.redis_cluster;
    (has_unlisted_servers && matches!(setup.platform, Platform::Kubernetes(_)))
        .then_some("Check that networkPolicy.brokerPorts in values.yaml has the port of every Redis server.")
}

/// Adds a new password on every server, and then writes it to the URL's file. The old password stays valid until the script runs
/// again, so an interrupted run can be repeated.
pub(super) fn add_password(directory: &Directory, admin_urls: &str, force: bool) -> Result<(), InitError> {
    let path = directory.secret(URL)?;
    let current = directory.read(URL)?;
    let login = current.split_once("://").and_then(|(_, rest)| rest.split_once('@')?.0.split_once(':'));
    let (user, old) = login.ok_or_else(|| InitError::Invalid(path, "the URL has no user and password".to_owned()))?;

    let new = random_password();
    let url = current.replacen(&format!("//{user}:{old}@"), &format!("//{user}:{new}@"), 1);
    let url = url.replace(&format!("sentinel_password={old}"), &format!("sentinel_password={new}"));
    let staged = directory.stage_secret(URL, &url)?;

    let status = Command::new("sh")
        .args(["-c", SCRIPT_TEXT])
        .arg(directory.join(SCRIPT))
        .arg(admin_urls)
        .env("LANDLINE_NEW_PASSWORD", &new)
        .env("LANDLINE_FORCE", if force { "yes" } else { "" })
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()
        .map_err(|error| InitError::Program("sh", error))?;

    if status.success() { directory.commit(URL, staged) } else { Err(InitError::RedisPassword) }
}
