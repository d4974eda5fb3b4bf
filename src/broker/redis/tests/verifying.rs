//! The checker finds planted faults, and a repair removes only what has leaked.

use super::{cleanups::Store, server::Server, *};
use crate::broker::{
    engine::verification::{Mode, Problem},
    redis::verify::{check_keys, check_store},
};

const QUEUE: &str = "gcp.sub.{p/s1}:1";
const TOPIC: &str = "gcp.topic.{p/topic}:1";

/// First takes over all cleanups, as if their nodes had failed.
pub async fn assert_intact(broker: &Redis) {
    for cleanup in broker.node.queues.adopt_abandoned_cleanups(0).await.unwrap() {
        cleanup.run().await.unwrap();
    }

    let report = check_store(&broker.node, Mode::Verify).await.unwrap();
    assert!(report.problems.is_empty() && report.busy.is_empty(), "{report:?}");
}

pub async fn assert_databases_intact() {
    for url in server::take_used_databases() {
        assert_intact(&*quiet_node(&url, &Arc::new(AtomicU64::new(START_MS))).await).await;
    }
}

async fn problems(rig: &Rig, mode: Mode) -> Vec<(String, Problem)> {
    check_store(&rig.broker.node, mode).await.unwrap().problems
}

/// The second pass of a repair, for the races that a first pass would absorb.
async fn remove_leaks(rig: &Rig) -> Vec<(String, Problem)> {
    check_keys(&rig.broker.node, Mode::Repair).await.unwrap().problems
}

/// Release 0.5.0 writes none.
fn forget_cleanups(store: &Store) {
    store.server.command::<()>(0, &["DEL", keys::CLEANUPS]);
}

/// A repair leaves such keys to Redis.
fn assert_only_expiring_keys(store: &Store, pattern: &str) {
    for key in store.keys(pattern) {
        assert!((1..=3600).contains(&store.server.command::<i64>(0, &["TTL", &key])), "{key}");
    }
}

