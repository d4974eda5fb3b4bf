//! What is stored and for how long, and what reading it costs.

use super::*;
use crate::broker::{DeliveryState, conformance::Shorthand};

const OLD_SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM landline.chunks, landline.journal";

fn number(server: &Server, sql: &str) -> u64 {
    server.sql(sql).parse().unwrap()
}

async fn assert_stored(rig: &Rig, server: &Server, chunks: u64) {
    // The node's own round may hold the trim lock.
    eventually(&format!("{chunks} chunks are stored"), async || {
        rig.trim().await;
        number(server, "SELECT count(*) FROM landline.chunks WHERE length(body) > 0") == chunks
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_chunk_is_kept_exactly_as_long_as_something_needs_it() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let (active, idle) = (rig.queue(1, |_| {}).await, rig.queue(2, |config| config.retention_ms = 600_000).await);
    rig.publish(&["held by the idle queue"]).await;
    rig.consume(&active).await;
    rig.snapshot(9, &active).await;
    rig.publish(&["held by the snapshot"]).await;
    rig.retain_by_topic(3_600_000).await;
    rig.publish(&["held by the topic"]).await;
    rig.consume(&active).await;
    assert_stored(&rig, &server, 3).await;
    rig.pass(600_001 + maintenance::EXPIRY_LAG_MS);
    assert_stored(&rig, &server, 2).await;
    remove(&rig, Kind::Snapshot, "snapshot9", Effect::DropSnapshot { snapshot: 9, topic: rig.topic.clone() }).await;
    assert_stored(&rig, &server, 1).await;
    rig.pass(3_000_000);
    assert_stored(&rig, &server, 0).await;
    rig.publish_filtered(&[("new", "")], vec![Target { queue: active.clone(), filtered: vec![0] }]).await;
    assert_eq!(rig.backlog(&idle).await, 1);
    assert_eq!(rig.texts(&idle, 5).await, ["new"]);

    remove(&rig, Kind::Subscription, "s1", Effect::CloseQueue(active)).await;
    remove(&rig, Kind::Subscription, "s2", Effect::CloseQueue(idle)).await;
    remove(&rig, Kind::Topic, "topic", Effect::CloseTopic(rig.topic.clone())).await;
    let tables = ["chunks", "verdicts", "journal", "queues", "retired_queues", "topics", "floors", "snapshots", "records"];
    let rows = tables.map(|table| format!("(SELECT count(*) FROM landline.{table})")).join(" + ");
    eventually("nothing is left", async || {
        rig.trim().await;
        number(&server, &format!("SELECT {rows}")) == 0
    })
    .await;
}

async fn remove(rig: &Rig, kind: Kind, name: &str, effect: Effect) {
    let version = rig.broker.get(kind, name).await.unwrap().unwrap().version;
    rig.change(change(kind, name, Expect::Version(version), false, effect)).await.unwrap();
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn disk_use_is_close_to_the_payload_for_ten_subscriptions() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    for incarnation in 1..=10 {
        rig.queue(incarnation, |_| {}).await;
    }
    let size =
        "SELECT sum(pg_total_relation_size(oid)) FROM pg_class WHERE relnamespace = 'landline'::regnamespace AND relkind = 'r'";
    let (before, payload) = (number(&server, size), "x".repeat(1000));
    for _ in 0..50 {
        rig.publish(&[payload.as_str(); 100]).await;
    }
    let (used, estimated) = (number(&server, size) - before, number(&server, "SELECT stored_bytes FROM landline.usage()"));
    assert!(used < 6_000_000 && used.abs_diff(estimated) < used / 10, "{used} bytes used, {estimated} estimated");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn the_size_limit_stops_publishers_and_counts_what_an_old_snapshot_pins() {
    let server = Server::start("");
    let mut rig = Rig::on(&format!("{}?max_size=1MB", server.url())).await;
    let queue = rig.queue(1, |_| {}).await;
    let report = server.connect("landline").await;
    report.batch_execute(OLD_SNAPSHOT).await.unwrap();
    rig.publish(&["x".repeat(100_000).as_str(); 11]).await;
    assert!(matches!(rig.try_publish("m").await, Err(EngineError::Full(_))));
    assert_eq!(rig.consume(&queue).await.len(), 11);
    // Deleting does not wait for the reader, as dropping a partition would.
    assert_stored(&rig, &server, 0).await;
    assert!(matches!(rig.try_publish("m").await, Err(EngineError::Full(_))));
    assert!(rig.broker.node.usage.horizon_age.load(Relaxed) > 0);
    drop(report);
    eventually("publishing resumes", async || rig.try_publish("m").await.is_ok()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn the_size_limit_and_a_full_disk_show_as_short_of_space() {
    let server = Server::start("");
    let is_short = |rig: &Rig| rig.broker.node.usage.is_short_of_space();

    let mut limited = Rig::on(&format!("{}?max_size=1MB&schema=limited", server.url())).await;
    limited.queue(1, |_| {}).await;
    assert!(!is_short(&limited));
    limited.publish(&["x".repeat(100_000).as_str(); 11]).await;
    assert!(is_short(&limited));

    let mut unlimited = Rig::on(&server.url()).await;
    unlimited.queue(1, |_| {}).await;
    server.sql(
        "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
         CREATE TRIGGER fail BEFORE INSERT ON landline.chunks EXECUTE FUNCTION fail()",
    );
    assert!(matches!(unlimited.try_publish("m").await, Err(EngineError::Full(_))));
    assert!(is_short(&unlimited));
}

/// Counts buffer accesses, which unlike time do not depend on the machine's load.
#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn neither_an_old_snapshot_nor_plans_for_empty_tables_make_later_calls_costlier() {
    let server = Server::start("autovacuum = off\nshared_preload_libraries = pg_stat_statements");
    let mut rig = Rig::on(&server.url()).await;
    let queue = rig.queue(1, |_| {}).await;
    server.sql("CREATE EXTENSION pg_stat_statements; ANALYZE");
    let report = server.connect("landline").await;
    report.batch_execute(OLD_SNAPSHOT).await.unwrap();
    let (payload, mut costs) = ("x".repeat(1000), Vec::new());
    for _ in 0..8 {
        server.sql("SELECT pg_stat_statements_reset()");
        for _ in 0..100 {
            rig.publish(&[&payload]).await;
            rig.ack(&queue, &rig.pull(&queue, 1).await).await;
        }
        rig.trim().await;
        let calls = "query ~ 'landline.(append|read_|write_|bodies)'";
        costs.push(number(
            &server,
            &format!("SELECT sum(shared_blks_hit + shared_blks_read) FROM pg_stat_statements WHERE {calls}"),
        ));
    }
    // The indexes gain a level during the first rounds. A new connection also reads the catalog, hence the minimum.
    assert!(costs[6].min(costs[7]) * 10 < costs[3].max(costs[4]) * 12, "{costs:?}");
    assert!(number(&server, "SELECT count(*) FROM landline.journal") < 800, "checkpoints bound the journal");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_backlog_is_counted_sought_and_snapshotted_without_being_loaded() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let (all, some) = (rig.queue(1, |_| {}).await, rig.queue(2, |_| {}).await);
    for batch in 0..50 {
        let target = Target { queue: some.clone(), filtered: (1..1000).collect() };
        rig.publish_filtered(&[(format!("{batch:02}").as_str(), ""); 1000], vec![target]).await;
        rig.pass(1);
    }
    rig.snapshot(8, &all).await;
    rig.snapshot(9, &some).await;
    for (queue, target, count, first) in [
        (&all, SeekTarget::Time(START_MS + 30), 20_000, "30"),
        (&some, SeekTarget::Time(START_MS + 30), 20, "30"),
        (&some, SeekTarget::Snapshot(8), 50, "00"),
        (&all, SeekTarget::Snapshot(9), 50, "00"),
        (&all, SeekTarget::Snapshot(8), 50_000, "00"),
    ] {
        rig.broker.seek(queue, target, None).await.unwrap();
        assert_eq!(rig.texts(queue, 1).await, [first]);
        let stats = rig.broker.stats(queue).await.unwrap();
        assert_eq!((stats.undelivered_messages, stats.backlog_bytes), (count, count * 36));
        let view =
            format!("SELECT messages, bytes, in_flight FROM landline.backlog WHERE subscription = 's{}'", queue.incarnation);
        assert_eq!(server.sql(&view), format!("{count}|{}|1", count * 36));
    }
    assert!(number(&server, "SELECT sum(length(entry)) + sum(length(checkpoint)) FROM landline.journal") < 10_000);
    let page = rig.broker.peeked(PeekRequest { queue: all, from: 998, max_messages: 4, max_bytes: u64::MAX }).await.unwrap();
    assert!(
        page.messages.iter().map(|seen| (seen.sequence, seen.standing)).eq((998..1002).map(|at| (at, DeliveryState::Waiting)))
    );
    assert_eq!(page.next, Some(1002));
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn stragglers_keep_checkpoints_small_and_are_redelivered_by_another_node() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let queue = rig.queue(1, |config| config.ordered = true).await;
    let names: Vec<String> = (0..40).map(|batch| batch.to_string()).collect();
    for name in &names {
        rig.publish_keyed(&[(name.as_str(), name.as_str()); 1000]).await;
        rig.ack(&queue, &rig.pull(&queue, 1000).await[..999]).await;
    }
    assert!(number(&server, "SELECT max(length(checkpoint)) FROM landline.journal") < 100_000);
    rig.trim().await;
    rig.pass(10_050);
    assert_eq!(rig.peer(&server.url()).await.consume(&queue).await, names);
    assert_eq!(rig.backlog(&queue).await, 0);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn the_outbox_floor_hides_no_row_of_an_open_transaction() {
    let server = Server::start("");
    let rig = Rig::on(&server.url()).await;
    let publish = "SELECT landline.publish('projects/p/topics/t', 'm')";
    let slow = server.connect("landline").await;
    slow.batch_execute(&format!("BEGIN; {publish}")).await.unwrap();
    server.sql(&format!("{publish} FROM generate_series(1, 9); DELETE FROM landline.outbox"));
    for _ in 0..3 {
        rig.trim().await;
    }
    slow.batch_execute("COMMIT").await.unwrap();
    rig.trim().await;
    assert_eq!(rig.broker.node.rows(crate::broker::engine::outbox::Topics::Except(&[])).await.unwrap().unwrap().len(), 1);
    server.sql("DELETE FROM landline.outbox");
    eventually("the floor rises", async || number(&server, "SELECT id FROM landline.outbox_floor") == 10).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn idle_queues_report_statistics_without_their_replicas() {
    let mut rig = Rig::new().await;
    let (waiting, busy) = (rig.queue(1, |_| {}).await, rig.queue(2, |_| {}).await);
    rig.publish(&["m"]).await;
    let empty = rig.queue(3, |config| config.retain_acked = true).await;
    rig.pull(&busy, 1).await;
    let expected = HashMap::from([(1, rig.broker.stats(&waiting).await.unwrap()), (3, rig.broker.stats(&empty).await.unwrap())]);
    assert_eq!(rig.broker.quiet_stats(&[waiting, busy, empty]).await.unwrap(), expected);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn an_idle_node_deletes_expired_messages() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    rig.queue(1, |config| config.retention_ms = 600_000).await;
    rig.publish(&["m"]).await;
    rig.broker.close().await;
    let idle = rig.peer(&server.url()).await;
    let stored = || idle.broker.node.usage.stored_bytes.load(Relaxed);
    assert!(stored() > 0);
    rig.pass(600_001 + maintenance::EXPIRY_LAG_MS);
    eventually("the message is deleted", async || stored() == 0).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn an_idle_filtered_subscription_holds_only_what_follows_its_first_match() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let queues = [rig.queue(1, |_| {}).await, rig.queue(2, |config| config.retain_acked = true).await];
    let publish = async |text, filtered: &[u32]| {
        let targets = queues.iter().map(|queue| Target { queue: queue.clone(), filtered: filtered.to_vec() });
        rig.publish_filtered(&[("rejected", ""), (text, "")], targets.collect()).await;
    };
    for (rejected_before, text, rejected_after, stored) in [(9, "a", 0, 1), (0, "b", 6, 8)] {
        for _ in 0..rejected_before {
            publish("rejected", &[0, 1]).await;
        }
        publish(text, &[0]).await;
        for _ in 0..rejected_after {
            publish("rejected", &[0, 1]).await;
        }
        assert_stored(&rig, &server, stored).await;
    }
    assert_eq!(server.sql("SELECT DISTINCT messages FROM landline.backlog"), "2");
    for queue in &queues {
        assert_eq!(rig.backlog(queue).await, 2);
        assert_eq!(rig.consume(queue).await, ["a", "b"]);
    }
    rig.broker.seek(&queues[1], SeekTarget::Time(0), None).await.unwrap();
    assert_eq!(rig.consume(&queues[1]).await, ["a", "b"]);

    remove(&rig, Kind::Subscription, "s2", Effect::CloseQueue(queues[1].clone())).await;
    rig.publish_filtered(&[("rejected", "")], vec![Target { queue: queues[0].clone(), filtered: vec![0] }]).await;
    assert_stored(&rig, &server, 0).await;
    rig.snapshot(9, &queues[0]).await;
    rig.publish(&["c"]).await;
    rig.broker.seek(&queues[0], SeekTarget::Snapshot(9), None).await.unwrap();
    assert_eq!(rig.backlog(&queues[0]).await, 1);
    assert_eq!(rig.consume(&queues[0]).await, ["c"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn the_size_limit_counts_the_journal() {
    let server = Server::start("");
    let mut rig = Rig::on(&format!("{}?max_size=20kB", server.url())).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["m"]).await;
    let (leased, usage) = (rig.pull(&queue, 1).await, &rig.broker.node.usage);
    eventually("the journal reaches the limit", async || {
        for _ in 0..10 {
            rig.modify(&queue, &leased, 10_000).await;
        }
        rig.trim().await;
        usage.check_limit().is_err()
    })
    .await;
    assert!(matches!(rig.try_publish("m").await, Err(EngineError::Full(_))));
    remove(&rig, Kind::Subscription, "s1", Effect::CloseQueue(queue)).await;
    eventually("publishing resumes", async || {
        server.sql("VACUUM landline.journal");
        rig.trim().await;
        rig.try_publish("m").await.is_ok()
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn trimming_queues_for_its_lock() {
    let server = Server::start("log_lock_waits = on\ndeadlock_timeout = 1ms");
    let rig = Rig::on(&server.url()).await;
    let writer = server.connect("landline").await;
    writer.batch_execute("BEGIN; SELECT pg_advisory_xact_lock_shared(landline.lock_key('trim', 0))").await.unwrap();
    rig.publish(&["needed by nothing"]).await;
    eventually("trimming has waited and given up", async || {
        rig.trim().await;
        server.log().contains("waiting for ExclusiveLock on advisory lock")
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_leased_message_without_a_body_is_counted() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["lost"]).await;
    server.sql("UPDATE landline.chunks SET body = ''");
    let peer = rig.peer(&server.url()).await;
    assert!(peer.pull(&queue, 1).await.is_empty());
    assert_eq!(peer.broker.node.counters.missing_messages.load(Relaxed), 1);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn keys_are_deleted_after_their_window_or_past_the_limit() {
    let server = Server::start("");
    let rig = Rig::on(&format!("{}?max_size=1GB", server.url())).await;
    for keys in [0..10, 10..20, 20..25] {
        rig.publish_once(&keys.map(|key| ("m", Some(key))).collect::<Vec<_>>(), 600_000, 15).await;
    }
    for (ms, rows) in [(0, "15|2"), (600_000 + maintenance::EXPIRY_LAG_MS, "0|0")] {
        rig.pass(ms);
        eventually("the keys are deleted", async || {
            rig.trim().await;
            server.sql("SELECT (SELECT count(*) FROM landline.publish_keys), count(*) FROM landline.key_batches") == rows
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn positions_totals_and_versions_pass_32_bits() {
    for start in conformance::history::OLD_COUNTERS {
        let server = Server::start("");
        let mut rig = Rig::on(&server.url()).await;
        rig.publish(&["earlier"]).await;
        server.sql(&format!(
            "SELECT pg_advisory_xact_lock(landline.lock_key('trim', 0));
             UPDATE landline.chunks SET end_pos = {start}, end_bytes = {start}, end_size = {start};
             UPDATE landline.floors SET pos = {start}, size = {start};
             UPDATE landline.changes SET version = version + {start}"
        ));
        let queue = rig.queue(1, |_| {}).await;
        server.sql(&format!(
            "UPDATE landline.journal SET version = {start}, checkpoint_version = {start}, oldest_version = {start}"
        ));

        conformance::history::deliver_across_a_boundary(&rig, &queue).await;
        rig.trim().await;
        rig.compact().await;
        assert_eq!(server.sql("SELECT messages FROM landline.backlog"), "4");
        assert_eq!(rig.peer(&server.url()).await.consume(&queue).await, ["1", "2", "3", "5"]);
    }
}
