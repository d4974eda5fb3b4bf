//! What trimming and polling the outbox cost, and what they block.

use super::{batches::topics, *};
use crate::broker::engine::outbox::Topics;

/// How much a statement adds to a counter of the transaction's statistics.
async fn cost(server: &Server, statement: &str, counter: &str) -> i64 {
    let client = server.connect("landline").await;
    client.batch_execute(&format!("BEGIN; {statement}")).await.unwrap();
    client.query_one(&format!("SELECT {counter}"), &[]).await.unwrap().get(0)
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn trimming_an_unchanged_topic_reads_one_queue_and_takes_no_lock() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    for incarnation in 1..=30 {
        rig.queue(incarnation, |_| {}).await;
    }
    rig.publish(&["m"]).await;
    rig.broker.close().await;

    let trim_at = |at_ms: u64| format!("SELECT landline.trim_topics(landline.trimmable({at_ms}, 0), {at_ms}, 1000000)");
    let trim = trim_at(START_MS);
    assert_eq!(cost(&server, &trim, "pg_stat_get_xact_numscans('landline.journal_pkey'::regclass)").await, 1);
    let locks = "count(*) FROM pg_locks WHERE objid::bigint = landline.lock_key('trim', 0) & 4294967295";
    assert_eq!(cost(&server, &trim, locks).await, 0);
    assert_eq!(cost(&server, &trim_at(2 * START_MS), locks).await, 1);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn changes_proceed_during_a_trim_and_keep_the_messages_that_they_need() {
    let server = Server::start("");
    let rig = Rig::on(&server.url()).await;
    let mut topics = topics(&rig, 5).await;
    topics[0].0.retain_by_topic(600_000).await;
    topics[1].0.retain_by_topic(600_000).await;
    for (rig, _) in &topics {
        rig.publish(&["m"]).await;
    }
    for (rig, queue) in &topics[..2] {
        rig.consume(queue).await;
    }

    // A trim for which everything has expired pauses at the last topic.
    server.sql(
        "CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0
             AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NEW; END';
         CREATE TRIGGER pause BEFORE UPDATE ON landline.floors FOR EACH ROW WHEN (NEW.topic = 104) EXECUTE FUNCTION pause()",
    );
    let blocker = server.connect("landline").await;
    blocker.batch_execute("SELECT pg_advisory_lock(1)").await.unwrap();
    let trimmer = server.connect("landline").await;
    let trim = format!(
        "SELECT pg_advisory_xact_lock(landline.lock_key('cleanup', 0));
         SELECT landline.trim_topics('{{100,101,102,103,104}}', {}, 1000000)",
        2 * START_MS
    );
    let change = async {
        let waiting = "SELECT count(*) FROM pg_locks WHERE objid = 1 AND NOT granted";
        eventually("the trim has paused", async || server.sql(waiting) == "1").await;
        rig.broker.seek(&topics[0].1, SeekTarget::Time(0), None).await.unwrap();
        topics[1].0.retain_by_topic(700_000).await;
        topics[2].0.queue(102, |config| config.retention_ms += 1).await;
        topics[3].0.snapshot(9, &topics[3].1).await;
        drop(blocker);
    };
    tokio::join!(trimmer.batch_execute(&trim), change).0.unwrap();

    assert_eq!(server.sql("SELECT array_agg(topic) FROM landline.floors WHERE pos > 0"), "{104}");
    assert_eq!(rig.consume(&topics[0].1).await, ["m"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn one_node_trims_and_another_replaces_it() {
    let server = Server::start("log_statement = all\nlog_line_prefix = '%a '");
    let url = |name| format!("{}?application_name={name}", server.url());
    let leader = Rig::on(&url("leader")).await;
    let name = "follower";
    let follower = leader.peer(&url(name)).await;
    follower.broker.set_leader(false);
    let rounds = || server.log().lines().filter(|line| line.starts_with(name) && line.contains("landline.trimmable($")).count();
    let is_trimmed = async || server.sql("SELECT stored_bytes FROM landline.usage()") == "0";
    eventually("notifications arrive", async || follower.broker.node.notifications.arrive()).await;
    assert_eq!(follower.broker.node.poll_interval(), 4 * follower.broker.node.poll_pace().0);

    // Large enough for every round.
    let payload = "x".repeat(1 << 20);
    let mut counts = Vec::new();
    for _ in 0..2 {
        follower.publish(&[&payload]).await;
        eventually("the leader has trimmed", is_trimmed).await;
        counts.push(rounds());
    }
    assert_eq!(counts[0], counts[1]);

    leader.broker.close().await;
    follower.broker.set_leader(true);
    follower.publish(&[&payload]).await;
    eventually("the follower has trimmed", async || rounds() > counts[1] && is_trimmed().await).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn open_transactions_do_not_make_polls_reread_the_outbox_and_their_rows_keep_their_order() {
    let server = Server::start("");
    let rig = Rig::on(&server.url()).await;
    let publish = "SELECT landline.publish('projects/p/topics/t', 'm')";
    let unrelated = server.connect("landline").await;
    unrelated.batch_execute("BEGIN; SELECT pg_current_xact_id()").await.unwrap();
    let slow = server.connect("landline").await;
    slow.batch_execute(&format!("BEGIN; SAVEPOINT nested; {publish}")).await.unwrap();
    server.sql(&format!("{publish} FROM generate_series(1, 2000)"));
    server.sql("DELETE FROM landline.outbox");

    let is_cheap = async || {
        rig.trim().await;
        let poll = "SELECT FROM landline.outbox_rows(1000, 1000000, NULL, '{}')";
        cost(&server, poll, "pg_stat_get_xact_tuples_returned('landline.outbox_pkey'::regclass)").await < 10
    };
    eventually("polls skip the published rows", is_cheap).await;

    slow.batch_execute(&format!("{publish}; COMMIT")).await.unwrap();
    for _ in 0..3 {
        let rows = rig.broker.node.rows(Topics::Except(&[])).await.unwrap().unwrap();
        assert_eq!(rows.iter().map(|row| row.key.id).collect::<Vec<_>>(), [1, 2002]);
        rig.trim().await;
    }

    server.sql("DELETE FROM landline.outbox");
    eventually("polls skip them again", is_cheap).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_node_drops_the_counter_of_a_queue_that_another_has_deleted() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let deleted = rig.queue(1, |_| {}).await;
    rig.queue(2, |_| {}).await;

    let peer = rig.peer(&server.url()).await;
    let workers = &peer.broker.node.workers;
    workers.set_expired_leases(1, 5);
    workers.set_expired_leases(2, 5);

    rig.delete(Kind::Subscription, "s1", Effect::CloseQueue(deleted)).await;
    eventually("the counter is dropped", async || {
        rig.pass(60_000);
        workers.with_expired_leases() == [2]
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn the_worker_of_a_deleted_queue_ends_before_its_idle_timeout() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let deleted = rig.queue(1, |_| {}).await;
    let kept = rig.queue(2, |_| {}).await;
    rig.publish(&["m"]).await;

    rig.delete(Kind::Subscription, "s1", Effect::CloseQueue(deleted.clone())).await;
    let workers = &rig.broker.node.workers;
    eventually("the worker has ended", async || !workers.has_worker(1)).await;

    assert_eq!(rig.broker.stats(&deleted).await.err(), Some(EngineError::Gone));
    eventually("the worker of the late call has ended", async || !workers.has_worker(1)).await;

    assert!(workers.has_worker(2));
    assert_eq!(rig.consume(&kept).await, ["m"]);
}
