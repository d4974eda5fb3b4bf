//! A primary with a real standby.

use super::*;
use crate::broker::{
    AckOrder, TopicConfig, Urgency,
    conformance::{Shorthand, history, tokens},
    engine::outbox::Topics,
};

const WAITING: &str = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

struct Cluster {
    primary: Server,
    standby: Server,
    /// Carries the replication stream.
    link: Proxy,
}

impl Cluster {
    async fn start(synchronous: bool) -> Self {
        // A server may be set up to hide warnings from clients.
        let primary = Server::start("client_min_messages = error\nwal_level = logical");
        let (mut standby, link) = (primary.standby(), Proxy::start(primary.port));
        standby.write(
            "postgresql.auto.conf",
            format!("primary_conninfo = 'host=127.0.0.1 port={} user=postgres application_name=b'", link.port),
        );
        standby.restart();
        primary.set("synchronous_standby_names", if synchronous { "ANY 1 (b)" } else { "" });
        let streams = "SELECT state FROM pg_stat_replication WHERE application_name = 'b'";
        eventually("the standby streams", async || primary.sql(streams) == "streaming").await;
        Self { primary, standby, link }
    }

    fn url(&self) -> String {
        server::url(&[self.standby.port, self.primary.port])
    }

    fn fail_over(&mut self) {
        self.primary.kill();
        self.standby.promote();
    }

    async fn catch_up(&self) {
        let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{}'", self.primary.sql("SELECT pg_current_wal_flush_lsn()"));
        eventually("the standby has everything", async || self.standby.sql(&replayed) == "t").await;
    }

    async fn waiting_commits(&self, count: usize) {
        eventually("commits wait", async || self.primary.sql(&format!("SELECT count(*) {WAITING}")) == count.to_string()).await;
    }

