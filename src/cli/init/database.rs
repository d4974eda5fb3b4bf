//! The role, the database and the URL for `--postgres`.

use super::{InitError, certificate, directory::NewFile, random_password, setup::Setup};

pub(super) const URL: &str = "broker-url";
pub(super) const CA: &str = "postgres-ca.crt";
pub(super) const MAX_SIZE: &str = "80GB";

pub(super) fn files(setup: &Setup) -> Result<Vec<NewFile>, InitError> {
    if setup.site.postgres.is_empty() {
        return Ok(Vec::new());
    }

    let password = random_password();
    let script = format!(
        "\\set ON_ERROR_STOP on
CREATE ROLE landline LOGIN PASSWORD '{password}';
-- An administrator who is not a superuser must be a member of the role to make it the owner.
GRANT landline TO CURRENT_USER;
CREATE DATABASE landline OWNER landline;
{statistics}",
        statistics = if has_standbys(setup) { "GRANT pg_read_all_stats TO landline;  -- to verify the standbys\n" } else { "" },
    );

    let mut files = vec![
        NewFile::secret("database.sql", "creates the role and the database", script),
        NewFile::secret(URL, "the database's URL, with its password", url(setup, &format!(":{password}"))),
    ];
    if let Some(path) = &setup.site.postgres_ca_file {
        files.push(NewFile::public(CA, "the database's CA certificates", certificate::certificates_in(path)?));
    }
    Ok(files)
}

/// The URL without parameters. `password` is empty or begins with a colon.
pub(super) fn url(setup: &Setup, password: &str) -> String {
    let servers: Vec<_> = setup.site.postgres.iter().map(|(host, port)| format!("{host}:{port}")).collect();
    format!("postgres://landline{password}@{}/landline", servers.join(","))
}

/// One address may be a managed service, whose replication a node cannot see and would wait for in vain.
fn has_standbys(setup: &Setup) -> bool {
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

pub(super) fn command(setup: &Setup) -> Option<String> {
    (!setup.site.postgres.is_empty()).then(|| r#"psql "$DB_ADMIN_URL" -f database.sql"#.to_owned())
}
