//! The round trips between a publish and its delivery on another node. There are two: the publish, whose notification follows
//! without the publishing node, and the lease.

use futures::future::join_all;
use tokio::time::Instant;

use super::{
    batches::{NO_POLLS, receive, stream, topics},
    *,
};

/// Two nodes, of which the second has a stream that waits for messages.
struct Nodes {
    server: Server,
    /// Between the publisher and the server.
    relay: Proxy,
    publisher: Rig,
    subscriber: Rig,
    queue: QueueRef,
    session: Arc<Session>,
}

impl Nodes {
    async fn start() -> Self {
        let server = Server::start("log_statement = all\nlog_parameter_max_length = 0");
        let relay = Proxy::start(server.port);
        let mut publisher = Rig::on(&format!("{}?{NO_POLLS}", server::url(&[relay.port]))).await;
        let subscriber = publisher.peer(&format!("{}?{NO_POLLS}", server.url())).await;
        eventually("the nodes have met", async || publisher.broker.node.notifications.has_peers()).await;
        let queue = publisher.queue(1, |_| {}).await;
        let session = stream(&subscriber, &queue).await;
        Self { server, relay, publisher, subscriber, queue, session }
    }

    async fn receive(&self) -> Vec<Leased> {
        receive(&self.subscriber, &self.queue, &self.session).await
    }

    /// The statements so far that read a queue or a log.
    fn reads(&self) -> usize {
        self.calls(&["read_journal", "scan", "bodies", "locate"])
    }

    /// The statements so far that wrote to a journal.
    fn writes(&self) -> usize {
        self.calls(&["write_entries", "write_queue"])
    }