async fn assert_repairs(store: &Store, leaking: &[&str]) {
    let found = problems(&store.rig, Mode::Verify).await;
    assert!(found.iter().all(|(_, problem)| problem.is_leak()), "{found:?}");
    assert_eq!(Vec::from_iter(found.iter().map(|(key, _)| key.as_str())), leaking);

    assert_eq!(problems(&store.rig, Mode::Repair).await, found);
    assert_intact(&store.rig.broker).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_payload_that_is_released_early_is_found_in_every_kind_of_index() {
    for server in [Server::start(&[]), Server::without_sharing()] {
        let store = Store::on(server).await;
        store.rig.snapshot(9, &store.queue).await;
        for key in store.server.payloads() {
            store.server.command::<()>(0, &["DEL", &key]);
        }

        let lost = [(keys::index(QUEUE), 1), (keys::index(TOPIC), 2), (keys::snapshot(TOPIC, "9"), 1)];
        assert_eq!(problems(&store.rig, Mode::Verify).await, lost.map(|(index, messages)| (index, Problem::Lost { messages })));
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn an_early_release_is_found_while_another_holder_keeps_the_payload() {
    let store = Store::new().await;
    for holders in store.keys("*:ph:*") {
        store.server.command::<()>(0, &["HDEL", &holders, "1"]);
    }

    assert_eq!(problems(&store.rig, Mode::Verify).await, [(keys::index(QUEUE), Problem::Lost { messages: 1 })]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_holder_that_never_releases_is_found_and_a_deleted_topic_keeps_its_other_payloads() {
    let store = Store::new().await;
    let oldest = store.keys("*:ph:*").into_iter().min().unwrap();
    store.server.command::<()>(0, &["HSET", &oldest, "1", ""]);
    store.rig.delete(Kind::Topic, "topic", Effect::CloseTopic(store.rig.topic.clone())).await;
    wait_for_cleanups(&store.rig).await;

    assert_repairs(&store, &[TOPIC]).await;
    store.consume(&["new"]).await;
    assert_only_expiring_keys(&store, "gcp.topic.*");
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_repair_keeps_a_shared_payload_that_only_an_unfinished_seek_holds() {
    let store = Store::new().await;
    let (proxy, other) = store.other_node().await;
    let repair = async {
        store.rig.retain_by_topic(0).await;
        store.rig.broker.node.queues.purge(TOPIC).await.unwrap();
        assert_eq!(remove_leaks(&store.rig).await, []);
    };
    proxy.overtake("landline_seek_switch", store.seek(&other, 0), repair).await;

    store.consume(&["old", "new"]).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_full_redis_is_rid_of_leaked_payloads_and_keeps_all_others() {
    let store = Store::new().await;
    for _ in 0..600 {
        store.rig.publish(&["more than one page"]).await;
    }
    store.rig.snapshot(9, &store.queue).await;
    store.server.command::<()>(0, &["SET", &keys::payload(QUEUE, 1), "staged", "EX", "600"]);
    let owned = store.keys("*").len();

    store.server.command::<()>(0, &["MSET", &keys::payload(QUEUE, 2), "leaked", &keys::payload(TOPIC, 2), "leaked"]);
    store.server.command::<()>(0, &["FUNCTION", "FLUSH"]);
    store.server.command::<()>(0, &["CONFIG", "SET", "maxmemory", "1"]);

    assert_repairs(&store, &[QUEUE, TOPIC]).await;
    assert_eq!(store.keys("*").len(), owned);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn the_end_of_retention_frees_the_messages_behind_an_unacknowledged_one() {
    for case in ["consumed", "set aside by a seek", "ended by release 0.6.0"] {
        let server = Server::start(&[]);
        let mut rig = quiet_rig(&server, None).await;
        let queue = rig.queue(1, |config| config.retain_acked = true).await;
        for _ in 0..650 {
            rig.publish(&["m"]).await;
        }
        rig.ack(&queue, &rig.pull(&queue, 650).await[1..]).await;
        if case == "set aside by a seek" {
            rig.snapshot(9, &queue).await;
            rig.broker.seek(&queue, SeekTarget::Snapshot(9), None).await.unwrap();
            rig.delete_snapshot(9).await;
            wait_for_cleanups(&rig).await;
        }

        server.command::<()>(0, &["CONFIG", "SET", "maxmemory", "1"]);
        rig.queue(1, |config| config.retain_acked = false).await;
        let store = Store { server, rig, queue };
        if case == "ended by release 0.6.0" {
            // It stops at the first entry that must stay.
            store.rig.broker.node.executor.essential_write("HSET", QUEUE, &["xt", "651 651"]).await.unwrap();
            store.rig.broker.touch(&store.queue).await.unwrap();
            assert_repairs(&store, &[QUEUE]).await;
        }

        // The node's timer makes these calls.
        for _ in 0..4 {
            store.rig.broker.touch(&store.queue).await.unwrap();
        }
        assert_eq!(store.server.payloads().len(), 1, "{case}");
        assert_eq!(store.rig.broker.stats(&store.queue).await.unwrap().undelivered_messages, 1);
        assert_intact(&store.rig.broker).await;
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_repair_finishes_the_operations_of_an_earlier_release() {
    let store = Store::on(Server::without_sharing()).await;
    store.interrupt("landline_seal_snapshot", async |rig| rig.snapshot(9, &store.queue).await).await;
    store.interrupt("landline_tidy_queue", async |rig| store.seek(rig, 2 * START_MS).await).await;
    assert_eq!(problems(&store.rig, Mode::Repair).await, []);

    forget_cleanups(&store);
    store.server.command::<()>(0, &["DEL", keys::INTENTS]);
    assert_repairs(&store, &[QUEUE, &keys::snapshot(TOPIC, "9")]).await;
    store.consume(&[]).await;

    store.rig.publish(&["m"]).await;
    let close_topic = Effect::CloseTopic(store.rig.topic.clone());
    store.interrupt("landline_purge", async |rig| store.delete_queue(rig).await).await;
    store.interrupt("landline_trim", async |rig| rig.delete(Kind::Topic, "topic", close_topic).await).await;
    assert_eq!(problems(&store.rig, Mode::Repair).await, []);

    forget_cleanups(&store);
    assert_repairs(&store, &[QUEUE, TOPIC]).await;
    assert_only_expiring_keys(&store, "gcp.[st]*");
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_repair_keeps_the_resources_that_the_catalog_has_lost() {
    let store = Store::new().await;
    store.rig.snapshot(9, &store.queue).await;
    store.rig.delete(Kind::Topic, "topic", Effect::CloseTopic(store.rig.topic.clone())).await;
    wait_for_cleanups(&store.rig).await;
    for key in store.keys("gcp.catalog.*") {
        store.server.command::<()>(0, &["DEL", &key]);
    }
    let before = store.keys("*").len();

    let unlisted = [QUEUE, TOPIC].map(|key| (key.to_owned(), Problem::Unlisted));
    assert_eq!(problems(&store.rig, Mode::Repair).await, unlisted);
    assert_eq!(store.keys("*").len(), before);

    // The manual's way to give them up.
    store.server.command::<()>(0, &["UNLINK", QUEUE, TOPIC]);
    problems(&store.rig, Mode::Repair).await;
    problems(&store.rig, Mode::Repair).await;
    assert_only_expiring_keys(&store, "*");
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_repair_removes_a_complete_snapshot_that_the_catalog_has_lost_only_when_told_to() {
    let store = Store::new().await;
    store.rig.snapshot(9, &store.queue).await;
    store.server.command::<()>(0, &["DEL", &keys::bodies("n"), &keys::record_names("n")]);

    let unlisted = [(keys::snapshot(TOPIC, "9"), Problem::UnlistedSnapshot)];
    for (mode, kept) in [(Mode::Repair, 1), (Mode::RepairSnapshots, 0)] {
        assert_eq!(problems(&store.rig, mode).await, unlisted);
        assert_eq!(store.keys("*:sn:9").len(), kept);
    }
    assert_intact(&store.rig.broker).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_repair_keeps_the_payloads_of_an_unreadable_or_missing_index() {
    let store = Store::on(Server::without_sharing()).await;
    for command in ["SET", "DEL"] {
        store.server.command::<()>(0, &[command, &keys::index(QUEUE), "foreign"]);

        let found = problems(&store.rig, Mode::Repair).await;
        assert!(matches!(&found[..], [(_, Problem::Corrupt(_))]), "{found:?}");
        assert_eq!(store.keys("gcp.sub.*:p:*").len(), 1);
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_repair_keeps_the_copies_of_a_seek_that_takes_effect_during_or_after_it() {
    for step in [Some("landline_check_index"), Some("landline_measure_keys"), None] {
        let store = Store::on(Server::without_sharing()).await;
        store.interrupt("landline_seek_switch", async |rig| store.seek(rig, 0).await).await;
        forget_cleanups(&store);

        let holders: Vec<String> = store.server.command(0, &["ZRANGE", &format!("{QUEUE}:pn"), "0", "0"]);
        let switch = async {
            let call = calls::SwitchIndex { floor_ms: 0, plan: &holders[0][1..] };
            assert!(store.rig.broker.node.executor.write(QUEUE, call).await.unwrap().value);
        };
        let (proxy, other) = store.other_node().await;
        let repair = async { assert_eq!(remove_leaks(&other).await, []) };

        if let Some(step) = step {
            proxy.overtake(step, repair, switch).await;
        } else {
            repair.await;
            switch.await;
        }
        store.consume(&["old", "new"]).await;
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_repair_keeps_a_snapshot_that_revives_a_deleted_topic_meanwhile() {
    for step in ["landline_read_holdings", "landline_remove_keys"] {
        let store = Store::new().await;
        let close_topic = Effect::CloseTopic(store.rig.topic.clone());
        store.interrupt("landline_trim", async |rig| rig.delete(Kind::Topic, "topic", close_topic).await).await;
        forget_cleanups(&store);

        let (proxy, other) = store.other_node().await;
        assert_eq!(proxy.overtake(step, remove_leaks(&other), store.rig.snapshot(9, &store.queue)).await, []);

        store.consume(&["new"]).await;
        store.rig.broker.seek(&store.queue, SeekTarget::Snapshot(9), None).await.unwrap();
        store.consume(&["new"]).await;
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_without_the_library_fails_if_a_repair_has_removed_its_payload() {
    let store = Store::new().await;
    let (proxy, other) = store.other_node().await;
    let append = other.routed(vec![EncodedMessage::encode(b"m", [], "")], Vec::new()).await.unwrap();
    store.server.command::<()>(0, &["FUNCTION", "FLUSH"]);

    let repair = async {
        store.server.command::<()>(0, &["CONFIG", "SET", "maxmemory", "1"]);
        assert_eq!(problems(&store.rig, Mode::Repair).await.len(), 1);
    };
    proxy.overtake("EVAL", other.broker.append(append), repair).await.unwrap_err();

    assert_intact(&store.rig.broker).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_repair_keeps_a_payload_that_is_indexed_just_before_its_removal() {
    for max_memory in ["0", "1"] {
        let store = Store::new().await;
        let (publisher_proxy, publisher) = store.other_node().await;
        let (repairer_proxy, repairer) = store.other_node().await;
        let append = publisher.routed(vec![EncodedMessage::encode(b"m", [], "")], Vec::new()).await.unwrap();
        store.server.command::<()>(0, &["FUNCTION", "FLUSH"]);

        // The publish stores its payload, the repair finds no owner, and the publish resumes.
        let [stored, searched, published] = std::array::from_fn(|_| tokio::sync::Notify::new());
        let publish = async {
            let pause = async {
                store.server.command::<()>(0, &["CONFIG", "SET", "maxmemory", max_memory]);
                stored.notify_one();
                searched.notified().await;
            };
            publisher_proxy.overtake("EVAL", publisher.broker.append(append), pause).await.unwrap();
            published.notify_one();
        };
        let repair = async {
            stored.notified().await;
            let pause = async {
                searched.notify_one();
                published.notified().await;
            };
            repairer_proxy.overtake("landline_remove_keys_", problems(&repairer, Mode::Repair), pause).await
        };

        assert_eq!(tokio::join!(publish, repair).1, []);
        assert_intact(&store.rig.broker).await;
    }
}
