//! Writes that share a statement, and leases that rely on hints.

use futures::future::join_all;

use super::*;
use crate::broker::postgres::log::hints::Hint;

/// Makes maintenance, heartbeats and polls the only other statements, and rare.
pub(super) const NO_POLLS: &str = "poll_ms=65000";

/// A streaming session that has found its queue empty.
pub(super) async fn stream(rig: &Rig, queue: &QueueRef) -> Arc<Session> {
    let session = rig.session(queue);
    for _ in 0..3 {
        session.wake();
        session.woken().await;
        assert!(rig.lease_as_stream(queue, &session, 10).await.is_empty());
    }
    session
}

pub(super) async fn receive(rig: &Rig, queue: &QueueRef, session: &Arc<Session>) -> Vec<Leased> {
    soon(async {
        loop {
            let leased = rig.lease_as_stream(queue, session, 10).await;
            if !leased.is_empty() {
                return leased;
            }
            session.woken().await;
        }
    })
    .await
}

/// Topics with one queue each.
pub(super) async fn topics(rig: &Rig, count: u64) -> Vec<(Rig, QueueRef)> {
    let mut topics = Vec::new();
    for id in 100..100 + count {
        let topic = TopicRef { channel: format!("p/t{id}").into(), incarnation: id };
        let effect = Effect::OpenTopic(crate::broker::TopicConfig { topic: topic.clone(), retention_ms: None });
        rig.change(change(Kind::Topic, &topic.channel, Expect::Absent, true, effect)).await.unwrap();
        let mut rig = Rig { broker: rig.broker.clone(), clock: rig.clock.clone(), topic, versions: HashMap::new() };
        let queue = rig.queue(id, |_| {}).await;
        topics.push((rig, queue));
    }
    topics
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn streams_on_either_node_receive_without_reading() {
    let server = Server::start("log_statement = all");
    let url = format!("{}?{NO_POLLS}", server.url());
    let mut a = Rig::on(&url).await;
    let b = a.peer(&url).await;
    eventually("the nodes have met", async || a.broker.node.notifications.has_peers()).await;
    let (local, remote) = (a.queue(1, |_| {}).await, a.queue(2, |_| {}).await);
    let streams = [(&a, &local, stream(&a, &local).await), (&b, &remote, stream(&b, &remote).await)];
    let reads = || ["landline.read_", "landline.scan(", "landline.bodies("].map(|name| server.log().matches(name).count());
    let before = reads();
    for _ in 0..5 {
        a.publish_filtered(&[("one", ""), ("both", "")], vec![Target { queue: remote.clone(), filtered: vec![0] }]).await;
        for ((rig, queue, session), expected) in streams.iter().zip([&["one", "both"][..], &["both"]]) {
            let leased = receive(rig, queue, session).await;
            assert_eq!(leased.iter().map(text).collect::<Vec<_>>(), expected);
            assert!(rig.lease_as_stream(queue, session, 10).await.is_empty());
            rig.modify(queue, &leased, 20_000).await;
            rig.ack(queue, &leased).await;
        }
    }
    assert_eq!(reads(), before);
    assert_eq!((b.backlog(&local).await, a.backlog(&remote).await), (0, 0));
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_wrong_hint_changes_no_delivery() {
    let url = format!("{}&{NO_POLLS}&listen=off", empty_schema());
    let mut a = Rig::on(&url).await;
    let b = a.peer(&url).await;
    let queue = a.queue(1, |_| {}).await;
    let directory = |lengths: &[u32]| encoding::encode(&log::Directory { lengths: lengths.to_vec(), keys: Vec::new() }).unwrap();
    let session = stream(&b, &queue).await;
    a.publish(&["a", "b"]).await;
    let hint =
        Hint { published_ms: START_MS, directory: directory(&[3, 3]), exclusions: [(1, vec![1])].into(), recipients: None };
    b.broker.node.workers.appended(1, 2, Some(&Arc::new(hint)));
    assert_eq!(receive(&b, &queue, &session).await.iter().map(text).collect::<Vec<_>>(), ["a", "b"]);

    let queue = a.queue(2, |_| {}).await;
    let session = stream(&b, &queue).await;
    let missing = Hint { published_ms: START_MS, directory: directory(&[3]), ..Hint::default() };
    b.broker.node.workers.appended(1, 3, Some(&Arc::new(missing)));
    soon(session.woken()).await;
    assert!(b.lease(&queue, &session, 10).await.is_empty());
    a.publish(&["c"]).await;
    assert_eq!(a.consume(&queue).await, ["c"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn topics_share_statements_and_a_locked_one_delays_no_other() {
    let server = Server::start("");
    let rig = Rig::on(&server.url()).await;
    let topics = topics(&rig, 24).await;
    let [(locked_topic, _), (locked_queue, queue), free @ ..] = topics.as_slice() else { unreachable!() };
    locked_queue.publish(&["m"]).await;
    let leased = locked_queue.pull(queue, 1).await;
    let blocker = server.connect("landline").await;
    let lock = |class, id| format!("pg_advisory_lock(landline.lock_key('{class}', {id}))");
    blocker.batch_execute(&format!("SELECT {}, {}", lock("topic", 100), lock("queue", 101))).await.unwrap();
    let routes = join_all(free.iter().map(|(rig, _)| rig.broker.route(&rig.topic))).await;
    let batches = &rig.broker.node.counters.batches;
    let before = batches.load(Relaxed);
    let others = async {
        let publishes = free.iter().zip(routes).map(|((rig, _), route)| {
            let (messages, route_version) = (vec![EncodedMessage::encode(b"m", [], "")], route.unwrap().version);
            rig.broker.append(Append::new(rig.topic.clone(), messages, Vec::new(), route_version))
        });
        let ids: std::collections::BTreeSet<_> = join_all(publishes).await.into_iter().map(|a| a.unwrap().message_ids).collect();
        assert_eq!(ids.len(), free.len());
        assert!(batches.load(Relaxed) - before < free.len() as u64);
        for texts in join_all(free.iter().map(|(rig, queue)| rig.consume(queue))).await {
            assert_eq!(texts, ["m"]);
        }
        drop(blocker);
    };
    tokio::join!(locked_topic.publish(&["m"]), locked_queue.ack(queue, &leased), others);
    assert_eq!((locked_topic.backlog(&topics[0].1).await, locked_queue.backlog(queue).await), (1, 0));
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_topic_whose_writes_fail_does_not_fail_its_batch() {
    let server = Server::start("");
    let rig = Rig::on(&server.url()).await;
    let topics = topics(&rig, 12).await;
    server.sql("ALTER TABLE landline.chunks ADD CHECK (topic <> 105)");
    let results = join_all(topics.iter().map(|(rig, _)| rig.try_publish("m"))).await;
    for ((rig, queue), result) in topics.iter().zip(results) {
        assert_eq!(result.is_ok(), queue.incarnation != 105);
        assert_eq!(rig.backlog(queue).await, u64::from(result.is_ok()));
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn extending_an_acknowledged_message_writes_nothing() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["a", "b"]).await;
    let leased = rig.pull(&queue, 2).await;
    rig.ack(&queue, &leased[..1]).await;
    let commits = || rig.broker.node.counters.journal_commits.load(Relaxed);
    let before = commits();
    rig.modify(&queue, &leased[..1], 20_000).await;
    assert_eq!(commits(), before);
    rig.modify(&queue, &leased, 20_000).await;
    assert_eq!(commits(), before + 1);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn idle_connections_keep_only_their_share_of_large_buffers() {
    let rig = Rig::new().await;
    let (database, share) = (&rig.broker.node.database, crate::budget::broker_buffer(usize::MAX));
    let mut connections = Vec::new();
    for _ in 0..4 {
        let connection = database.get().await.unwrap();
        connection.query("SELECT length($1)", &[&vec![0_u8; share / 5]]).await.unwrap();
        connections.push(connection);
    }
    assert!(database.server.buffer_bytes.load(Relaxed) > share);
    drop(connections);
    database.close_idle();
    assert!(database.server.buffer_bytes.load(Relaxed) <= share);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn three_batches_that_hang_do_not_stop_the_other_topics() {
    let server = Server::start("");
    let rig = Rig::on(&server.url()).await;
    let mut topics = topics(&rig, 4).await;
    let (healthy, queue) = topics.pop().unwrap();
    server.sql(
        "CREATE FUNCTION hang() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(60); RETURN NEW; END';
         CREATE TRIGGER hang BEFORE INSERT ON landline.chunks FOR EACH ROW WHEN (NEW.topic < 103) EXECUTE FUNCTION hang()",
    );

    let mut hanging = Vec::new();
    for (topic, _) in topics {
        hanging.push(tokio::spawn(async move { topic.append(vec![EncodedMessage::encode(b"a", [], "")], Vec::new()).await }));
        let sleeping = || server.sql("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'");
        eventually("the batch hangs", async || sleeping() == hanging.len().to_string()).await;
    }

    healthy.publish(&["b"]).await;
    assert_eq!(healthy.texts(&queue, 1).await, ["b"]);
    assert!(hanging.iter().all(|publish| !publish.is_finished()));
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn more_hung_connections_than_the_pool_has_do_not_stop_the_other_topics() {
    let server = Server::start("");
    let pooler = server.pgbouncer();
    for (schema, port) in [("direct", server.port), ("pooled", pooler.port)] {
        let link = Proxy::start(port);
        let rig = Rig::on(&format!("{}?pool_size=4&schema={schema}", server::url(&[link.port]))).await;
        let mut topics = topics(&rig, 6).await;
        let (healthy, queue) = topics.pop().unwrap();

        let mut hanging = Vec::new();
        for (topic, _) in topics {
            let publish = async { hanging.push(tokio::spawn(async move { topic.try_publish("this one hangs").await })) };
            link.hang_at("this one hangs", publish).await;
        }

        healthy.publish(&["m"]).await;
        assert_eq!(healthy.texts(&queue, 1).await, ["m"]);
        assert!(hanging.iter().all(|publish| !publish.is_finished()));
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_read_of_statistics_that_hangs_ends_before_the_statement_timeout() {
    let server = Server::start("");
    let link = Proxy::start(server.port);
    let mut rig = Rig::on(&server::url(&[link.port])).await;
    let queue = rig.queue(1, |_| {}).await;
    for text in ["a", "b", "c"] {
        rig.publish(&[text]).await;
    }

    let read = async {
        let error = rig.broker.stats(&queue).await.unwrap_err();
        assert!(!error.to_string().contains("did not respond"), "{error}");
    };
    link.hang_at("landline.totals", read).await;
    assert_eq!(rig.consume(&queue).await, ["a", "b", "c"]);
}
