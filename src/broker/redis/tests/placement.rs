//! Queues that share their topic's slot in a Cluster, alone and beside others.

use super::{
    cluster::{Cluster, lose, publish_after_loss},
    handoff::{receive, stream},
    nodes::{function_calls, second},
    server::Server,
    *,
};
use crate::broker::{
    conformance::Shorthand,
    redis::keys::{colocated_key, queue_key, topic_key},
};

async fn key_of(rig: &Rig, queue: &QueueRef) -> String {
    rig.broker.node.queues.view(queue).await.unwrap().key.to_string()
}

async fn catalog_format(rig: &Rig) -> String {
    rig.broker.node.catalog.format().await.unwrap().number().to_string()
}

async fn has_placements(rig: &Rig) -> bool {
    rig.broker.node.executor.exists(&format!("{CATALOG}:p")).await.unwrap()
}

pub async fn spread_queue(rig: &Rig, number: u64) -> QueueRef {
    let config = rig.config(number);
    let creation = change(Kind::Subscription, &format!("s{number}"), Expect::Absent, true, Effect::OpenQueue(config.clone()));
    rig.broker.change(creation.placed(Placement::Spread)).await.unwrap();
    config.queue
}

async fn delete(rig: &Rig, queue: &QueueRef) {
    let name = format!("s{}", queue.incarnation);
    let version = rig.broker.get(Kind::Subscription, &name).await.unwrap().unwrap().version;
    let deletion = change(Kind::Subscription, &name, Expect::Version(version), false, Effect::CloseQueue(queue.clone()));
    rig.change(deletion).await.unwrap();
}

pub async fn drain(rig: &Rig, queue: &QueueRef) -> Vec<String> {
    let leased = rig.pull(queue, 100).await;
    rig.ack(queue, &leased).await;
    leased.iter().map(text).collect()
}

async fn has_shard_channels(server: &Server, count: usize) {
    eventually("the subscriptions", async || server.command::<Vec<String>>(0, &["PUBSUB", "SHARDCHANNELS"]).len() == count).await;
}

