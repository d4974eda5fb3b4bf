//! Starting, connecting, and reporting what is wrong with the server.

use super::{certificates::Authority, *};
use crate::broker::common::durability::Probed;

const SUPERUSER: &str = "host all postgres 127.0.0.1/32 trust\n";

async fn assert_refused(url: &str, reason: &str) {
    assert_mentions(&refusal(url, Durability::default()).await, reason);
}

async fn assert_starts(url: &str) {
    Postgres::open(url, Options::default()).await.unwrap();
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn nodes_that_start_together_migrate_once() {
    let server = Server::start("");
    let url = server.url();
    futures::future::join_all((0..6).map(|_| assert_starts(&url))).await;
    assert_eq!(server.sql("SELECT count(*) FROM landline.migrations"), "3");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_schema_is_not_migrated_while_a_node_of_release_0_2_is_running() {
    let server = Server::start("");
    let old = server.connect("landline").await;
    let schema = ["CREATE SCHEMA landline", migrations::CREATE_TABLE, &migrations::MIGRATIONS.concat()].join(";");
    old.batch_execute(&format!("{schema}; INSERT INTO landline.migrations VALUES (1), (2)")).await.unwrap();

    let beat = async |valid_ms: i64| {
        let sql = format!(
            "INSERT INTO landline.records VALUES ('system', 'push-nodes/0a', 1, (landline.now_ms() + {valid_ms})::text::bytea)
             ON CONFLICT (kind, name) DO UPDATE SET version = records.version + 1, body = excluded.body"
        );
        old.batch_execute(&sql).await.unwrap();
    };
    beat(600_000).await;
    let running = async {
        loop {
            tokio::time::sleep(Duration::from_millis(50)).await;
            beat(600_000).await;
        }
    };
    let url = server.url();
    let reason = tokio::select! {
        reason = refusal(&url, Durability::default()) => reason,
        () = running => unreachable!(),
    };
    assert_mentions(&reason, "stop all such nodes");
    assert_eq!(server.sql("SELECT max(version) FROM landline.migrations WHERE to_regclass('landline.revisions') IS NULL"), "2");

    // The node is killed, and its heartbeat remains.
    beat(300).await;
    assert_starts(&url).await;
    let poll = old.batch_execute("SELECT FROM landline.poll(0, '{}')").await;
    assert_mentions(&database::describe(&poll.unwrap_err()), "upgrade Landline");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn bodies_returns_each_chunk_that_has_a_position_once() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    rig.queue(1, |_| {}).await;
    for size in [1, 1, 1, 5, 1, 1] {
        rig.publish(&vec!["m"; size]).await;
    }

    for (positions, max_bytes, ends) in [
        ("0,1,2,3,4,5,6,7,8,9", 1000, "1,2,3,8,9,10"),
        ("0,2,4,6,9", 1000, "1,3,8,10"),
        ("1,2,3,7,8", 1000, "2,3,8,9"),
        ("9,10,11,20", 1000, "10"),
        ("0,1,2,8", 1, "1"),
        ("", 1000, ""),
    ] {
        let rows = format!("landline.topics, landline.bodies(id, '{{{positions}}}', {max_bytes})");
        assert_eq!(server.sql(&format!("SELECT string_agg(end_pos::text, ',') FROM {rows}")), ends, "{positions}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn revision_10_drops_unused_objects_but_does_not_wait_for_a_dump() {
    for (concurrent, is_left) in [("", "f"), ("BEGIN; LOCK landline.old_nodes IN ACCESS SHARE MODE", "t")] {
        let server = Server::start("");
        let release_0_9 = [
            "CREATE SCHEMA landline",
            migrations::CREATE_TABLE,
            &migrations::MIGRATIONS.concat(),
            &migrations::REVISIONS[..9].concat(),
            migrations::ACTIVATION,
            "INSERT INTO landline.migrations VALUES (1), (2), (3)",
            "CREATE TABLE landline.revisions AS SELECT 9::bigint AS version",
        ];
        let other = server.connect("landline").await;
        other.batch_execute(&release_0_9.join(";")).await.unwrap();
        other.batch_execute(concurrent).await.unwrap();

        Rig::on(&server.url()).await.publish(&["m"]).await;

        assert_eq!(server.sql("SELECT to_regclass('landline.exclusions') IS NOT NULL"), is_left);
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_newer_schema_is_an_unsupported_version() {
    let server = Server::start("");
    assert_starts(&server.url()).await;
    server.sql("INSERT INTO landline.migrations VALUES (99)");
    assert_refused(&server.url(), "unsupported version: the PostgreSQL schema landline has version 99").await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn only_a_pending_migration_needs_the_owner() {
    let server = Server::start("");
    assert_starts(&server.url()).await;
    server.sql("ALTER TABLE landline.migrations OWNER TO postgres; GRANT ALL ON landline.migrations TO landline");
    assert_starts(&server.url()).await;

    server.sql("DELETE FROM landline.migrations WHERE version = 3");
    assert_refused(&server.url(), "needs a migration, which only its owner can apply; start one node as the role postgres").await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_missing_privilege_is_reported_with_a_fix_that_works() {
    let server = Server::start("");
    server.sql("REVOKE CREATE ON DATABASE postgres FROM landline");
    server.sql(refusal(&server.url(), Durability::default()).await.split_once("run ").unwrap().1);
    assert_starts(&server.url()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn another_isolation_level_is_reported_with_a_fix_that_works() {
    let server = Server::start("default_transaction_isolation = 'repeatable read'");
    server.sql(refusal(&server.url(), Durability::default()).await.split_once("run ").unwrap().1);
    assert_starts(&server.url()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn an_applications_schema_is_left_alone() {
    let server = Server::start("");
    server.sql("CREATE SCHEMA shop AUTHORIZATION landline CREATE TABLE migrations (version bigint)");
    assert_refused(&format!("{}?schema=shop", server.url()), "contains other objects").await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_password_file_is_read_again_for_new_connections() {
    let mut server = Server::start("");
    server.write("pg_hba.conf", format!("{SUPERUSER}host all all 127.0.0.1/32 scram-sha-256\n"));
    server.restart();
    assert_refused(&server.url().replace("secret", "secret2"), "password authentication failed for user \"landline\"").await;
    let url =
        format!("{}?password_file={}", server.url().replace(":secret", ""), server.write("password", "secret\r\n").display());
    let rig = Rig::on(&url).await;
    server.sql("ALTER ROLE landline PASSWORD 'rotated'");
    server.write("password", "rotated\n");
    rig.recovers_from(async || server.restart()).await;
    rig.publish(&["m"]).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn each_sslmode_verifies_what_libpq_verifies() {
    let (mut server, directory, authority) = (Server::start(""), tempfile::tempdir().unwrap(), Authority::new());
    assert_refused(&format!("{}?sslmode=require", server.url()), "does not support TLS").await;
    let files = authority.issue(directory.path(), "landline");
    let (ca, other_ca) = (server.write("ca.pem", authority.pem()), server.write("other.pem", Authority::new().pem()));
    server.write("server.crt", std::fs::read(&files.certificate).unwrap());
    server.write("server.key", std::fs::read(&files.key).unwrap());
    server.write("postgresql.auto.conf", "ssl = on\nssl_ca_file = 'ca.pem'\n");
    server.write("pg_hba.conf", format!("{SUPERUSER}hostssl all all 127.0.0.1/32 cert\n"));
    server.restart();

    assert_refused(&server.url(), "requires a valid client certificate").await;
    let url = format!("{}?sslcert={}&sslkey={}", server.url(), files.certificate.display(), files.key.display());
    assert_starts(&url).await;
    assert_refused(&format!("{url}&sslmode=disable"), "no encryption").await;
    for mode in ["require", "verify-ca", "verify-full"] {
        assert_starts(&format!("{url}&sslmode={mode}&sslrootcert={}", ca.display())).await;
        assert_refused(&format!("{url}&sslmode={mode}&sslrootcert={}", other_ca.display()), "invalid peer certificate").await;
    }
    let renamed = format!("{url}&sslrootcert={}&host=other.invalid&hostaddr=127.0.0.1", ca.display());
    assert_starts(&format!("{renamed}&sslmode=verify-ca")).await;
    assert_refused(&format!("{renamed}&sslmode=verify-full"), "not valid for name").await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_server_without_fsync_is_rejected() {
    let server = Server::start("fsync = off");
    let Ok(Probed::Unsuitable(error)) = probe(server.url().as_str().into(), Options::default()).await else {
        panic!("the server was accepted")
    };
    assert_mentions(&error.to_string(), "set fsync = on");
    assert_mentions(&refusal(&server.url(), Durability::Fsync).await, "fsync = off");
    assert_eq!(server.sql("SELECT to_regnamespace('landline') IS NULL"), "t");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn confirmed_writes_survive_a_crash_although_the_server_commits_asynchronously() {
    let mut server = Server::start("synchronous_commit = off\nwal_writer_delay = 10s");
    let mut rig = Rig::on(&server.url()).await;
    let queue = rig.queue(1, |config| config.exactly_once = true).await;
    rig.publish(&["acked", "leased", "waiting"]).await;
    let leased = rig.pull(&queue, 2).await;
    rig.ack(&queue, &leased[..1]).await;
    server.kill();
    assert!(matches!(rig.try_publish("lost").await, Err(EngineError::Unavailable(_))));
    assert!(rig.broker.ready().await.is_err() && rig.broker.stats(&queue).await.is_err());
    rig.recovers_from(async || server.restart()).await;
    assert_eq!(rig.consume(&queue).await, ["waiting"]);
    assert_eq!(rig.ack(&queue, &leased[1..]).await, [Outcome::Done]);
    assert_eq!(rig.backlog(&queue).await, 0);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_server_that_stops_responding_fails_calls_and_is_used_again_later() {
    let server = Server::start("");
    let proxy = Proxy::start(server.port);
    let rig = Rig::on(&server::url(&[proxy.port])).await;
    proxy.swallow_answers(true);
    assert!(matches!(soon(rig.try_publish("m")).await, Err(EngineError::Unavailable(_))));
    rig.recovers_from(async || {
        proxy.swallow_answers(false);
        proxy.cut();
    })
    .await;
    rig.publish(&["m"]).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_record_without_an_effect_is_written_in_one_statement() {
    let rig = Rig::new().await;
    let node = &rig.broker.node;
    node.stop.cancel();
    let before = node.database.server.queries.load(Relaxed);
    for number in 0..20 {
        rig.change(change(Kind::System, &format!("node{number}"), Expect::Absent, true, Effect::None)).await.unwrap();
    }
    // Each background task may send a last statement while it stops.
    let queries = node.database.server.queries.load(Relaxed) - before;
    assert!(queries < 30, "20 records took {queries} statements");
    assert_eq!(rig.broker.list(Kind::System, "node", "", 100).await.unwrap().len(), 20);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn calls_wait_when_the_server_grants_only_two_connections() {
    let server = Server::start("");
    server.sql("ALTER ROLE landline CONNECTION LIMIT 2");
    let rig = Rig::on(&server.url()).await;
    let node = &rig.broker.node;
    let hold = async |_| node.database.get().await?.script("SELECT pg_sleep(0.02)").await;
    futures::future::try_join_all((0..20).map(hold)).await.unwrap();
    assert!(node.database.server.connections_are_scarce());
    assert!(node.rows(crate::broker::engine::outbox::Topics::Except(&[])).await.unwrap().is_some());

    server.sql("ALTER ROLE landline CONNECTION LIMIT -1");
    let _first = node.database.get().await.unwrap();
    eventually("the pool grows", async || tokio::time::timeout(Duration::from_secs(1), node.database.get()).await.is_ok()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn reads_of_a_locked_table_give_up_and_keep_their_connections() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    rig.queue(1, |_| {}).await;
    let (database, locker) = (&rig.broker.node.database, server.connect("landline").await);
    rig.broker.node.stop.cancel();
    let (first, second) = (database.get().await.unwrap(), database.get().await.unwrap());
    locker.batch_execute("BEGIN; LOCK landline.records, landline.journal").await.unwrap();
    let (record, queue) = tokio::join!(
        catalog::get(&first, Kind::Topic, "topic"),
        journal::read(&second, 1, journal::Revision::default(), 0, 0, false)
    );
    for error in [record.err(), queue.err()] {
        assert_mentions(&error.unwrap().to_string(), "lock timeout");
    }
    locker.batch_execute("COMMIT").await.unwrap();
    for connection in [first, second] {
        assert!(catalog::get(&connection, Kind::Topic, "topic").await.unwrap().is_some());
    }
}
