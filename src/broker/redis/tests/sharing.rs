//! Subscriptions, retention and snapshots refer to one payload.

use rand::{Rng, SeedableRng, rngs::StdRng};

use super::{
    cleanups::Store,
    cluster::Cluster,
    cost::{contents, leave, publish_chunk, stored_bytes},
    placement::{drain, spread_queue},
    server::Server,
    verifying::assert_intact,
    *,
};
use crate::broker::engine::bulk::Bulk;

/// The numbers of shared and of private payloads.
fn stored(server: &Server) -> (usize, usize) {
    (server.keys("*:ps:*").len(), server.keys("*:p:*").len())
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_payload_is_stored_once_until_its_last_holder_releases_it() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, Some(600_000)).await;
    let first = rig.queue(1, |_| {}).await;
    let second = rig.queue(2, |_| {}).await;
    rig.publish_keyed(&[("a", "key"), ("b", "key")]).await;
    rig.snapshot(9, &first).await;

    let late = rig.queue(3, |config| config.ordered = true).await;
    for target in [SeekTarget::Time(0), SeekTarget::Snapshot(9)] {
        drain(&rig, &late).await;
        rig.broker.seek(&late, target, None).await.unwrap();
        assert_eq!(stored(&server), (1, 0));
    }

    let leased = rig.pull(&first, 2).await;
    for _ in 0..5 {
        rig.ack(&first, &leased).await;
    }
    rig.delete(Kind::Subscription, "s2", Effect::CloseQueue(second)).await;
    rig.delete_snapshot(9).await;
    rig.delete(Kind::Topic, "topic", Effect::CloseTopic(rig.topic.clone())).await;
    assert_intact(&rig.broker).await;

    assert_eq!(drain(&rig, &late).await, ["a", "b"]);
    assert_eq!(server.keys("*:p[sh]:*"), [""; 0]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_that_arrives_again_after_a_change_of_its_route_keeps_its_payload() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let queue = rig.queue(1, |_| {}).await;
    let id = rig.broker.node.executor.identity.payload_id() + 1;
    rig.publish(&["m"]).await;

    let topic = keys::topic_key(&rig.topic);
    assert_eq!(server.payloads(), [keys::shared_payload(&topic, id)]);
    let part = codec::encode_chunk(id, &[EncodedMessage::encode(b"m", [], "")], &[]).unwrap();
    let call = calls::Publish {
        route_version: 0,
        number: 0,
        deduplication: None,
        block: None,
        chunk: &part.description,
        left_out: calls::LeftOut(&[]),
        are_copies_staged: false,
        recipients: &[],
    };
    let repeated = rig.broker.node.executor.write(&topic, calls::WithPayloads::one(&topic, &part, call)).await;

    assert!(matches!(repeated, Err(EngineError::Stale)));
    assert_eq!(drain(&rig, &queue).await, ["m"]);
    assert_eq!(stored(&server), (0, 0));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_shared_payload_shrinks_to_the_stragglers_once_the_slowest_subscription_is_done() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queues = [rig.queue(1, |_| {}).await, rig.queue(2, |_| {}).await, rig.queue(3, |_| {}).await];
    publish_chunk(&rig, Vec::new()).await;
    let whole = stored_bytes(&server);

    let all = leave(&rig, &queues[0], &[7]).await;
    leave(&rig, &queues[1], &[7, 250]).await;
    let holders = &server.keys("*:ph:*")[0];
    let declared = || server.command::<Vec<Vec<u8>>>(0, &["HVALS", holders]).iter().filter(|need| !need.is_empty()).count();
    eventually("the first attempts", async || declared() == 2).await;
    assert_eq!((stored(&server), stored_bytes(&server)), ((1, 0), whole));

    assert!(contents(&leave(&rig, &queues[2], &[]).await) == contents(&all));
    eventually("compaction", async || stored_bytes(&server) < 3500).await;

    rig.pass(60_000);
    assert_eq!(contents(&leave(&rig, &queues[0], &[]).await), contents([&all[7]]));
    assert_eq!(contents(&leave(&rig, &queues[1], &[]).await), contents([&all[7], &all[250]]));
    assert_eq!(stored(&server), (0, 0));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_snapshot_keeps_only_its_own_payloads_whole_and_only_until_it_is_dropped() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;

    rig.snapshot(8, &queue).await;
    rig.broker.close_snapshot(&rig.topic, 8).await.unwrap();
    publish_chunk(&rig, Vec::new()).await;
    leave(&rig, &queue, &[7]).await;
    rig.broker.node.maintenance.compact_queue(&queue).await.unwrap();
    assert!(stored_bytes(&server) < 2500);

    // The topic's log holds the next chunk for an open snapshot, so compaction does not come back to it by itself.
    rig.snapshot(9, &queue).await;
    publish_chunk(&rig, Vec::new()).await;
    leave(&rig, &queue, &[7]).await;
    rig.broker.node.leasing.acknowledged.take();
    rig.broker.node.maintenance.compact_queue(&queue).await.unwrap();
    assert!(stored_bytes(&server) > 300_000);

    rig.delete_snapshot(9).await;
    eventually("compaction", async || stored_bytes(&server) < 5000).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_queue_in_another_slot_copies_what_it_replays() {
    let cluster = Cluster::start(false).await;
    let mut rig = Rig::on(&cluster.url(), Some(600_000)).await;
    rig.publish(&["m"]).await;

    for (queue, copies) in [(rig.queue(1, |_| {}).await, 0), (spread_queue(&rig, 2).await, 1)] {
        rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
        assert_eq!(cluster.servers.iter().map(|server| stored(server).1).sum::<usize>(), copies);
        assert_eq!(drain(&rig, &queue).await, ["m"]);
    }
    assert_intact(&rig.broker).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_full_redis_rejects_the_references_of_a_replay() {
    let store = Store::new().await;
    store.server.command::<()>(0, &["CONFIG", "SET", "maxmemory", "1"]);

    let sought = store.rig.broker.seek(&store.queue, SeekTarget::Time(0), None).await;

    assert!(matches!(sought, Err(EngineError::Full(_))), "{sought:?}");
    store.consume(&["new"]).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn an_existing_store_shares_only_after_an_explicit_step() {
    let mut store = Store::on(Server::without_sharing()).await;
    let catalog = store.rig.broker.node.catalog.clone();

    store.rig.publish_keyed(&[("before", "key")]).await;
    assert_eq!(stored(&store.server), (0, 5));

    catalog.enable_sharing().await.unwrap();
    let added = store.rig.queue(2, |_| {}).await;
    store.rig.publish_keyed(&[("after", "key")]).await;
    assert_eq!(stored(&store.server), (1, 5));

    for key in [CATALOG, &keys::topic_key(&store.rig.topic), &keys::queue_key(&store.queue), &keys::queue_key(&added)] {
        assert_eq!(store.server.command::<u32>(0, &["HGET", key, "v"]), 3, "{key}");
    }

    assert_eq!(drain(&store.rig, &added).await, ["after"]);
    store.seek(&store.rig, 0).await;
    store.consume(&["old", "new", "before", "after"]).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn sharing_is_not_enabled_in_a_database_without_data() {
    let server = Server::start(&[]);

    let refusal = enable_sharing(server.url(1).as_str().into(), Options::default()).await.unwrap_err().to_string();

    assert!(refusal.contains("no Landline data"), "{refusal}");
    assert!(!server.command::<bool>(1, &["EXISTS", CATALOG]));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_replay_skips_a_payload_that_expires_and_is_compacted_meanwhile() {
    let mut store = Store::new().await;
    store.consume(&["new"]).await;
    publish_chunk(&store.rig, Vec::new()).await;
    leave(&store.rig, &store.queue, &[299]).await;
    let late = store.rig.queue(2, |_| {}).await;

    let (proxy, other) = store.other_node().await;
    let expire = async {
        let node = &store.rig.broker.node;
        store.rig.retain_by_topic(0).await;
        node.queues.purge(&keys::topic_key(&store.rig.topic)).await.unwrap();
        node.maintenance.compact_queue(&store.queue).await.unwrap();
        assert!(stored_bytes(&store.server) < 2500);
    };
    proxy.overtake("\nGET\r", other.broker.seek(&late, SeekTarget::Time(0), None), expire).await.unwrap();

    assert_eq!(store.rig.broker.stats(&late).await.unwrap().undelivered_messages, 0);
}

/// Returns the contents of every delivery.
async fn random_run(server: &Server, seed: u64) -> Vec<Vec<String>> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut rig = quiet_rig(server, random.random_bool(0.3).then_some(600_000)).await;
    let retains = random.random_bool(0.3);
    let queues = [rig.queue(1, |_| {}).await, rig.queue(2, |_| {}).await, rig.queue(3, |c| c.retain_acked = retains).await];

    let mut snapshots = Vec::new();
    let mut deliveries = Vec::new();
    for step in 1..=80 {
        let queue = queues[random.random_range(0..3)].clone();
        match random.random_range(0..20) {
            0..4 => {
                let messages = (0..6).map(|at| EncodedMessage::encode(format!("{step}-{at} ").repeat(200).as_bytes(), [], ""));
                let filtered = random.random_bool(0.2).then(|| Target { queue: queue.clone(), filtered: vec![1] });
                rig.append(messages.collect(), Vec::from_iter(filtered)).await.unwrap();
            }
            4 => {
                rig.snapshot(step, &queue).await;
                snapshots.push(step);
            }
            5 | 6 if !snapshots.is_empty() => rig.delete_snapshot(snapshots.remove(0)).await,
            7..10 => {
                let time = SeekTarget::Time(rig.now_ms() - random.random_range(0..500_000));
                let target = snapshots.last().map_or(time, |id| SeekTarget::Snapshot(*id));
                rig.broker.seek(&queue, target, None).await.unwrap();
            }
            _ => {
                let mut leased = rig.pull(&queue, 1000).await;
                leased.sort_by_key(text);
                deliveries.push(leased.iter().map(text).collect());

                leased.retain(|_| random.random_bool(0.85));
                rig.ack(&queue, &leased).await;
            }
        }

        wait_for_cleanups(&rig).await;
        rig.broker.node.maintenance.compact_queue(&queue).await.unwrap();
        rig.pass(30_000);
    }

    assert_intact(&rig.broker).await;
    for snapshot in snapshots {
        rig.delete_snapshot(snapshot).await;
    }
    for queue in queues {
        rig.delete(Kind::Subscription, &format!("s{}", queue.incarnation), Effect::CloseQueue(queue)).await;
    }
    rig.delete(Kind::Topic, "topic", Effect::CloseTopic(rig.topic.clone())).await;
    wait_for_cleanups(&rig).await;

    assert_eq!(server.payloads(), [""; 0], "seed {seed}");
    deliveries
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn random_operations_deliver_the_same_with_and_without_sharing() {
    for seed in ledger::seeds() {
        let shared = random_run(&Server::start(&[]), seed).await;
        assert!(shared == random_run(&Server::without_sharing(), seed).await, "seed {seed}");
    }
}
