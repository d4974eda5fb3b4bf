//! Creates and upgrades the schema.

use super::database::connection::{Connection, unsigned};
use crate::broker::EngineError;

/// Migration N is at index N - 1.
pub const MIGRATIONS: [&str; 2] = [include_str!("migrations/0001_broker.sql"), include_str!("migrations/0002_sql_interface.sql")];

/// Migration 3 follows the revisions, because it drops functions that they use.
pub const ACTIVATION: &str = include_str!("migrations/0003_activation.sql");
const LATEST: usize = MIGRATIONS.len() + 1;
pub const LOCK: &str = "SELECT pg_advisory_xact_lock(hashtextextended('landline.migrations', 0))";

/// Revision N is at index N - 1. The last release still runs on the schema after a revision.
pub const REVISIONS: [&str; 12] = [
    include_str!("revisions/0001_write_checks.sql"),
    include_str!("revisions/0002_outbox.sql"),
    include_str!("revisions/0003_trimming.sql"),
    include_str!("revisions/0004_batches.sql"),
    include_str!("revisions/0005_activation.sql"),
    include_str!("revisions/0006_compaction.sql"),
    include_str!("revisions/0007_publish_keys.sql"),
    include_str!("revisions/0008_lock_waits.sql"),
    include_str!("revisions/0009_growth.sql"),
    include_str!("revisions/0010_unused.sql"),
    include_str!("revisions/0011_runs.sql"),
    include_str!("revisions/0012_entries.sql"),
];

/// The key's name tells this table from an application's table of the same name.
pub const CREATE_TABLE: &str = "CREATE TABLE landline.migrations (
    version bigint CONSTRAINT landline_migrations_pkey PRIMARY KEY, applied_at timestamptz NOT NULL DEFAULT now())";

/// Applies the missing migrations and revisions in one transaction. Nodes that start together take turns.
pub async fn run(connection: &Connection, schema: &str) -> Result<(), EngineError> {
    connection.begin(LOCK).await?;
    let applied = applied_version(connection, schema).await?;
    check_migratable(connection, schema, applied).await?;

    for (version, migration) in (1..).zip(MIGRATIONS).skip(applied) {
        let record = format!(
            "REVOKE ALL ON ALL FUNCTIONS IN SCHEMA \"{schema}\" FROM PUBLIC; INSERT INTO landline.migrations VALUES ({version})"
        );
        connection.script(&format!("{migration}{record}")).await?;
        tracing::info!(schema, version, "applying a PostgreSQL migration");
    }

    revise(connection, schema).await?;
    if applied < LATEST {
        connection.script(&format!("{ACTIVATION}INSERT INTO landline.migrations VALUES ({LATEST})")).await?;
        tracing::info!(schema, version = LATEST, "applying a PostgreSQL migration");
    }
    connection.commit().await
}

/// Fails if [`run`] would reject the schema or the role. Writes nothing.
pub async fn check_runnable(connection: &Connection, schema: &str) -> Result<(), EngineError> {
    match examine(connection, schema).await? {
        Found::Version(applied) => check_migratable(connection, schema, applied).await,
        Found::EmptySchema | Found::NoSchema => Ok(()),
    }
}

async fn check_migratable(connection: &Connection, schema: &str, applied: usize) -> Result<(), EngineError> {
    check_supported(applied, schema)?;
    if applied < LATEST { check_ownership(connection, schema).await } else { Ok(()) }
}

/// Fails unless this release can read the schema as it is.
pub async fn check(connection: &Connection, schema: &str) -> Result<(), EngineError> {
    if !has_data(connection, schema).await? {
        return Err(EngineError::Unavailable(format!("the PostgreSQL schema {schema} has no Landline data; check BROKER_URL")));
    }
    Ok(())
}

/// Whether some release has created the schema. Fails if this one cannot read it.
pub async fn has_data(connection: &Connection, schema: &str) -> Result<bool, EngineError> {
    let sql = "SELECT FROM pg_indexes WHERE schemaname = $1 AND indexname = 'landline_migrations_pkey'";
    if connection.query(sql, &[&schema]).await?.is_empty() {
        return Ok(false);
    }
    check_supported(stored_version(connection).await?, schema).map(|()| true)
}

/// The server's time. It needs nothing from the schema.
pub async fn server_ms(connection: &Connection) -> Result<u64, EngineError> {
    let row = connection.row("SELECT (date_part('epoch', clock_timestamp()) * 1000)::bigint AS now_ms", &[]).await?;
    unsigned(&row, "now_ms")
}

