//! With default settings, a node confirms nothing that one failure would lose. Rejecting a broker never stops a running installation.

use std::{
    net::SocketAddr,
    path::Path,
    process::{Command, Output},
};

use tempfile::TempDir;
use tonic::Code;

use crate::fixture::{
    Api, Transport,
    api::publish_request,
    eventually,
    message::{message, texts},
    node::{Node, NodeSpec, binary},
    ports,
    postgres::Postgres,
    redis::{Redis, RedisCluster, Sentinel},
    rest,
    wait::SOON,
};

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/archive-1.backup");

type Variables = Vec<(String, String)>;

fn settings(url: &str, others: &[(&str, &str)]) -> Variables {
    let all = [&[("BROKER_URL", url)], others].concat();
    all.into_iter().map(|(key, value)| (format!("CONNECTORS_GCP_{key}"), value.to_owned())).collect()
}

fn run(variables: &Variables, directory: &Path, arguments: &[&str]) -> (i32, String) {
    let Output { status, stdout, stderr } =
        Command::new(binary()).args(arguments).envs(variables.clone()).current_dir(directory).output().unwrap();
    (status.code().unwrap(), String::from_utf8([stderr, stdout].concat()).unwrap())
}

#[track_caller]
fn assert_checks(variables: &Variables, code: i32, parts: &[&str]) {
    let (actual, output) = run(variables, &std::env::temp_dir(), &["check-config"]);
    assert!(actual == code && parts.iter().all(|part| output.contains(part)), "{actual}: {output}");
}

/// A node that may never become ready.
struct Attempt {
    node: Node,
    api: Api,
    admin: SocketAddr,
    directory: TempDir,
}

impl Attempt {
    async fn start(variables: &Variables) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let admin = SocketAddr::from(([127, 0, 0, 1], ports::reserve()));
        let mut env = variables.clone();
        env.push(("CONNECTORS_GCP_PORT".into(), ports::reserve().to_string()));
        env.push(("CONNECTORS_GCP_ADMIN_ADDRESS".into(), admin.to_string()));

