//! What waits when another session holds a lock, or a node stops reading.

use futures::{FutureExt, future::join_all};

use super::*;
use crate::broker::{TopicConfig, conformance::Shorthand};

const WAITING: &str = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'";

/// Another topic on the same node.
async fn with_topic(rig: &Rig, incarnation: u64) -> Rig {
    let topic = TopicRef { channel: format!("p/t{incarnation}").into(), incarnation };
    let effect = Effect::OpenTopic(TopicConfig { topic: topic.clone(), retention_ms: None });
    rig.change(change(Kind::Topic, &topic.channel, Expect::Absent, true, effect)).await.unwrap();
    Rig { broker: rig.broker.clone(), clock: rig.clock.clone(), topic, versions: rig.versions.clone() }
}

async fn append_of(rig: &Rig, text: &str) -> Append {
    rig.routed(vec![EncodedMessage::encode(text.as_bytes(), [], "")], Vec::new()).await.unwrap()
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_publish_whose_caller_leaves_while_it_waits_is_not_stored() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let queue = rig.queue(1, |_| {}).await;
    let blocker = server.connect("landline").await;
    blocker.batch_execute("BEGIN; SELECT pg_advisory_xact_lock(landline.lock_key('topic', 1))").await.unwrap();
    let mut first = rig.broker.append(append_of(&rig, "first").await);
    assert!((&mut first).now_or_never().is_none());
    eventually("the first publish waits", async || server.sql(WAITING) == "1").await;
    assert!(rig.broker.append(append_of(&rig, "abandoned").await).now_or_never().is_none());
    drop(blocker);
    first.await.unwrap();
    rig.publish(&["last"]).await;
    assert_eq!(rig.consume(&queue).await, ["first", "last"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn requests_that_wait_for_one_table_leave_connections_for_the_others() {
    for table in ["publish_keys", "journal"] {
        let server = Server::start("");
        let mut rig = Rig::on(&format!("{}?pool_size=4", server.url())).await;
        let (mut queues, mut appends) = (Vec::new(), Vec::new());
        for number in 2..10 {
            let queue = rig.queue(number, |_| {}).await;
            queues.push(queue);
            appends.push(append_of(&with_topic(&rig, number).await, "m").await);
        }
        let locker = server.connect("landline").await;
        locker.batch_execute(&format!("BEGIN; LOCK landline.{table}")).await.unwrap();
        let keys = || Keys { hashes: vec![Some(1)], window_ms: 600_000, limit: 10 };
        let blocked = async {
            if table == "journal" {
                loop {
                    join_all(queues.iter().map(|queue| rig.broker.stats(queue))).await;
                }
            }
            join_all(appends.into_iter().map(|append| rig.broker.append_once(append, keys()))).await
        };
        let others = async {
            eventually("statements wait", async || server.sql(WAITING).parse::<u32>().unwrap() >= 3).await;
            // Long enough for the monitor's poll to time out on the journal.
            for _ in 0..10 {
                rig.try_publish("m").await.unwrap();
                tokio::time::sleep(Duration::from_millis(if table == "journal" { 500 } else { 0 })).await;
            }
        };
        tokio::select! {
            results = blocked => panic!("the other requests waited for the lock timeout: {results:?}"),
            () = others => {}
        }
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn trimming_passes_over_a_topic_with_locked_rows_and_over_locked_keys() {
    let server = Server::start("");
    let rig = Rig::on(&server.url()).await;
    let other = with_topic(&rig, 2).await;
    let locker = server.connect("landline").await;
    locker
        .batch_execute("BEGIN; SELECT FROM landline.floors WHERE topic = 1 FOR UPDATE; LOCK landline.key_batches")
        .await
        .unwrap();
    rig.publish(&["m"]).await;
    other.publish(&["m"]).await;
    let floors = async || {
        rig.trim().await;
        server.sql("SELECT array_agg(pos ORDER BY topic) FROM landline.floors")
    };
    eventually("the other topic is trimmed", async || floors().await == "{0,1}").await;
    drop(locker);
    eventually("both are trimmed", async || floors().await == "{1,1}").await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn holders_of_the_catalog_and_trim_locks_wait_only_briefly_for_others() {
    let server = Server::start("");
    let _rig = Rig::on(&server.url()).await;
    let holder = server.connect("landline").await;
    for (call, expected) in
        [("write_record(NULL, 'system', 'x', NULL, 'x')", "1s"), ("begin_cleanup()", "250ms"), ("now_ms()", "10s")]
    {
        holder.batch_execute(&format!("BEGIN; SELECT landline.{call}; SELECT landline.begin_write(NULL)")).await.unwrap();
        assert_eq!(holder.query_one("SHOW lock_timeout", &[]).await.unwrap().get::<_, &str>(0), expected, "{call}");
        holder.batch_execute("ROLLBACK").await.unwrap();
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_node_that_freezes_while_it_reads_loses_its_session() {
    let server = Server::start("");
    let frozen = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let database = Database::new(Url::parse(&server.url()).unwrap(), Durability::default(), frozen.handle().clone()).unwrap();
    let (connection, blocker) = (database.get().await.unwrap(), server.connect("landline").await);
    blocker.batch_execute("SELECT pg_advisory_lock(1)").await.unwrap();
    let mut read =
        Box::pin(connection.query("SELECT repeat('x', 1000000) FROM pg_advisory_lock(1), generate_series(1, 100)", &[]));
    assert!((&mut read).now_or_never().is_none());
    eventually("the statement waits", async || server.sql(WAITING) == "1").await;
    let (thaw, thawed) = std::sync::mpsc::channel::<()>();
    frozen.spawn(async move { thawed.recv() });
    drop(blocker);
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'landline'";
    eventually("the session ends", async || server.sql(sessions) == "0").await;
    drop(thaw);
    assert!(read.await.is_err());
    frozen.shutdown_background();
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_seek_whose_caller_leaves_while_it_waits_does_nothing() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let queue = rig.queue(1, |_| {}).await;
    let blocker = server.connect("landline").await;
    blocker.batch_execute("BEGIN; SELECT pg_advisory_xact_lock(landline.lock_key('queue', 1))").await.unwrap();
    tokio::select! {
        biased;
        result = rig.broker.seek(&queue, SeekTarget::Time(START_MS + 1000), None) => panic!("{result:?}"),
        () = eventually("the seek waits", async || server.sql(WAITING) != "0") => {}
    }

    rig.publish(&["later"]).await;
    drop(blocker);
    assert_eq!(rig.consume(&queue).await, ["later"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn an_upgrade_names_a_long_reader_and_does_not_queue_for_its_lock() {
    // The server logs every request for a lock that has to wait.
    let server = Server::start("log_lock_waits = on\ndeadlock_timeout = 1ms\nautovacuum = off");
    let previous_release = [
        "CREATE SCHEMA landline",
        migrations::CREATE_TABLE,
        &migrations::MIGRATIONS.concat(),
        &migrations::REVISIONS[..8].concat(),
        "INSERT INTO landline.migrations VALUES (1), (2)",
        "CREATE TABLE landline.revisions AS SELECT 8::bigint AS version",
    ];
    server.connect("landline").await.batch_execute(&previous_release.join(";")).await.unwrap();

    let reader = server.connect("postgres").await;
    let pid: i32 = reader.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    for (name, sql) in [("pg_dump", "LOCK landline.exclusions IN ACCESS SHARE MODE"), ("psql", "TABLE landline.backlog")] {
        reader.batch_execute(&format!("BEGIN; SET application_name = {name}; {sql}")).await.unwrap();
        let reason = refusal(&server.url(), Durability::default()).await;
        assert!(!server.log().contains("still waiting for AccessExclusiveLock"), "{}", server.log());
        assert_mentions(&reason, &format!("waiting for the transaction of server process {pid} ({name})"));
        reader.batch_execute("COMMIT").await.unwrap();
    }

    Rig::on(&server.url()).await.publish(&["m"]).await;
}
