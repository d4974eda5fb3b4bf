//! Commands that read a broker leave it as it is.

use std::{collections::BTreeMap, fs::File};

use super::*;
use crate::fixture::postgres::Postgres;

for_durable_backends!(reading_changes_nothing);
tests_on! {
    [postgres Postgres]
    a_backup_needs_only_select
    the_database_of_an_earlier_release_is_not_migrated
}

fn dump(database: &Postgres) -> String {
    let output = database.tool("pg_dump", "postgres").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    // Each dump has a random key in these lines.
    let is_key = |line: &&str| line.starts_with("\\restrict") || line.starts_with("\\unrestrict");
    String::from_utf8(output.stdout).unwrap().lines().filter(|line| !is_key(line)).collect::<Vec<_>>().join("\n")
}

/// A value that every write to the broker changes.
fn state(fixture: &Fixture) -> String {
    if let Some(database) = &fixture.postgres {
        return dump(database);
    }
    if let Some(redis) = &fixture.redis {
        let info = redis.command(&["INFO", "persistence"]).unwrap();
        return info.lines().find(|line| line.starts_with("rdb_changes_since_last_save")).unwrap().to_owned();
    }
    let files = fs::read_dir(fixture.data()).unwrap().map(Result::unwrap);
    let times: BTreeMap<_, _> = files.map(|file| (file.file_name(), file.metadata().unwrap().modified().unwrap())).collect();
    format!("{times:?}")
}

/// A broker whose node was killed with three messages in `billing`.
async fn abandoned(backend: Backend) -> (Fixture, String) {
    let mut fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["a", "b", "c"]).await;
    fixture.nodes[0].kill();
    (fixture, subscription)
}

async fn reading_changes_nothing(backend: Backend) {
    let (fixture, subscription) = abandoned(backend).await;
    let before = state(&fixture);
    let mut commands =
        vec![vec!["backup", "--out", "archive"], vec!["restore", "--dry-run", "archive"], vec!["inspect", &subscription]];
    commands.extend((backend == Backend::Embedded).then(|| vec!["verify"]));
    for arguments in commands {
        succeeds(&mut landline(&fixture, &arguments));
        assert!(state(&fixture) == before, "{arguments:?} wrote to the broker");
    }
}

async fn a_backup_needs_only_select(backend: Backend) {
    let (fixture, _) = abandoned(backend).await;
    let database = fixture.postgres.as_ref().unwrap();
    database.sql(
        "CREATE ROLE reader LOGIN PASSWORD 'secret'; ALTER ROLE reader SET default_transaction_read_only = on;
         GRANT USAGE ON SCHEMA landline TO reader; GRANT SELECT ON ALL TABLES IN SCHEMA landline TO reader",
    );
    let url = database.url().replace("//landline:", "//reader:");
    let said = succeeds(landline(&fixture, &["backup", "--out", "archive"]).env("CONNECTORS_GCP_BROKER_URL", url));
    assert!(said.contains("3 messages") && !said.contains("warning"), "{said}");
}

async fn the_database_of_an_earlier_release_is_not_migrated(_: Backend) {
    for recording in recordings("postgres") {
        let database = Postgres::start("");
        let run = |arguments: &[&str]| {
            let mut command = Command::new(binary());
            command.args(arguments).env("CONNECTORS_GCP_BROKER_URL", database.url()).current_dir(recording.path());
            command
        };
        let empty = dump(&database);
        fails(&mut run(&["backup", "--out", "archive"]), "has no Landline data");
        assert!(dump(&database) == empty, "a backup created the schema");

        let script = File::open(recording.path().join("dump.sql")).unwrap();
        succeeds(database.tool("psql", "landline").args(["-Xq", "-v", "ON_ERROR_STOP=1"]).stdin(script));
        let before = dump(&database);
        let said = succeeds(&mut run(&["backup", "--out", "archive"]));
        assert!(!said.contains(" 0 messages"), "{said}");
        succeeds(&mut run(&["inspect", &database.sql("SELECT min(subscription) FROM landline.backlog WHERE messages > 0")]));
        assert!(dump(&database) == before, "the schema or its rows were changed");
    }
}