fn check_supported(version: usize, schema: &str) -> Result<(), EngineError> {
    if version > LATEST {
        return Err(EngineError::UnsupportedVersion(format!(
            "the PostgreSQL schema {schema} has version {version}, and this release supports up to {LATEST}; upgrade Landline"
        )));
    }
    Ok(())
}

async fn check_ownership(connection: &Connection, schema: &str) -> Result<(), EngineError> {
    let sql = "SELECT quote_ident(tableowner) AS owner FROM pg_tables
               WHERE schemaname = $1 AND tablename = 'migrations' AND NOT pg_has_role(tableowner, 'USAGE')";
    let Some(row) = connection.query(sql, &[&schema]).await?.pop() else { return Ok(()) };

    let owner: &str = row.try_get("owner")?;
    Err(EngineError::Unavailable(format!(
        "PostgreSQL: the schema {schema} needs a migration, which only its owner can apply; start one node as the role {owner}"
    )))
}

async fn stored_version(connection: &Connection) -> Result<usize, EngineError> {
    let row = connection.row("SELECT coalesce(max(version), 0) AS version FROM landline.migrations", &[]).await?;
    Ok(unsigned(&row, "version")? as usize)
}

async fn revise(connection: &Connection, schema: &str) -> Result<(), EngineError> {
    let exists = "SELECT FROM pg_tables WHERE schemaname = $1 AND tablename = 'revisions'";
    if connection.query(exists, &[&schema]).await?.is_empty() {
        let create =
            "CREATE TABLE landline.revisions (version bigint PRIMARY KEY, applied_at timestamptz NOT NULL DEFAULT now())";
        connection.script(create).await?;
    }
    let row = connection.row("SELECT coalesce(max(version), 0) AS version FROM landline.revisions", &[]).await?;
    for (version, revision) in (1..).zip(REVISIONS).skip(unsigned(&row, "version")? as usize) {
        connection.script(&format!("{revision}INSERT INTO landline.revisions VALUES ({version})")).await?;
        tracing::info!(schema, version, "applying a PostgreSQL revision");
    }
    Ok(())
}

/// Creates the schema and the table of migrations where they are missing.
async fn applied_version(connection: &Connection, schema: &str) -> Result<usize, EngineError> {
    match examine(connection, schema).await? {
        Found::Version(version) => return Ok(version),
        Found::EmptySchema => {}
        Found::NoSchema => connection.script(&format!("CREATE SCHEMA \"{schema}\"")).await?,
    }

    connection.script(CREATE_TABLE).await?;
    Ok(0)
}

enum Found {
    NoSchema,
    EmptySchema,
    Version(usize),
}

/// Fails unless the schema is Landline's, or this role can make it so. Writes nothing.
async fn examine(connection: &Connection, schema: &str) -> Result<Found, EngineError> {
    let sql = "SELECT n.oid IS NOT NULL AS has_schema,
                      EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid AND relname = 'landline_migrations_pkey') AS has_table,
                      EXISTS (SELECT FROM pg_depend WHERE refclassid = n.tableoid AND refobjid = n.oid AND deptype = 'n') AS in_use,
                      coalesce(has_schema_privilege(n.oid, 'CREATE') AND has_schema_privilege(n.oid, 'USAGE'), false) AS may_use,
                      NOT EXISTS (SELECT FROM pg_class t WHERE relnamespace = n.oid AND relname = 'migrations' AND NOT (
                          has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(t.oid, 'SELECT'))) AS may_read,
                      has_database_privilege(current_database(), 'CREATE') AS may_create, quote_ident(current_user) AS role
               FROM (SELECT) one LEFT JOIN pg_namespace n ON nspname = $1";
    let found = connection.row(sql, &[&schema]).await?;
    let is = |column: &str| found.try_get::<_, bool>(column);
    if is("has_table")? && is("may_read")? {
        return stored_version(connection).await.map(Found::Version);
    }

    let role: &str = found.try_get("role")?;
    let obstacle = if is("has_table")? {
        format!("permission denied for schema {schema}; connect as its owner, or make {role} a member of that role")
    } else if is("in_use")? {
        format!("the schema {schema} contains other objects; name an empty or new one with ?schema= in BROKER_URL")
    } else if is("may_use")? {
        return Ok(Found::EmptySchema);
    } else if is("has_schema")? {
        format!("{role} may not create tables in the schema {schema}; as its owner, run GRANT ALL ON SCHEMA {schema} TO {role}")
    } else if is("may_create")? {
        return Ok(Found::NoSchema);
    } else {
        format!("{role} may not create a schema; as the database owner, run CREATE SCHEMA {schema} AUTHORIZATION {role}")
    };
    Err(EngineError::Unavailable(format!("PostgreSQL: {obstacle}")))
}