        let node = Node::start(NodeSpec { wrapper: Vec::new(), env, log: directory.path().join("log") }).unwrap();
        let api = Api::connect(&[node.address], "shop".into(), Transport::Rest).await;
        Self { node, api, admin, directory }
    }

    async fn assert_rejects(&self, cause: &str) {
        assert!(self.node.log_tail().contains(cause), "{}", self.node.log_tail());
        assert_eq!(rest::get(self.admin, "/readyz").await.status, 503);
        assert_eq!(self.api.fails(publish_request(&self.api.topic("orders"), [message("m")])).await, Code::Unavailable);
    }

    async fn becomes_ready(&self) {
        eventually("the node is ready", SOON, async || rest::get(self.admin, "/readyz").await.status == 200).await;
    }

    fn last_line_of_diagnose(&self) -> String {
        run(&self.node.spec.env, self.directory.path(), &["diagnose"]).1.lines().last().unwrap().to_owned()
    }

    async fn reports_an_error(&self, cause: &str) {
        eventually("diagnose fails", SOON, async || {
            let (code, output) = run(&self.node.spec.env, self.directory.path(), &["diagnose"]);
            code == 2 && output.contains("ERROR durability_at_risk") && output.contains(cause)
        })
        .await;
        assert!(String::from_utf8_lossy(&rest::get(self.admin, "/metrics").await.body).contains("landline_durability_risks 1\n"));
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_node_waits_until_the_command_in_its_error_has_fixed_redis() {
    for (options, cause) in [
        (&[][..], "appendonly no"),
        (&["--appendonly", "yes"], "appendfsync everysec"),
        (&["--appendonly", "yes", "--appendfsync", "always", "--no-appendfsync-on-rewrite", "yes"], "on-rewrite yes"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let redis = Redis::launch(directory.path(), options);
        let defaults = settings(&redis.url(), &[]);
        assert_checks(&defaults, 1, &[cause, "persistence=managed", "disposable data, set DURABILITY=none"]);
        assert_checks(&settings(&format!("{}?persistence=managed", redis.url()), &[]), 0, &[]);
        assert_checks(&settings(&redis.url(), &[("DURABILITY", "none")]), 0, &[]);

        let attempt = Attempt::start(&defaults).await;
        attempt.assert_rejects(cause).await;
        assert_eq!(redis.keys("*"), [""; 0]);

        let log = attempt.node.log_tail();
        let command: Vec<_> = log.split('`').nth(1).unwrap().split(' ').collect();
        assert!(redis.responds(&command, "+OK"), "{command:?}");
        attempt.becomes_ready().await;
        assert_checks(&defaults, 0, &["effective durability: fsync"]);
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_server_is_rejected_until_its_append_only_file_is_complete() {
    let directory = tempfile::tempdir().unwrap();
    let redis = Redis::launch(directory.path(), &["--appendfsync", "always", "--rdb-key-save-delay", "600000000"]);
    assert!(redis.responds(&["SET", "key", "value"], "+OK") && redis.responds(&["CONFIG", "SET", "appendonly", "yes"], "+OK"));
    assert_checks(&settings(&redis.url(), &[]), 1, &["has not finished writing its append-only file"]);

    // This ends the slow rewrite.
    assert!(redis.responds(&["CONFIG", "SET", "appendonly", "no", "rdb-key-save-delay", "0"], "+OK"));
    assert!(redis.responds(&["CONFIG", "SET", "appendonly", "yes"], "+OK"));
    redis.wait_for_rewrite();
    assert_checks(&settings(&redis.url(), &[]), 0, &[]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn replicas_replace_neither_the_append_only_file_nor_its_sync() {
    let directory = tempfile::tempdir().unwrap();
    let sentinel = Sentinel::start(directory.path());
    let cluster = RedisCluster::start(directory.path());
    let primary = sentinel.primary();

    for (url, server) in [(sentinel.url(), primary), (primary.url(), primary), (cluster.url(), &cluster.nodes[2])] {
        let defaults = settings(&url, &[]);
        assert!(server.responds(&["CONFIG", "SET", "appendonly", "no", "appendfsync", "everysec"], "+OK"));
        assert_checks(&defaults, 1, &["appendonly no", &server.address().to_string()]);
        let attempt = Attempt::start(&defaults).await;
        attempt.assert_rejects("appendonly no").await;

        assert!(server.responds(&["CONFIG", "SET", "appendonly", "yes"], "+OK"));
        server.wait_for_rewrite();
        assert_checks(&defaults, 1, &["appendfsync everysec", "add accept-unsynced to DURABILITY_DECLARATIONS"]);
        assert_checks(&settings(&url, &[("DURABILITY_DECLARATIONS", "accept-unsynced")]), 0, &["# declared: "]);
        eventually("the node rejects it", SOON, async || attempt.node.log_tail().contains("appendfsync everysec")).await;
        attempt.assert_rejects("appendfsync everysec").await;

        assert!(server.responds(&["CONFIG", "SET", "appendfsync", "always"], "+OK"));
        attempt.becomes_ready().await;
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_running_node_keeps_serving_when_redis_stops_syncing() {
    let directory = tempfile::tempdir().unwrap();
    let redis = Redis::start(directory.path());
    let attempt = Attempt::start(&settings(&redis.url(), &[])).await;
    let (topic, subscription) = attempt.api.pair().await;

    assert!(redis.responds(&["CONFIG", "SET", "appendonly", "no"], "+OK"));
    redis.command(&["CLIENT", "KILL", "TYPE", "normal"]).unwrap();
    attempt.reports_an_error("appendonly no").await;

    attempt.api.publish_texts(&topic, &["kept"]).await;
    assert_eq!(texts(&attempt.api.pull(&subscription, 1).await), ["kept"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn the_last_line_of_diagnose_has_the_warnings_and_what_is_only_declared() {
    let directory = tempfile::tempdir().unwrap();
    let redis = Redis::launch(directory.path(), &[]);

    let disposable = Attempt::start(&settings(&redis.url(), &[("DURABILITY", "none")])).await;
    assert_eq!(disposable.last_line_of_diagnose(), "The broker and the nodes have 0 errors and 1 warning.");

    let managed = Attempt::start(&settings(&format!("{}/1?persistence=managed", redis.url()), &[])).await;
    assert_eq!(
        managed.last_line_of_diagnose(),
        "What could be verified has no problem. Only declared, not verified: a service keeps the data of Redis (persistence=managed)."
    );
}

async fn streams(primary: &Postgres) {
    let query = "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn IS NOT NULL";
    eventually("the standby streams", SOON, async || primary.sql(query) == "1").await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn no_store_is_created_on_a_server_whose_standbys_are_asynchronous() {
    let primary = Postgres::start("");
    let _standby = primary.standby();
    streams(&primary).await;
    let defaults = settings(&primary.url(), &[]);

    assert_checks(&defaults, 1, &["replicates asynchronously", "synchronous_standby_names", "failover=managed"]);
    assert_checks(&settings(&format!("{}?failover=managed", primary.url()), &[]), 0, &[]);
    let (code, output) = run(&defaults, &std::env::temp_dir(), &["restore", ARCHIVE]);
    assert!(code == 1 && output.contains("replicates asynchronously"), "{output}");

    let attempt = Attempt::start(&defaults).await;
    attempt.assert_rejects("replicates asynchronously").await;
    assert_eq!(primary.sql("SELECT to_regnamespace('landline') IS NULL"), "t");

    let _archiver = primary.synchronous_archiver("pg_receivewal");
    primary.set("synchronous_standby_names", "*");
    assert_checks(&defaults, 1, &["can confirm commits and cannot be promoted"]);

    primary.set("synchronous_standby_names", "walreceiver");
    attempt.becomes_ready().await;
}

fn let_the_first_hour_pass(primary: &Postgres) {
    primary.sql(
        "UPDATE landline.records SET body = (encode(body, 'escape')::bigint - 3600000)::text::bytea \
         WHERE name = 'durability-first-hour' AND body <> 'objected'",
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_standby_in_the_first_hour_stops_only_publishes_until_it_is_synchronous() {
    let primary = Postgres::start("");
    let defaults = settings(&primary.url(), &[]);
    let attempt = Attempt::start(&defaults).await;
    let (api, other) = (&attempt.api, Attempt::start(&defaults).await);
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["kept"]).await;
    let (probe, grpc) =
        (api.create_topic("probe").await, Api::connect(&[other.node.address], "shop".into(), Transport::Grpc).await);
    let confirms = async |api: &Api| api.call(publish_request(&probe, [message("m")])).await.is_ok();

    let _standby = primary.standby();
    for api in [api, &grpc] {
        eventually("publishes are rejected", SOON, async || !confirms(api).await).await;
        let failure = api.failure(publish_request(&topic, [message("m")])).await;
        assert!(failure.code == Code::FailedPrecondition && failure.message.contains("replicates asynchronously"), "{failure:?}");
    }
    assert_eq!(rest::get(attempt.admin, "/readyz").await.status, 200);
    attempt.reports_an_error("Publishes are rejected").await;
    let received = api.pull(&subscription, 1).await;
    assert_eq!(texts(&received), ["kept"]);
    api.ack(&subscription, &received).await;

    let stage = "SELECT encode(body, 'escape') FROM landline.records WHERE name = 'durability-first-hour'";
    eventually("time no longer ends the hour", SOON, async || primary.sql(stage) == "objected").await;
    assert_checks(&defaults, 1, &["replicates asynchronously"]);
    assert_checks(&settings(&format!("{}?failover=managed", primary.url()), &[]), 0, &["# declared: "]);
    Attempt::start(&defaults).await.assert_rejects("replicates asynchronously").await;

    primary.set("synchronous_standby_names", "walreceiver");
    for api in [api, &grpc] {
        eventually("publishes are confirmed", SOON, async || confirms(api).await).await;
    }
    eventually("another hour begins", SOON, async || primary.sql(stage) != "objected").await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_restored_store_has_no_first_hour() {
    let primary = Postgres::start("");
    let defaults = settings(&primary.url(), &[]);
    assert_eq!(run(&defaults, &std::env::temp_dir(), &["restore", ARCHIVE]).0, 0);

    let _replica = primary.standby();
    streams(&primary).await;
    let attempt = Attempt::start(&defaults).await;
    attempt.reports_an_error("replicates asynchronously").await;
    let topic = attempt.api.create_topic("after-the-restore").await;
    attempt.api.publish_texts(&topic, &["kept"]).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn the_declarations_in_the_error_cover_a_service_without_fsync_and_its_archiver() {
    let primary = Postgres::start("fsync = off");
    primary.sql("SELECT pg_create_physical_replication_slot('archive')");
    let _archiver = primary.synchronous_archiver("vault");
    let declaring = |list| settings(&primary.url(), &[("DURABILITY_DECLARATIONS", list)]);

    assert_checks(&declaring(""), 1, &["add managed-storage to DURABILITY_DECLARATIONS", "(archiver:archive, archiver:vault)"]);
    assert_checks(&declaring("managed-storage"), 1, &["replicates asynchronously"]);
    assert_checks(&declaring("managed-storage,archiver:vault"), 0, &["# warning: ", "(archiver:archive)"]);

    let all = declaring("managed-storage,archiver:vault,archiver:archive");
    let line = Attempt::start(&all).await.last_line_of_diagnose();
    assert!(line.starts_with("What could be verified has no problem.") && line.contains("(managed-storage)"), "{line}");

    let _standby = primary.standby();
    streams(&primary).await;
    assert_checks(&all, 1, &["replicates asynchronously"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_read_replica_that_is_added_later_stops_no_node() {
    let primary = Postgres::start("");
    let defaults = settings(&primary.url(), &[]);
    let mut attempt = Attempt::start(&defaults).await;
    let (topic, subscription) = attempt.api.pair().await;
    let_the_first_hour_pass(&primary);

    let _replica = primary.standby();
    attempt.reports_an_error("replicates asynchronously").await;
    attempt.node.restart();
    attempt.api.publish_texts(&topic, &["kept"]).await;
    attempt.reports_an_error("replicates asynchronously").await;
    assert_checks(&defaults, 0, &["warning: PostgreSQL replicates asynchronously"]);

    // This leaves the store as release 0.9.0 would.
    primary.sql("DELETE FROM landline.records WHERE name = 'durability-accepted'");
    assert_checks(&defaults, 1, &["replicates asynchronously"]);
    Attempt::start(&defaults).await.assert_rejects("replicates asynchronously").await;
    assert_eq!(texts(&attempt.api.pull(&subscription, 1).await), ["kept"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_server_without_fsync_needs_a_synchronous_standby_or_disposable_data() {
    let primary = Postgres::start("fsync = off");
    let defaults = settings(&primary.url(), &[]);
    assert_checks(&settings(&format!("{}?failover=managed", primary.url()), &[]), 1, &["set fsync = on"]);

    Attempt::start(&settings(&primary.url(), &[("DURABILITY", "none")])).await.api.pair().await;
    let attempt = Attempt::start(&defaults).await;
    attempt.assert_rejects("set fsync = on").await;

    let _standby = primary.standby();
    primary.set("synchronous_standby_names", "walreceiver");
    attempt.becomes_ready().await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn replication_clients_that_cannot_be_promoted_are_no_reason_to_reject_a_server() {
    let primary = Postgres::start("wal_level = logical");
    primary.sql("SELECT pg_create_physical_replication_slot('unused')");
    let _clients = (primary.archive_wal(), primary.logical_client("changes"));
    // A client for change data capture has no active slot while it reads its first snapshot.
    let config = "replication=database dbname=postgres";
    let mut reader = primary.tool("psql", "postgres").args(["-Xd", config]).stdin(std::process::Stdio::piped()).spawn().unwrap();
    eventually("it connects", SOON, async || primary.sql("SELECT count(*) FROM pg_stat_replication") == "3").await;

    assert_checks(&settings(&primary.url(), &[]), 0, &[]);
    drop(reader.stdin.take());
    reader.wait().unwrap();
}

#[test]
fn a_misnamed_broker_variable_creates_no_default_store() {
    let names = ["BROKER_URL", "LANDLINE_BROKER_URL", "CONNECTOR_GCP_BROKER_URL", "broker_url", "BROKER_URL_FILE"];

    for (name, url) in names.into_iter().zip(["redis://:s3cret@db", "postgres://app:s3cret@db/shop"].into_iter().cycle()) {
        for volume in ["", "volume"] {
            let directory = tempfile::tempdir().unwrap();
            let variables = vec![(name.to_owned(), url.to_owned()), ("LANDLINE_IMAGE_VOLUME".to_owned(), volume.to_owned())];

            for command in [&["check-config"][..], &["serve", "--port=0", "--set=ADMIN_ADDRESS="], &["restore", ARCHIVE]] {
                let (code, output) = run(&variables, directory.path(), command);
                assert!(code == 1 && output.contains(&format!("{name} is ignored, so")), "{command:?}: {output}");
                assert!(output.contains("rename it to CONNECTORS_GCP_BROKER_URL") && !output.contains("s3cret"), "{output}");
            }
            assert_eq!(directory.path().read_dir().unwrap().count(), 0);
        }
    }
}

#[test]
fn a_choice_or_an_existing_store_overrides_a_misnamed_broker_variable() {
    let directory = tempfile::tempdir().unwrap();
    let broker = |variables: &[(&str, &str)], arguments: &[&str]| {
        let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let (code, output) = run(&variables, directory.path(), &[&["check-config"], arguments].concat());
        assert_eq!(code, 0, "{output}");
        output.lines().find_map(|line| line.strip_prefix("broker_url: ")?.split('"').nth(1)).unwrap().to_owned()
    };
    let (celery, image) = (("BROKER_URL", "redis://db"), ("LANDLINE_IMAGE_VOLUME", "volume"));
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/config/landline.yaml");
    std::fs::write(directory.path().join("chosen.yaml"), "broker_url: 'memory:'").unwrap();

    assert_eq!(broker(&[("BROKER_URL", "amqp://db"), ("CELERY_BROKER_URL", "redis://db")], &[]), "embedded:./data");
    assert_eq!(broker(&[celery, image, ("CONNECTORS_GCP_BROKER_URL", "embedded:./data")], &[]), "embedded:./data");
    assert_eq!(broker(&[image], &[]), "embedded:volume");
    assert_eq!(broker(&[celery, image], &["--config", example]), "embedded:volume");
    assert_eq!(broker(&[celery, image], &["--config=chosen.yaml"]), "memory:");

    assert_eq!(run(&settings("embedded:volume", &[]), directory.path(), &["restore", ARCHIVE]).0, 0);
    assert_eq!(broker(&[celery, image], &[]), "embedded:volume");
}