/// Publishes through one node to streams on another, and returns the function calls and broadcasts that it took.
async fn deliver(cluster: &Cluster, publisher: &Rig, consumer: &Rig, streams: &[(Arc<Session>, QueueRef)]) -> (u64, u64) {
    let broadcasts = |server: &Server| -> u64 {
        let info = server.info("commandstats");
        info.lines().find_map(|line| line.strip_prefix("cmdstat_publish:calls=")?.split(',').next()?.parse().ok()).unwrap_or(0)
    };
    let total = |count: fn(&Server) -> u64| cluster.servers.iter().map(count).sum::<u64>();
    let append = publisher.routed(vec![EncodedMessage::encode(b"m", [], "")], Vec::new()).await.unwrap();
    let before = (total(function_calls), total(broadcasts));
    publisher.broker.append(append).await.unwrap();
    for (session, queue) in streams {
        let leased = receive(consumer, queue, session, 1000).await;
        assert_eq!(leased.iter().map(text).collect::<Vec<_>>(), ["m"]);
        assert_eq!(consumer.ack(queue, &leased).await, [Outcome::Done]);
        assert!(consumer.lease_as_stream(queue, session, 1000).await.is_empty());
    }
    (total(function_calls) - before.0, total(broadcasts) - before.1)
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_to_waiting_streams_costs_what_it_does_on_one_server_also_after_its_slot_has_moved() {
    let cluster = Cluster::start(false).await;
    let mut publisher = Rig::notified_on(&cluster.url()).await;
    let consumer = publisher.notified_peer(&cluster.url()).await;
    let mut streams = Vec::new();
    for number in 1..=3 {
        let queue = publisher.queue(number, |_| {}).await;
        streams.push((stream(&consumer, &queue, 1000).await, queue));
    }
    let slot = slot_of(&topic_key(&publisher.topic));
    let home = Cluster::home(slot);
    has_shard_channels(&cluster.servers[home], 1).await;
    // The first publish also reserves message IDs.
    assert_eq!(deliver(&cluster, &publisher, &consumer, &streams).await, (2 + 1 + 3, 0));
    assert_eq!(deliver(&cluster, &publisher, &consumer, &streams).await, (1 + 3, 0));

    let next = (home + 1) % 3;
    cluster.move_slot(slot, home, next);
    for _ in 0..2 {
        deliver(&cluster, &publisher, &consumer, &streams).await;
    }
    has_shard_channels(&cluster.servers[next], 1).await;
    deliver(&cluster, &publisher, &consumer, &streams).await;
    assert_eq!(deliver(&cluster, &publisher, &consumer, &streams).await, (1 + 3, 0));

    for (session, queue) in &streams {
        consumer.broker.detach(queue, session);
    }
    consumer.broker.node.leasing.leave_idle_channels();
    has_shard_channels(&cluster.servers[next], 0).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_stream_asks_again_when_its_shard_channel_was_interrupted() {
    let cluster = Cluster::start(false).await;
    let mut rig = Rig::notified_on(&cluster.url()).await;
    let queue = rig.queue(1, |_| {}).await;
    let session = stream(&rig, &queue, 1000).await;
    let server = &cluster.servers[Cluster::home(slot_of(&topic_key(&rig.topic)))];
    has_shard_channels(server, 1).await;
    let clients: String = server.command(0, &["CLIENT", "LIST"]);
    let listener = clients.lines().find(|client| client.contains(" resp=3")).unwrap();
    let _: i64 = server.command(0, &["CLIENT", "KILL", "ID", &listener.split(' ').next().unwrap()["id=".len()..]]);
    expect("a wakeup", session.woken()).await;
    has_shard_channels(server, 1).await;
    rig.publish(&["m"]).await;
    assert_eq!(text(&receive(&rig, &queue, &session, 1000).await[0]), "m");
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_topic_can_have_queues_of_both_kinds() {
    let cluster = Cluster::start(false).await;
    let mut rig = Rig::on(&cluster.url(), None).await;
    cluster.stop_sharing();
    let existing = rig.placed_queue(1, Placement::Spread, |_| {}).await;
    let spread = spread_queue(&rig, 2).await;
    assert_eq!(catalog_format(&rig).await, "1");
    let (colocated, detached) = (rig.queue(3, |_| {}).await, rig.queue(4, |_| {}).await);
    assert_eq!(catalog_format(&rig).await, "2");
    // An update moves nothing.
    rig.queue(1, |config| config.retain_acked = true).await;
    rig.queue(3, |config| config.retain_acked = true).await;
    let detach = change(Kind::Subscription, "s4", Expect::Version(rig.versions[&4]), true, Effect::DetachQueue(detached.clone()));
    rig.change(detach).await.unwrap();

    let other = Rig { broker: quiet_node(&cluster.url(), &rig.clock).await, ..second(&rig, &cluster.url()).await };
    assert_eq!(key_of(&other, &existing).await, queue_key(&existing));
    assert_eq!(key_of(&other, &spread).await, queue_key(&spread));
    assert_eq!(key_of(&other, &colocated).await, "gcp.sub.{p/topic}:p/s3:3");
    assert_eq!(key_of(&other, &detached).await, "gcp.sub.{p/topic}:p/s4:4");
    rig.publish_once(&[("a", Some(1))], 600_000, 10).await;
    assert_eq!(drain(&other, &colocated).await, ["a"]);
    rig.snapshot(8, &existing).await;
    assert_eq!(other.publish_once(&[("a again", Some(1)), ("b", Some(2))], 600_000, 10).await.duplicates, [0]);
    assert_eq!(drain(&other, &spread).await, ["a", "b"]);
    rig.snapshot(9, &colocated).await;
    for (queue, snapshot, expected) in [(&colocated, 8, &["a", "b"][..]), (&spread, 9, &["b"])] {
        other.broker.seek(queue, SeekTarget::Snapshot(snapshot), None).await.unwrap();
        assert_eq!(drain(&rig, queue).await, expected);
    }

    delete(&other, &colocated).await;
    assert!(has_placements(&rig).await);
    delete(&rig, &detached).await;
    assert!(!has_placements(&rig).await);
    let is_purged = |server: &Server| server.command::<Vec<String>>(0, &["KEYS", "gcp.sub.{p/topic}*"]).is_empty();
    eventually("the purge", async || cluster.servers.iter().all(is_purged)).await;
    assert_eq!(drain(&rig, &existing).await, ["a", "b"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_that_stopped_halfway_is_finished_after_the_last_spread_queue_is_deleted() {
    let cluster = Cluster::start(false).await;
    let mut rig = Rig::on(&cluster.url(), None).await;
    let needed = [Cluster::home(slot_of(CATALOG)), Cluster::home(slot_of(&topic_key(&rig.topic)))];
    let home = |number: u64| Cluster::home(slot_of(&queue_key(&rig.config(number).queue)));
    let number = (2..).find(|number| !needed.contains(&home(*number))).unwrap();
    let _: String = cluster.servers[home(number)].command(0, &["CONFIG", "SET", "maxmemory", "1"]);
    let spread = spread_queue(&rig, number).await;
    let colocated = rig.queue(1, |_| {}).await;
    let mut append = rig.routed(vec![EncodedMessage::encode(b"a", [], "")], Vec::new()).await.unwrap();
    let keys = || Keys { hashes: vec![Some(1)], window_ms: 600_000, limit: 10 };
    rig.broker.append_once(append.clone(), keys()).await.unwrap_err();

    // Its shard is still full.
    delete(&rig, &spread).await;
    append = rig.routed(append.messages, Vec::new()).await.unwrap();
    assert_eq!(rig.broker.append_once(append, keys()).await.unwrap().duplicates, [0]);
    assert_eq!(drain(&rig, &colocated).await, ["a"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_reopens_the_queues_that_were_lost_with_their_topic() {
    let cluster = Cluster::start(false).await;
    let mut rig = Rig::on(&cluster.url(), None).await;
    let queues = [rig.queue(1, |_| {}).await, rig.queue(2, |_| {}).await];
    rig.publish(&["lost"]).await;
    lose(&cluster, &topic_key(&rig.topic));
    rig.pass(1000);
    publish_after_loss(&rig, "next").await;
    for queue in &queues {
        assert_eq!(drain(&rig, queue).await, ["next"]);
        assert_eq!(key_of(&rig, queue).await, colocated_key(&rig.config(queue.incarnation)));
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_colocated_queue_outlives_its_topic_and_a_failed_creation_leaves_no_placement() {
    let cluster = Cluster::start(false).await;
    cluster.stop_sharing();
    let mut rig = Rig::on(&cluster.url(), None).await;
    let orphan = rig.queue(1, |_| {}).await;
    rig.publish(&["old"]).await;
    let version = rig.broker.get(Kind::Topic, "topic").await.unwrap().unwrap().version;
    let deletion = change(Kind::Topic, "topic", Expect::Version(version), false, Effect::CloseTopic(rig.topic.clone()));
    rig.change(deletion).await.unwrap();
    let too_late = change(Kind::Subscription, "s2", Expect::Absent, true, Effect::OpenQueue(rig.config(2)));
    assert_eq!(rig.change(too_late).await, Err(EngineError::Gone));

    rig.topic.incarnation = 2;
    let open = Effect::OpenTopic(TopicConfig { topic: rig.topic.clone(), retention_ms: None });
    rig.change(change(Kind::Topic, "topic", Expect::Absent, true, open)).await.unwrap();
    let queue = rig.queue(3, |_| {}).await;
    rig.publish(&["new"]).await;
    for (queue, expected) in [(&orphan, "old"), (&queue, "new")] {
        assert_eq!(drain(&rig, queue).await, [expected]);
        delete(&rig, queue).await;
    }
    assert!(!has_placements(&rig).await);
}