    fn calls(&self, functions: &[&str]) -> usize {
        let log = self.server.log();
        functions.iter().map(|name| log.matches(&format!("landline.{name}($")).count()).sum()
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn the_first_message_takes_one_statement_on_each_node() {
    let nodes = Nodes::start().await;
    let publisher = &nodes.publisher;
    let append = publisher.routed(vec![EncodedMessage::encode(b"m", [], "")], Vec::new()).await.unwrap();
    // No connection can be opened later, and the background tasks may take some.
    drop(join_all((0..4).map(|_| publisher.broker.node.database.get())).await);
    let (reads, writes) = (nodes.reads(), nodes.writes());

    // Without responses, the publisher cannot begin a second round trip.
    nodes.relay.swallow_answers(true);
    let leased = tokio::select! {
        result = publisher.broker.append(append) => panic!("the delivery waited for the publish: {result:?}"),
        leased = nodes.receive() => leased,
    };
    assert_eq!(leased.iter().map(text).collect::<Vec<_>>(), ["m"]);
    assert_eq!((nodes.reads() - reads, nodes.writes() - writes), (0, 1));
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_checkpoint_that_is_due_waits_for_the_ack() {
    let nodes = Nodes::start().await;
    let checkpoints = || nodes.server.sql("SELECT count(checkpoint) FROM landline.journal");
    let reads = nodes.reads();
    let mut leased = Vec::new();
    // A checkpoint is due after about 350 entries.
    for _ in 0..450 {
        nodes.publisher.publish(&["m"]).await;
        leased.extend(nodes.receive().await);
    }
    assert_eq!((nodes.reads(), checkpoints().as_str()), (reads, "1"));
    nodes.subscriber.ack(&nodes.queue, &leased[1..]).await;
    assert_eq!(checkpoints(), "2");
    assert_eq!(nodes.publisher.backlog(&nodes.queue).await, 1);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn only_a_poll_that_began_after_the_last_write_causes_a_read() {
    let nodes = Nodes::start().await;
    let report =
        |sent| nodes.subscriber.broker.node.workers.hint(1, Message::Polled { head: 0, last_match: None, stamp: Some(0), sent });
    let deliver = async || {
        nodes.publisher.publish(&["m"]).await;
        nodes.receive().await;
    };
    let (reads, before_write) = (nodes.reads(), Instant::now());
    deliver().await;
    report(before_write);
    deliver().await;
    assert_eq!(nodes.reads(), reads);
    report(Instant::now());
    deliver().await;
    assert!(nodes.reads() > reads);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_node_that_only_reads_statistics_takes_no_lock_even_when_a_lease_that_it_saw_is_due() {
    let nodes = Nodes::start().await;
    let locks = || nodes.server.log().matches("SELECT pg_advisory_xact_lock(landline.lock_key('queue', '1'))").count();
    nodes.publisher.publish(&["m"]).await;
    let leased = nodes.receive().await;
    let before = locks();
    assert_eq!(nodes.publisher.backlog(&nodes.queue).await, 1);
    nodes.subscriber.ack(&nodes.queue, &leased).await;
    let reads = nodes.reads();
    nodes.publisher.pass(10_050);
    eventually("the timer has fired", async || nodes.reads() > reads).await;
    assert_eq!(nodes.publisher.backlog(&nodes.queue).await, 0);
    assert_eq!(locks(), before);
    // The same count sees the lock of a call that writes.
    nodes.subscriber.publish(&["m"]).await;
    nodes.receive().await;
    assert!(nodes.publisher.pull(&nodes.queue, 1).await.is_empty());
    assert!(locks() > before);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_pull_gets_a_small_message_with_the_write_of_its_lease() {
    let mut nodes = Nodes::start().await;
    let queue = nodes.publisher.queue(2, |_| {}).await;
    nodes.publisher.publish(&["m"]).await;
    assert_eq!(nodes.subscriber.texts(&queue, 1).await, ["m"]);
    assert_eq!(nodes.calls(&["bodies"]), 0);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn every_chunk_of_a_batch_is_announced_even_if_another_is_not_written() {
    let nodes = Nodes::start().await;
    let topics = topics(&nodes.publisher, 12).await;
    let sessions = join_all(topics.iter().map(|(_, queue)| stream(&nodes.subscriber, queue))).await;
    let blocker = nodes.server.connect("landline").await;
    let reads = nodes.reads();
    for is_first_locked in [false, true] {
        if is_first_locked {
            blocker.batch_execute("SELECT pg_advisory_lock(landline.lock_key('topic', 100))").await.unwrap();
        }
        let mut appends = Vec::new();
        for (rig, _) in &topics {
            let message = EncodedMessage::encode(rig.topic.channel.as_bytes(), [], "");
            appends.push(rig.routed(vec![message], Vec::new()).await.unwrap());
        }
        let deliveries = async {
            for ((rig, queue), session) in topics.iter().zip(&sessions).rev() {
                if queue.incarnation == 100 {
                    blocker.batch_execute("SELECT pg_advisory_unlock_all()").await.unwrap();
                }
                let leased = receive(&nodes.subscriber, queue, session).await;
                assert_eq!(leased.iter().map(text).collect::<Vec<_>>(), [&*rig.topic.channel]);
            }
        };
        let publishes = join_all(appends.into_iter().map(|append| nodes.publisher.broker.append(append)));
        assert!(tokio::join!(publishes, deliveries).0.iter().all(Result::is_ok));
    }
    assert_eq!(nodes.reads(), reads);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_notification_that_the_server_rejects_fails_no_publish_and_is_sent_again() {
    let nodes = Nodes::start().await;
    // Rejects the payloads that the server has completed.
    nodes.server.sql(
        "ALTER FUNCTION pg_catalog.pg_notify RENAME TO real_notify;
         SET allow_system_table_mods = on;
         CREATE FUNCTION pg_catalog.pg_notify(channel text, payload text) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
             IF payload LIKE '%::%' THEN RAISE 'planted failure'; END IF;
             PERFORM real_notify(channel, payload);
         END $$",
    );
    nodes.publisher.publish(&["m"]).await;
    assert_eq!(nodes.receive().await.len(), 1);
    assert_mentions(&nodes.server.log(), "ERROR:  planted failure");
    assert_eq!(nodes.publisher.backlog(&nodes.queue).await, 1);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn the_statistics_of_busy_queues_share_a_connection_and_a_round_trip() {
    let mut nodes = Nodes::start().await;
    let mut queues = Vec::new();
    for id in 2..22 {
        queues.push(nodes.publisher.queue(id, |config| config.retain_acked = id % 2 == 0).await);
    }
    nodes.publisher.publish(&["a"]).await;
    join_all(queues.iter().map(|queue| nodes.subscriber.pull(queue, 1))).await;
    nodes.publisher.publish(&["b", "c"]).await;

    let broker = &nodes.publisher.broker;
    let read_all = || join_all(queues.iter().map(|queue| broker.stats(queue)));
    for stats in read_all().await.into_iter().map(Result::unwrap) {
        assert_eq!((stats.undelivered_messages, stats.outstanding_messages), (3, 1));
    }
    assert!(!nodes.server.log().contains("transaction in progress"));

    // No connection can be opened later, so these are too few for a read on each.
    drop(join_all((0..4).map(|_| broker.node.database.get())).await);
    let reads = nodes.calls(&["read_journal"]);
    nodes.relay.swallow_answers(true);
    tokio::select! {
        stats = read_all() => panic!("there was no response: {stats:?}"),
        () = eventually("every read has arrived", async || nodes.calls(&["read_journal"]) >= reads + queues.len()) => {}
    }
}