    /// Cancels a call's commit while it waits for the standby.
    async fn assert_unconfirmed<T: std::fmt::Debug>(&self, call: impl Future<Output = Result<T, EngineError>>) {
        let (result, _) = tokio::join!(call, async {
            self.waiting_commits(1).await;
            self.primary.sql(&format!("SELECT pg_cancel_backend(pid) {WAITING}"))
        });
        assert!(matches!(result, Err(EngineError::Unavailable(_))), "{result:?}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_failover_to_a_synchronous_standby_loses_nothing() {
    let mut cluster = Cluster::start(true).await;
    assert_mentions(&refusal(&cluster.standby.url(), Durability::default()).await, "is a standby");
    let mut rig = Rig::on(&cluster.url()).await;
    assert_eq!(rig.broker.guarantee(), Guarantee { fsync: true, replicas: 1, ..Guarantee::default() });
    let queue = rig.queue(1, |config| config.exactly_once = true).await;
    let before = rig.publish(&["acked", "leased", "waiting"]).await;
    let leased = rig.pull(&queue, 2).await;
    rig.ack(&queue, &leased[..1]).await;
    rig.recovers_from(async || cluster.fail_over()).await;
    assert!(rig.publish(&["later"]).await[0] > before[2]);
    assert_eq!(rig.consume(&queue).await, ["waiting", "later"]);
    assert_eq!(rig.ack(&queue, &leased[1..]).await, [Outcome::Done]);
    assert_eq!(rig.backlog(&queue).await, 0);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_cancelled_commit_is_not_confirmed_and_neither_is_its_retry() {
    let cluster = Cluster::start(true).await;
    let mut rig = Rig::on(&cluster.url()).await;
    let queue = rig.queue(1, |config| config.exactly_once = true).await;
    rig.publish(&["m"]).await;
    let tokens = tokens(&rig.pull(&queue, 1).await);
    cluster.link.swallow_answers(true);
    cluster.assert_unconfirmed(rig.try_publish("m")).await;
    for _ in 0..2 {
        let append = rig.routed(vec![EncodedMessage::encode(b"once", [], "")], Vec::new()).await.unwrap();
        let keys = Keys { hashes: vec![Some(1)], window_ms: 600_000, limit: 10 };
        cluster.assert_unconfirmed(rig.broker.append_once(append, keys)).await;
        cluster.assert_unconfirmed(rig.broker.acknowledge(&queue, &tokens, AckOrder::Any, Urgency::Now)).await;
        cluster.assert_unconfirmed(rig.change(change(Kind::Schema, "s", Expect::Absent, true, Effect::None))).await;
        cluster.assert_unconfirmed(rig.broker.list_confirmed(Kind::Schema, "", "", 1)).await;
    }
}

/// A `NOTIFY`, or a lock on the message ids, in the publishing transaction would let only one of them wait.
#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn commits_of_different_topics_wait_for_the_standby_concurrently() {
    let cluster = Cluster::start(true).await;
    let one = Rig::on(&cluster.url()).await;
    let other = Rig { topic: TopicRef { channel: "p/other".into(), incarnation: 2 }, ..one.peer(&cluster.url()).await };
    let effect = Effect::OpenTopic(TopicConfig { topic: other.topic.clone(), retention_ms: None });
    other.change(change(Kind::Topic, "other", Expect::Absent, true, effect)).await.unwrap();
    cluster.link.swallow_answers(true);
    let second = async {
        // Otherwise they may share a commit.
        cluster.waiting_commits(1).await;
        other.publish(&["b"]).await
    };
    let (first, second, ()) = tokio::join!(one.publish(&["a"]), second, async {
        cluster.waiting_commits(2).await;
        cluster.primary.set("synchronous_standby_names", "");
    });
    assert_ne!(first, second);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn required_standbys_are_checked_at_every_write() {
    let cluster = Cluster::start(true).await;
    assert_mentions(&refusal(&cluster.url(), Durability::Replicas(2)).await, "waits for 1 standbys");
    let rig = Rig::with_durability(&format!("{}?poll_ms=65000", cluster.url()), Durability::Replicas(1)).await;
    rig.publish(&["m"]).await;
    cluster.primary.set("synchronous_standby_names", "");
    assert_mentions(&rig.try_publish("m").await.unwrap_err().to_string(), "waits for 0 standbys");
    for (names, count) in [("a, b", 1), ("2 (a,b)", 2), ("first 3(a,b,c)", 3), ("ANY 2 (*)", 2), ("\"x 5 (y\"", 1)] {
        cluster.primary.set("synchronous_standby_names", names);
        assert_eq!(cluster.primary.sql("SELECT landline.synchronous_standbys()"), count.to_string());
        assert_eq!(standbys::StandbyNames::parse(names).awaited, count);
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_node_is_unavailable_while_its_synchronous_standby_is_missing() {
    let mut cluster = Cluster::start(true).await;
    let rig = Rig::on(&cluster.url()).await;
    cluster.standby.kill();
    eventually("the node notices", async || rig.broker.ready().await.is_err()).await;
    assert_mentions(&rig.try_publish("m").await.unwrap_err().to_string(), "but 0 are connected");
    rig.recovers_from(async || cluster.standby.restart()).await;
    rig.publish(&["m"]).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn an_asynchronous_standby_is_reported_and_its_promotion_harms_no_later_message() {
    let mut cluster = Cluster::start(false).await;
    let mut rig = Rig::on(&cluster.url()).await;
    assert_mentions(&rig.broker.guarantee().risks.concat(), "a failover can lose confirmed messages");
    let managed_url = format!("{}?failover=managed", cluster.url());
    let managed = crate::broker::postgres::probe(managed_url.as_str().into(), Options::default()).await;
    let Ok(crate::broker::common::durability::Probed::Suitable(guarantee)) = managed else { panic!("the server is rejected") };
    assert_eq!((guarantee.replicas, guarantee.risks), (0, Vec::new()));

    let queue = rig.queue(1, |_| {}).await;
    cluster.catch_up().await;
    cluster.link.swallow_answers(true);
    let lost_id = rig.publish(&["lost"]).await;
    let lost = rig.pull(&queue, 1).await;
    rig.recovers_from(async || cluster.fail_over()).await;

    // Another node reuses the position, the journal version and the lease number that the first one has in memory.
    rig.pass(1000);
    let other = rig.peer(&cluster.url()).await;
    assert_ne!(other.publish(&["kept"]).await, lost_id);
    assert_eq!(other.texts(&queue, 1).await, ["kept"]);
    rig.ack(&queue, &lost).await;
    rig.pass(10_050);
    assert_eq!(rig.consume(&queue).await, ["kept"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn durability_none_is_a_risk_and_needs_no_replication_statistics() {
    let server = Server::start("");
    server.sql("REVOKE SELECT ON pg_stat_replication FROM PUBLIC");
    let rig = Rig::with_durability(&server.url(), Durability::None).await;
    assert_mentions(&rig.broker.guarantee().risks.concat(), "DURABILITY is none");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn another_reader_of_the_wal_does_not_pass_for_a_synchronous_standby() {
    let server = Server::start("");
    server.sql(CREATE_GREEN);
    let url = server.url().replace("landline:secret", "green");
    let rig = Rig::on(&url).await;
    let _reader = server.wal_reader("archiver");
    server.set("synchronous_standby_names", "standby");
    eventually("the node notices", async || rig.broker.ready().await.is_err()).await;
    assert_mentions(&rig.try_publish("m").await.unwrap_err().to_string(), "but 0 are connected");

    // Now its name matches, and only a commit shows that it confirms nothing.
    rig.recovers_from(async || server.set("synchronous_standby_names", "ANY 1 (*)")).await;
    rig.try_publish("m").await.unwrap_err();
    eventually("the node notices", async || rig.broker.ready().await.is_err()).await;
    assert_mentions(&rig.try_publish("m").await.unwrap_err().to_string(), "still waits for a synchronous standby");
    let newcomer = refusal(&format!("{url}?application_name=other"), Durability::default()).await;
    assert_mentions(&newcomer, "still waits for a synchronous standby");
    assert_eq!(server.sql(&format!("SELECT count(*) {WAITING}")), "1");

    rig.recovers_from(async || server.set("synchronous_standby_names", "")).await;
    rig.publish(&["m"]).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_logical_client_that_connects_later_does_not_count_as_a_replica() {
    let cluster = Cluster::start(true).await;
    let primary = &cluster.primary;
    primary.set("synchronous_standby_names", "ANY 1 (*)");
    let rig = Rig::with_durability(&cluster.url(), Durability::Replicas(1)).await;
    assert_mentions(&rig.broker.guarantee().risks.concat(), "lets any replication client confirm");

    let _client = primary.logical_client("warehouse");
    eventually("the node notices", async || rig.broker.ready().await.is_err()).await;
    assert_mentions(&rig.try_publish("m").await.unwrap_err().to_string(), "the logical replication client \"warehouse\"");
    let lenient = Rig::on(&format!("{}?schema=lenient", cluster.url())).await.broker.guarantee();
    assert_eq!(lenient.replicas, 0);
    assert_mentions(&lenient.risks.concat(), "\"warehouse\" can confirm commits");

    // Of two confirmations, one is the standby's.
    rig.recovers_from(async || primary.set("synchronous_standby_names", "ANY 2 (b, warehouse)")).await;
    assert_eq!(rig.broker.guarantee().replicas, 1);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn an_archiver_does_not_count_as_a_replica_and_a_role_that_cannot_tell_warns() {
    let cluster = Cluster::start(true).await;
    let primary = &cluster.primary;
    let _archivers = ["pg_receivewal", "vault"].map(|name| primary.synchronous_archiver(name));
    let guarantee = async || {
        let options = Options { durability: Durability::Replicas(1), ..Options::default() };
        let node = Postgres::open(&primary.url(), options).await.unwrap();
        let guarantee = node.guarantee();
        node.close().await;
        guarantee
    };
    let is_refused = async |name: &str| {
        primary.set("synchronous_standby_names", name);
        assert_mentions(&refusal(&primary.url(), Durability::Replicas(1)).await, &format!("the WAL archiver \"{name}\""));
    };

    is_refused("pg_receivewal").await;
    primary.set("synchronous_standby_names", "vault");
    assert_mentions(&guarantee().await.risks.concat(), "grant it pg_read_all_stats");

    primary.sql("GRANT pg_read_all_stats TO landline");
    is_refused("vault").await;
    primary.set("synchronous_standby_names", "ANY 1 (b)");
    assert_eq!(guarantee().await, Guarantee { fsync: true, replicas: 1, ..Guarantee::default() });
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_base_backup_neither_stops_a_node_nor_passes_for_a_standby() {
    let mut cluster = Cluster::start(true).await;
    cluster.primary.set("synchronous_standby_names", "ANY 1 (*)");
    let _backup = cluster.primary.wal_reader("pg_basebackup");
    let rig = Rig::with_durability(&cluster.url(), Durability::Replicas(1)).await;
    rig.publish(&["m"]).await;

    cluster.standby.kill();
    eventually("the node notices", async || rig.broker.ready().await.is_err()).await;
    assert_mentions(&rig.try_publish("m").await.unwrap_err().to_string(), "but 0 are connected");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_role_without_statistics_does_not_take_a_base_backup_for_a_standby() {
    let server = Server::start("");
    server.sql(CREATE_GREEN);
    let _starting = server.wal_reader("barman_streaming_backup");
    // Nothing reads the archive, so the backup does not end.
    let mut command = server.tool("pg_basebackup", "postgres");
    command.args(["-d", "application_name=nightly", "-D", "-", "-Ft", "-Xnone", "-cfast"]);
    let mut backup = command.stdout(std::process::Stdio::piped()).spawn().unwrap();
    eventually("the backup runs", async || server.sql("SELECT count(*) FROM pg_stat_progress_basebackup") == "1").await;

    let rig = Rig::on(&server.url().replace("landline:secret", "green")).await;
    let risks = rig.broker.guarantee().risks.concat();
    drop(backup.stdout.take());
    backup.wait().unwrap();
    assert!(!risks.contains("asynchronously"), "{risks}");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn the_commit_of_a_long_statement_has_not_stalled_when_it_begins_to_wait() {
    let server = Server::start("");
    let database = Database::new(Url::parse(&server.url()).unwrap(), Durability::default(), runtime::Handle::current()).unwrap();
    let connection = database.get().await.unwrap();
    let application = server.connect("landline").await;
    server.set("synchronous_standby_names", "standby");
    tokio::spawn(async move { application.batch_execute("SELECT pg_sleep(10), pg_logical_emit_message(true, 'a', 'b')").await });

    let sql = format!("SELECT {} FROM {}", commits::columns(), activity::SESSIONS);
    eventually("the commit waits", async || {
        let row = connection.row(&sql, &[]).await.unwrap();
        commits::observe(&connection, &row).unwrap();
        !row.get::<_, Vec<&str>>("old_commits").is_empty()
    })
    .await;

    let (checked, ()) = tokio::join!(commits::check(&connection), async {
        // This query follows the check's first one.
        connection.row("SELECT", &[]).await.unwrap();
        server.set("synchronous_standby_names", "");
    });
    checked.unwrap();
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn an_idle_node_leaves_a_primary_that_has_become_read_only() {
    let cluster = Cluster::start(false).await;
    let mut rig = Rig::on(&cluster.url()).await;
    let queue = rig.queue(1, |_| {}).await;
    let outbox_rows = async || rig.broker.node.rows(Topics::Except(&[])).await.unwrap().unwrap().len();
    assert_eq!(outbox_rows().await, 0);
    cluster.catch_up().await;

    cluster.standby.promote();
    rig.recovers_from(async || cluster.primary.set("default_transaction_read_only", "on")).await;
    cluster.standby.sql("SELECT landline.publish('projects/p/topics/topic', 'm')");
    rig.peer(&cluster.url()).await.publish(&["after"]).await;
    assert_eq!(outbox_rows().await, 1);
    assert_eq!(rig.consume(&queue).await, ["after"]);

    cluster.standby.set("default_transaction_read_only", "on");
    eventually("the node is not ready without a primary", async || rig.broker.ready().await.is_err()).await;
}

/// The other server may have other records under the same versions.
#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_node_drops_its_caches_when_a_pooler_switches_servers() {
    let cluster = Cluster::start(false).await;
    let pooler = cluster.primary.pgbouncer();
    let rig = Rig::on(&server::url(&[pooler.port])).await;
    cluster.catch_up().await;
    cluster.standby.promote();
    rig.recovers_from(async || pooler.point_at(&cluster.standby)).await;
    rig.publish(&["m"]).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn tokens_that_a_failover_lost_do_nothing() {
    for restarts_node in [false, true] {
        let mut cluster = Cluster::start(false).await;
        let mut rig = Rig::on(&cluster.url()).await;
        let queues = history::before_the_copy(&mut rig).await;
        cluster.catch_up().await;
        cluster.link.swallow_answers(true);
        let lost = history::after_the_copy(&rig, &queues).await;

        if restarts_node {
            rig.broker.close().await;
            cluster.fail_over();
            rig = rig.peer(&cluster.url()).await;
        } else {
            rig.recovers_from(async || cluster.fail_over()).await;
        }
        history::lost_tokens_do_nothing(&rig, &queues, &lost).await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn tokens_from_after_a_dump_do_nothing_once_it_is_restored_under_a_running_node() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let queues = history::before_the_copy(&mut rig).await;
    let dump = server.write("dump.sql", server.tool("pg_dump", "landline").arg("--schema=landline").output().unwrap().stdout);
    let lost = history::after_the_copy(&rig, &queues).await;

    rig.recovers_from(async || {
        server.sql("ALTER SCHEMA landline RENAME TO lost");
        eventually("the node notices", async || rig.broker.node.database.check_available().is_err()).await;
        let restored = server.tool("psql", "landline").args(["-X1q", "-v", "ON_ERROR_STOP=1", "-f"]).arg(dump).output().unwrap();
        assert!(restored.status.success(), "{restored:?}");
    })
    .await;
    history::lost_tokens_do_nothing(&rig, &queues, &lost).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn tokens_that_a_failover_lost_do_not_undo_a_seek() {
    let mut cluster = Cluster::start(false).await;
    let mut rig = Rig::on(&cluster.url()).await;
    let queues = history::before_the_copy(&mut rig).await;
    cluster.catch_up().await;
    cluster.link.swallow_answers(true);
    let lost = history::after_the_copy(&rig, &queues).await;

    rig.recovers_from(async || cluster.fail_over()).await;
    history::lost_tokens_do_not_undo_a_seek(&rig, &queues, &lost).await;
}
