//! Several builds on one Redis.

use std::collections::{HashMap, HashSet};

use tokio_util::sync::CancellationToken;

use super::{server::Server, *};
use crate::broker::{common::older_nodes, engine::verification::Mode};

fn libraries(server: &Server) -> HashSet<String> {
    let list: Vec<HashMap<String, redis::Value>> = server.command(0, &["FUNCTION", "LIST"]);
    list.iter().map(|library| redis::from_redis_value_ref(&library["library_name"]).unwrap()).collect()
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_library_is_removed_once_no_node_of_any_database_uses_it() {
    let server = Server::start(&[]);
    let rig = Rig::on(&server.url(0), None).await;
    for name in ["landline1", "landline_0123456789abcdef", "landline_reports"] {
        let text = format!("#!lua name={name}\nredis.register_function('{name}_publish', function() return 1 end)");
        let _: String = server.command(0, &["FUNCTION", "LOAD", &text]);
    }
    let (node, mut expected) = (&rig.broker.node, libraries(&server));
    let later = listen(&server.url(1), &["gcp.build:bb:99:landline_0123456789abcdef:more", "gcp.node:bb"]).await;
    for (listener, name) in [(None, "landline1"), (Some(later), "landline_0123456789abcdef")] {
        drop(listener);
        eventually("the library is unused", async || {
            node.catalog.remove_unused_libraries(&HashSet::new()).await.unwrap().contains(name)
        })
        .await;
        assert_eq!(libraries(&server), expected, "one check is not enough");
        node.catalog.remove_unused_libraries(&expected).await.unwrap();
        expected.remove(name);
        assert_eq!(libraries(&server), expected);
    }
    assert_eq!(expected, [library::name(), "landline_reports".to_owned()].into());
}

async fn assert_rejected_for_an_older_node(url: &str) {
    let started = Redis::start(url, Options::default()).await.map(drop);
    let repaired = verify::verify(url.into(), Options::default(), Mode::Repair).await.map(drop);
    let shared = enable_sharing(url.into(), Options::default()).await;
    assert_eq!([started, repaired, shared], [(); 3].map(|()| Err(older_nodes::rejection())));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_node_does_not_start_while_one_of_release_0_9_renews_its_heartbeat() {
    let server = Server::without_sharing();
    let old = quiet_rig(&server, None).await;
    let beat = async |valid_ms: u64| {
        let name = "push-nodes/0a+rate-units+v0.9.0";
        let stored = old.broker.get(Kind::System, name).await.unwrap();
        let expect = stored.map_or(Expect::Absent, |record| Expect::Version(record.version));
        let body = Some((old.broker.node.executor.server_ms().await.unwrap() + valid_ms).to_string().into());
        old.change(Change { body, ..change(Kind::System, name, expect, true, Effect::None) }).await.unwrap();
    };
    beat(600_000).await;

    let url = server.url(0);
    let keys = HashSet::<String>::from_iter(server.keys("*"));
    // A renewal is never cancelled: its write could still arrive, and conflict with the next one.
    let stop = CancellationToken::new();
    let running = async {
        while stop.run_until_cancelled(tokio::time::sleep(Duration::from_millis(50))).await.is_some() {
            beat(600_000).await;
        }
    };
    let starting = async {
        assert_rejected_for_an_older_node(&url).await;
        stop.cancel();
    };
    tokio::join!(running, starting);
    assert_eq!(HashSet::from_iter(server.keys("*")), keys);

    // The node is killed, and its heartbeat remains.
    beat(300).await;
    Redis::start(&url, Options::default()).await.unwrap();
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_newer_format_is_an_unsupported_version_and_fails_readiness() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    rig.queue(1, |_| {}).await;
    for key in ["gcp.sub.{p/s1}:1", "gcp.topic.{p/topic}:1", keys::CATALOG] {
        let _: i64 = server.command(0, &["HSET", key, "v", "5"]);
        let rejected = match key {
            keys::CATALOG => Redis::start(&server.url(0), Options::default()).await.map(drop),
            _ => rig.append(vec![EncodedMessage::encode(b"m", [], "")], Vec::new()).await.map(drop),
        };
        for result in [rejected, rig.broker.ready().await] {
            let text = result.unwrap_err().to_string();
            assert!(text.starts_with(&format!("unsupported version: Redis key {key} has format 5")), "{text}");
        }
        let _: i64 = server.command(0, &["HSET", key, "v", "1"]);
        rig.broker.ready().await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn one_server_does_not_open_the_keys_of_a_cluster_with_colocated_queues() {
    let server = Server::start(&[]);
    let _: i64 = server.command(0, &["HSET", keys::CATALOG, "v", "2"]);
    let text = Redis::start(&server.url(0), Options::default()).await.map(drop).unwrap_err().to_string();
    assert!(text.contains("has format 2, which needs a Cluster"), "{text}");
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_seek_is_exact_in_a_backlog_whose_publishes_have_overtaken_each_other() {
    for retain_acked in [false, true] {
        let server = Server::without_sharing();
        let mut rig = quiet_rig(&server, None).await;
        let queue = rig.queue(1, |config| config.retain_acked = retain_acked).await;
        let key = keys::queue_key(&queue);
        let executor = &rig.broker.node.executor;

        // As release 0.5.0 stored them in a Cluster.
        server.command::<()>(0, &["HSET", &format!("{key}:w"), "0a0b0c0d", "1"]);
        for number in [1, 4, 2, 5, 3] {
            let messages = [EncodedMessage::encode(number.to_string().as_bytes(), [], "")];
            let part = codec::encode_chunk(executor.identity.payload_id(), &messages, &[]).unwrap();
            let put = calls::Put {
                first_id: number,
                publish_ms: START_MS + number,
                chunk: &part.description,
                staged: executor.identity.payload_id().to_be_bytes(),
                oldest_unfinished: 0,
                previous: None,
                payload: Some(&part.payload[..]),
            };
            assert!(executor.write(&key, put).await.unwrap().value.is_some());
        }
        rig.pass(10);
        sweep(&rig, &queue).await;
        rig.pass(10);

        rig.broker.seek(&queue, SeekTarget::Time(START_MS + 4), None).await.unwrap();
        assert_eq!(rig.texts(&queue, 10).await, ["4", "5"]);
    }
}

async fn sweep(rig: &Rig, queue: &QueueRef) {
    let queues = &rig.broker.node.queues;
    queues.sweep(&queues.view(queue).await.unwrap(), calls::SweepMode::InUse).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_purge_needs_a_plan_only_while_release_0_5_publishes() {
    let server = Server::without_sharing();
    let mut rig = quiet_rig(&server, None).await;
    let queue = rig.queue(1, |_| {}).await;
    let key = keys::queue_key(&queue);
    let last_puts = format!("{key}:w");
    let publish_as_release_0_5 = async |number: &str| {
        rig.publish(&["old"]).await;
        server.command::<()>(0, &["HSET", &last_puts, "0a0b0c0d", number]);
        rig.pass(10);
    };
    let purge_takes_a_plan = async || {
        rig.broker.seek(&queue, SeekTarget::Time(rig.now_ms() - 1), None).await.unwrap();
        assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 0);
        server.command::<bool>(0, &["HDEL", &key, "sp"])
    };

    publish_as_release_0_5("1").await;
    sweep(&rig, &queue).await;
    rig.pass(10);
    assert!(!purge_takes_a_plan().await);

    publish_as_release_0_5("2").await;
    assert!(purge_takes_a_plan().await);

    publish_as_release_0_5("3").await;
    for _ in 0..2 {
        sweep(&rig, &queue).await;
        rig.pass(2 * 3_600_000);
    }
    assert_eq!(server.keys("*:w"), [last_puts.as_str()], "an old entry remains");

    assert!(!purge_takes_a_plan().await);
    eventually("the key is removed", async || {
        sweep(&rig, &queue).await;
        server.keys("*:w").is_empty()
    })
    .await;
}

async fn assert_unsuitable(url: &str, reason: &str) {
    let Ok(Probed::Unsuitable(probed)) = probe(url.into(), Options::default()).await else { panic!("{url} is not rejected") };
    let started = Redis::start(url, Options::default()).await.map(drop).unwrap_err();
    for error in [probed, started] {
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_server_without_functions_or_of_another_kind_is_rejected_before_any_write() {
    for command in ["fcall", "function"] {
        let server = Server::start(&["--rename-command", command, ""]);
        assert_unsuitable(&server.url(0), "FCALL and FUNCTION").await;
        assert_eq!(server.keys("*"), [""; 0]);
    }

    let server = Server::start(&["--appendonly", "yes", "--appendfsync", "always"]);
    server.command::<()>(0, &["ACL", "SETUSER", "app", "on", ">pw", "~*", "&*", "+@all", "-fcall"]);
    assert_unsuitable(&server.url(0).replace("://", "://app:pw@"), "NOPERM").await;
    assert_unsuitable(&format!("redis+cluster://127.0.0.1:{}", server.port), "cluster support disabled").await;
    assert!(matches!(probe(server.url(0).as_str().into(), Options::default()).await, Ok(Probed::Suitable(_))));
    assert!(libraries(&server).is_empty());
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_cluster_needs_its_own_url_and_a_store_that_was_created_without_it_is_converted() {
    let cluster = cluster::Cluster::start(false).await;
    let catalog = &cluster.servers[cluster::Cluster::home(slot_of(CATALOG))];
    assert_unsuitable(&catalog.url(0), "redis+cluster://").await;
    assert_eq!(catalog.keys("*"), [""; 0]);

    // What release 0.6.0 stored through the other URL.
    let clock = Arc::new(AtomicU64::new(START_MS));
    let mut rig = Rig::with_topic(quiet_node(&cluster.url(), &clock).await, clock, None).await;
    let queue = placement::spread_queue(&rig, 1).await;
    catalog.command::<()>(0, &["HSET", CATALOG, "v", "3"]);

    rig.broker =
        Redis::start(&cluster.url(), Options { set_clock: Some(rig.clock.clone()), ..Options::default() }).await.unwrap();
    rig.publish(&["m"]).await;
    rig.broker.ready().await.unwrap();
    assert_eq!(rig.texts(&queue, 1).await, ["m"]);

    // The backlog of one server can refer to payloads in other slots.
    catalog.command::<()>(0, &["HSET", CATALOG, "v", "3"]);
    let text = Redis::start(&cluster.url(), Options::default()).await.map(drop).unwrap_err().to_string();
    assert!(text.contains("needs a server without Cluster mode"), "{text}");
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_topic_logs_its_messages_only_for_an_open_snapshot_whichever_release_has_opened_it() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let queue = rig.queue(1, |_| {}).await;
    let topic = keys::topic_key(&rig.topic);
    let logged = || server.command::<usize>(0, &["XLEN", &keys::index(&topic)]);

    for snapshot in 10..20 {
        rig.snapshot(snapshot, &queue).await;
        rig.broker.bulk().close_snapshot(&rig.topic, snapshot).await.unwrap();
    }
    rig.publish(&["unneeded"]).await;
    assert_eq!(logged(), 0);

    // Release 0.6.0 drops a closed snapshot and opens another.
    server.command::<()>(0, &["HDEL", &keys::snapshots(&topic), &keys::snapshot_name(10)]);
    server.command::<()>(0, &["HSET", &keys::snapshots(&topic), &keys::snapshot_name(20), "0"]);
    for count in 1..=20 {
        rig.publish(&["needed"]).await;
        assert_eq!(logged(), count);
    }
}
