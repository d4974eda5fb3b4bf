//! Duplicate detection: memory, replicas, and publishes that stop halfway in a Cluster.

use super::{cluster::Cluster, nodes::second, proxy::Proxy, replication::replica_of, server::Server, *};
use crate::broker::{
    conformance::Shorthand,
    redis::{keys::topic_key, slots::slot_of},
};

const WINDOW_MS: u64 = 600_000;

/// Each message is its text and its key.
async fn publish(rig: &Rig, messages: &[(&str, u128)]) -> Result<Appended, EngineError> {
    let encoded = messages.iter().map(|(text, _)| EncodedMessage::encode(text.as_bytes(), [], "")).collect();
    let keys = Keys { hashes: messages.iter().map(|(_, key)| Some(*key)).collect(), window_ms: WINDOW_MS, limit: 1_000_000 };
    rig.broker.append_once(rig.routed(encoded, Vec::new()).await?, keys).await
}

/// The topic's keys for duplicate detection on one server.
fn stored(server: &Server) -> Vec<String> {
    server.command(0, &["KEYS", "gcp.topic.*:d?"])
}

fn fill(server: &Server, full: bool) {
    let _: String = server.command(0, &["CONFIG", "SET", "maxmemory", if full { "1" } else { "0" }]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn keys_are_released_when_an_idle_topic_has_passed_its_window_and_when_it_is_deleted() {
    let server = Server::start(&[]);
    let rig = Rig::on(&server.url(0), None).await;
    for first in [0, 1000, 2000] {
        publish(&rig, &(first..first + 1000).map(|key| ("m", key)).collect::<Vec<_>>()).await.unwrap();
    }
    rig.pass(WINDOW_MS);
    publish(&rig, &[("recorded again", 5)]).await.unwrap();
    let (timers, records) = (&rig.broker.node.queues.timers.changed, format!("{}:dk", topic_key(&rig.topic)));
    timers.notify_one();
    eventually("the removal", async || server.command::<u64>(0, &["HLEN", &records]) <= 1).await;
    assert_eq!(publish(&rig, &[("m", 5)]).await.unwrap().duplicates, [0]);
    rig.pass(WINDOW_MS);
    eventually("the removal", async || {
        timers.notify_one();
        stored(&server).is_empty()
    })
    .await;

    publish(&rig, &[("m", 1)]).await.unwrap();
    assert_eq!(stored(&server).len(), 2);
    let version = rig.broker.get(Kind::Topic, "topic").await.unwrap().unwrap().version;
    let deletion = change(Kind::Topic, "topic", Expect::Version(version), false, Effect::CloseTopic(rig.topic.clone()));
    rig.change(deletion).await.unwrap();
    assert_eq!(stored(&server), [""; 0]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_full_server_records_no_key() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    fill(&server, true);
    assert!(matches!(publish(&rig, &[("rejected", 1)]).await, Err(EngineError::Full(_))));
    fill(&server, false);
    publish(&rig, &[("retried", 1)]).await.unwrap();
    assert_eq!(rig.texts(&queue, 5).await, ["retried"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_duplicate_is_not_confirmed_while_a_replica_lacks_the_first_copy() {
    let primary = Server::start(&[]);
    let replica = replica_of(&primary).await;
    let mut a = Rig::on(&primary.url(0), None).await;
    let queue = a.queue(1, |_| {}).await;
    let b = second(&a, &primary.url(0)).await;
    replica.pause(true);
    let (one, two) = tokio::join!(publish(&a, &[("m", 1)]), publish(&b, &[("m", 1)]));
    assert!(one.is_err() && two.is_err(), "{one:?} {two:?}");
    replica.pause(false);
    eventually("the retry", async || publish(&b, &[("m", 1)]).await.is_ok()).await;
    assert_eq!(a.texts(&queue, 5).await, ["m"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn retries_through_broken_connections_store_each_key_once() {
    let server = Server::start(&[]);
    let proxy = Proxy::start(server.port);
    let mut a = Rig::on(&server.url(0), None).await;
    let queue = a.queue(1, |_| {}).await;
    let b = second(&a, &proxy.url()).await;
    proxy.break_at_random(1, 50);
    let texts: Vec<String> = (0..40).map(|key| key.to_string()).collect();
    for (key, text) in (0..).zip(&texts) {
        eventually("the publish", async || publish(&b, &[(text, key)]).await.is_ok()).await;
    }
    assert_eq!(a.texts(&queue, 100).await, texts);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_that_reached_only_some_shards_is_finished_once_by_any_node() {
    let cluster = Cluster::start(false).await;
    cluster.stop_sharing();
    let mut a = Rig::on(&cluster.url(), Some(WINDOW_MS)).await;
    let home = Cluster::home(slot_of(&topic_key(&a.topic)));
    let on =
        |rig: &Rig, server| (1..).find(|n| Cluster::home(slot_of(&keys::queue_key(&rig.config(*n).queue))) == server).unwrap();
    let other = (0..3).find(|server| ![home, Cluster::home(slot_of(keys::CATALOG))].contains(server)).unwrap();
    let (healthy, failing) = (
        a.placed_queue(on(&a, home), Placement::Spread, |_| {}).await,
        a.placed_queue(on(&a, other), Placement::Spread, |_| {}).await,
    );
    let (b, c) = (second(&a, &cluster.url()).await, second(&a, &cluster.url()).await);
    let drain = async |rig: &Rig, queue: &QueueRef| {
        let leased = rig.pull(queue, 100).await;
        rig.ack(queue, &leased).await;
        leased.iter().map(text).collect::<Vec<_>>()
    };

    fill(&cluster.servers[other], true);
    publish(&a, &[("a", 1), ("b", 2)]).await.unwrap_err();
    // The first copy is acknowledged and gone when the retries come.
    assert_eq!(drain(&a, &healthy).await, ["a", "b"]);
    publish(&b, &[("b again", 2)]).await.expect_err("one subscription lacks the first copy");
    publish(&a, &[("new", 9)]).await.unwrap_err();
    assert_eq!(drain(&a, &healthy).await, [""; 0]);
    fill(&cluster.servers[other], false);
    let (one, two) = tokio::join!(publish(&b, &[("b again", 2), ("c", 3)]), publish(&c, &[("a again", 1)]));
    let (one, two) = (one.unwrap(), two.unwrap());
    assert_eq!((&one.duplicates[..], &two.duplicates[..]), (&[0][..], &[0][..]));
    assert_eq!(one.message_ids[0], two.message_ids[0] + 1);
    assert_eq!(drain(&a, &healthy).await, ["c"]);
    assert_eq!(drain(&a, &failing).await, ["a", "b", "c"]);

    // Nobody retries this one.
    fill(&cluster.servers[other], true);
    publish(&c, &[("abandoned", 4)]).await.unwrap_err();
    fill(&cluster.servers[other], false);
    a.pass(5000);
    publish(&b, &[("d", 5)]).await.unwrap();
    for queue in [&healthy, &failing] {
        assert_eq!(drain(&a, queue).await, ["abandoned", "d"]);
    }
    assert_eq!(stored(&cluster.servers[home]).len(), 2, "only the keys remain");
    let marks: u64 = cluster.servers[home].command(0, &["ZCARD", &format!("{}:dp", keys::queue_key(&healthy))]);
    assert_eq!(marks, 2, "the floor and the latest publish");

    let late = a.placed_queue(1000, Placement::Spread, |_| {}).await;
    a.broker.seek(&late, SeekTarget::Time(0), None).await.unwrap();
    assert_eq!(drain(&a, &late).await, ["a", "b", "c", "abandoned", "d"], "the topic retains one copy");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis; run tests/run"]
async fn nodes_of_a_cluster_that_race_with_the_same_keys_store_each_once() {
    race_with_the_same_keys(&Cluster::start(false).await, Placement::Colocated).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis; run tests/run"]
async fn nodes_that_race_across_slots_store_each_key_once() {
    let cluster = Cluster::start(false).await;
    cluster.stop_sharing();
    race_with_the_same_keys(&cluster, Placement::Spread).await;
}

async fn race_with_the_same_keys(cluster: &Cluster, placement: Placement) {
    let mut a = Rig::on(&cluster.url(), None).await;
    let queues = [
        a.placed_queue(1, placement, |_| {}).await,
        a.placed_queue(2, placement, |_| {}).await,
        a.placed_queue(3, placement, |_| {}).await,
    ];
    let nodes = [second(&a, &cluster.url()).await, second(&a, &cluster.url()).await, second(&a, &cluster.url()).await];
    let texts: Vec<String> = (0..60).map(|key| format!("{key:02}")).collect();
    let messages: Vec<(&str, u128)> = texts.iter().map(String::as_str).zip(0..).collect();
    let run = async |(rig, size): (&Rig, usize)| {
        let mut ids = Vec::new();
        for request in messages.chunks(size) {
            ids.extend(publish(rig, request).await.unwrap().message_ids);
        }
        ids
    };
    let ids = futures::future::join_all(nodes.iter().zip(1..).map(run)).await;
    assert!(ids[0] == ids[1] && ids[1] == ids[2], "{ids:?}");
    for queue in &queues {
        let mut received = a.texts(queue, 200).await;
        received.sort();
        assert_eq!(received, texts);
    }
}
