//! The role, the database and the URL for `--postgres`.

use std::{
    io::Write,
    process::{Command, Stdio},
};

use super::{
    InitError,
    broker::URL,
    directory::{Directory, NewFile},
    random_password,
    setup::Setup,
};

pub(super) const MAX_SIZE: &str = "80GB";

const SCRIPT: &str = "database.sql";
pub(super) const COMMAND: &str = r#"psql "$DB_ADMIN_URL" -f database.sql"#;

pub(super) fn files(setup: &Setup, password: &str) -> Vec<NewFile> {
    let script = format!(
        "\\set ON_ERROR_STOP on
CREATE ROLE landline LOGIN PASSWORD '{password}';
-- An administrator who is not a superuser must be a member of the role to make it the owner.
GRANT landline TO CURRENT_USER;
CREATE DATABASE landline OWNER landline;
{statistics}",
        statistics = if has_standbys(setup) { "GRANT pg_read_all_stats TO landline;  -- to verify the standbys\n" } else { "" },
    );

    vec![
        NewFile::secret(SCRIPT, "creates the role and the database", script),
        NewFile::secret(URL, "the database's URL, with its password", url(setup, &format!(":{password}"))),
    ]
}

/// Gives the user of the URL a new password, in the database and then in the files. After an interruption between the two, the next
/// run needs `force`.
///
/// Every installation's role has the same name. So unless `force` is set, the role changes its own password, which fails on another
/// installation's server and with an old copy of the URL.
pub(super) fn replace_password(directory: &Directory, admin_url: &str, force: bool) -> Result<(), InitError> {
    let path = directory.secret(URL)?;
    let current = directory.read(URL)?;
    let UrlParts { scheme, user, credentials, address, database } = split_url(&current).ok_or(InitError::BrokerUrl(path))?;

    let password = random_password();
    let mut staged = vec![(URL, directory.stage_secret(URL, &format!("{scheme}://{user}:{password}@{address}"))?)];

    // The script creates the role again after the loss of a site.
    let script = if directory.has(SCRIPT) { directory.read(SCRIPT)? } else { String::new() };
    let creation = format!("CREATE ROLE {user} LOGIN PASSWORD '");
    if let Some((before, rest)) = script.split_once(&creation)
        && let Some((_, after)) = rest.split_once('\'')
    {
        staged.push((SCRIPT, directory.stage_secret(SCRIPT, &format!("{before}{creation}{password}'{after}"))?));
    }

    // A URL without a host keeps the server of the first connection.
    let own_url = format!("{scheme}://{credentials}@/{database}").replace('\\', "%5C").replace('\'', "%27");
    let login = if force { String::new() } else { format!("\\connect -reuse-previous=on '{own_url}'\nSET ROLE NONE;\n") };
    psql(admin_url, &format!("{login}ALTER ROLE \"{user}\" PASSWORD '{password}';\n"))?;

    staged.into_iter().try_for_each(|(name, file)| directory.commit(name, file))
}

struct UrlParts<'a> {
    scheme: &'a str,
    user: &'a str,
    /// The user and the password.
    credentials: &'a str,
    /// All that follows the credentials.
    address: &'a str,
    database: &'a str,
}

fn split_url(url: &str) -> Option<UrlParts<'_>> {
    let (scheme, rest) = url.split_once("://")?;
    let (credentials, address) = rest.split_once('@')?;
    let (user, _) = credentials.split_once(':')?;
    let (hosts, path) = address.split_once('/')?;
    let database = path.split('?').next()?.trim();

    let is_plain = !user.is_empty() && user.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    (scheme.starts_with("postgres") && is_plain && !hosts.contains('@')).then_some(UrlParts {
        scheme,
        user,
        credentials,
        address,
        database,
    })
}

/// The statement is not an argument, because other users of the machine can read those.
fn psql(url: &str, statement: &str) -> Result<(), InitError> {
    let failed = |error| InitError::Program("psql", error);
    let mut process = Command::new("psql")
        .args(["--no-psqlrc", "--set=ON_ERROR_STOP=1", &format!("--dbname={url}")])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .map_err(failed)?;

    let is_sent = process.stdin.take().is_some_and(|mut input| input.write_all(statement.as_bytes()).is_ok());
    if process.wait().map_err(failed)?.success() && is_sent { Ok(()) } else { Err(InitError::Psql) }
}

/// The URL without parameters. `password` is empty or begins with a colon.
pub(super) fn url(setup: &Setup, password: &str) -> String {
    let servers: Vec<_> = setup.site.postgres.iter().map(|(host, port)| format!("{host}:{port}")).collect();
    format!("postgres://landline{password}@{}/landline", servers.join(","))
}

/// One address may be a managed service, whose replication a node cannot see and would wait for in vain.
pub(super) fn has_standbys(setup: &Setup) -> bool {
    setup.site.postgres.len() > 1
}

/// A line of YAML for the setting, which is a comment unless there are standbys.
pub(super) fn durability(setup: &Setup, key: &str) -> String {
    if has_standbys(setup) {
        format!("{key}: replicas:1  # confirm a write only when a standby has it")
    } else {
        format!("# {key}: replicas:1  # if the database has synchronous standbys")
    }
}

pub(super) fn advice(setup: &Setup) -> Option<&'static str> {
    (setup.site.postgres.len() == 1).then_some(
        "The database has one address, so DURABILITY is not set. If it has synchronous standbys, set it to replicas:1.",
    )
}
