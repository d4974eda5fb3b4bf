//! A Redis that has reached `maxmemory`.

use super::{server::Server, *};

fn set_maxmemory(server: &Server, bytes: u64) {
    let _: String = server.command(0, &["CONFIG", "SET", "maxmemory", &bytes.to_string()]);
}

fn used_memory(server: &Server) -> u64 {
    server.info("memory").lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap()
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_node_starts_and_every_way_to_free_memory_works() {
    for library_is_loaded in [true, false] {
        let server = Server::start(&[]);
        let mut rig = Rig::on(&server.url(0), Some(86_400_000)).await;
        let (acked, purged, shortened) = (rig.queue(1, |_| {}).await, rig.queue(2, |_| {}).await, rig.queue(3, |_| {}).await);
        let deleted = rig.queue(4, |_| {}).await;
        rig.publish(&["m"]).await;
        rig.snapshot(7, &acked).await;
        // After a later step, the next node's first sweep could arrive with the earlier time, as if the clock were set back.
        rig.pass(700_000);
        rig.broker.close().await;
        set_maxmemory(&server, 1);
        if !library_is_loaded {
            let _: String = server.command(0, &["FUNCTION", "FLUSH"]);
        }
        rig.broker =
            Redis::start(&server.url(0), Options { set_clock: Some(rig.clock.clone()), ..Options::default() }).await.unwrap();
        rig.broker.ready().await.unwrap();
        let node = rig.broker.node.executor.identity.hex().to_owned();
        let is_member = ["SISMEMBER", "gcp.catalog.{landline}:nodes", &node];
        // A node joins once it has subscribed, which newer versions of Redis reject while full.
        if server.try_command::<()>(0, &["SUBSCRIBE", "probe"]).is_ok() {
            eventually("the node joins", async || server.command::<bool>(0, &is_member)).await;
        }
        rig.change(change(Kind::System, "heartbeat", Expect::Absent, true, Effect::None)).await.unwrap();
        let create =
            |n: u64| change(Kind::Subscription, &format!("s{n}"), Expect::Absent, true, Effect::OpenQueue(rig.config(n)));
        assert!(matches!(rig.change(create(1)).await, Err(EngineError::Conflict(_))));
        assert!(matches!(rig.change(create(5)).await, Err(EngineError::Full(_))));
        assert_eq!(server.payloads().len(), 6);

        assert_eq!(rig.ack(&acked, &rig.pull(&acked, 1).await).await, [Outcome::Done]);
        rig.broker.seek(&purged, SeekTarget::Time(rig.now_ms()), None).await.unwrap();
        rig.queue(shortened.incarnation, |config| config.retention_ms = 600_000).await;
        let snapshot = Effect::DropSnapshot { snapshot: 7, topic: rig.topic.clone() };
        for (kind, name, effect) in
            [(Kind::Subscription, "s4", Effect::CloseQueue(deleted)), (Kind::Snapshot, "snapshot7", snapshot)]
        {
            let version = rig.broker.get(kind, name).await.unwrap().unwrap().version;
            rig.change(change(kind, name, Expect::Version(version), false, effect)).await.unwrap();
        }
        rig.retain_by_topic(600_000).await;
        eventually("every copy is removed", async || server.payloads().is_empty()).await;

        set_maxmemory(&server, 0);
        eventually("the node joins", async || server.command::<bool>(0, &is_member)).await;
        rig.publish(&["after"]).await;
        assert_eq!(rig.texts(&acked, 5).await, ["after"]);
        assert_eq!(server.command::<Vec<redis::Value>>(0, &["FUNCTION", "LIST"]).len(), 1);
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn an_ack_that_waits_for_a_replica_works() {
    let server = Server::start(&["--repl-ping-replica-period", "1"]);
    let _replica = Server::start(&["--replicaof", "127.0.0.1", &server.port.to_string()]);
    eventually("the replica acknowledges", async || {
        let info = server.info("replication");
        info.contains("state=online") && !info.contains(",offset=0,")
    })
    .await;
    let mut rig = Rig::with(&server.url(0), None, Durability::Replicas(1)).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["m"]).await;
    set_maxmemory(&server, 1);
    assert_eq!(rig.ack(&queue, &rig.pull(&queue, 1).await).await, [Outcome::Done]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_rejected_publish_names_the_largest_backlog() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    for number in [2, 1, 3] {
        rig.queue(number, |_| {}).await;
        rig.publish(&["m"]).await;
    }
    let bytes = rig.broker.stats(&rig.config(2).queue).await.unwrap().backlog_bytes;
    let gauge = || rig.broker.metrics().into_iter().find(|measure| measure.name == "short_of_space").unwrap().value;
    assert_eq!(gauge(), crate::broker::MetricValue::Gauge(0.0));
    set_maxmemory(&server, 1);
    let error = rig.append(vec![EncodedMessage::encode(b"m", [], "")], Vec::new()).await.unwrap_err().to_string();
    assert!(error.ends_with(&format!("the largest backlog is in s2 ({bytes} bytes)")), "{error}");
    assert!(rig.broker.health().is_short_of_space);
    assert_eq!(rig.broker.largest_backlog().await.as_deref(), Some("s2"));
    assert_eq!(gauge(), crate::broker::MetricValue::Gauge(1.0));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_snapshot_that_does_not_fit_leaves_nothing_behind() {
    let server = Server::without_sharing();
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    for _ in 0..200 {
        rig.publish(&[&"x".repeat(30_000)]).await;
    }
    set_maxmemory(&server, used_memory(&server) + 3_000_000);
    let take = change(Kind::Snapshot, "large", Expect::Absent, true, Effect::TakeSnapshot { snapshot: 1, queue });
    assert!(matches!(rig.change(take).await, Err(EngineError::Full(_))));
    assert_eq!(rig.broker.node.executor.read_hash::<bytes::Bytes>(keys::INTENTS).await, Ok(Vec::new()));
    rig.publish(&["not kept by the topic"]).await;
    assert_eq!(server.payloads().len(), 201);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_whose_copies_do_not_fit_is_rejected_whole() {
    let server = Server::without_sharing();
    let mut rig = quiet_rig(&server, None).await;
    for number in 1..=20 {
        rig.queue(number, |_| {}).await;
    }
    let limit = used_memory(&server) + 10_000_000;
    set_maxmemory(&server, limit);

    let rejected = rig.append(vec![EncodedMessage::encode(&vec![0; 1_000_000], [], "")], Vec::new()).await;
    assert!(matches!(&rejected, Err(EngineError::FanOut(_))), "{rejected:?}");
    assert_eq!(server.payloads().len(), 0);

    rig.publish(&[&"x".repeat(200_000)]).await;
    assert_eq!(server.payloads().len(), 20);
    assert!(used_memory(&server) < limit);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn the_publish_after_a_rejected_one_uses_the_block_of_ids_that_it_reserved() {
    let cluster = cluster::Cluster::start(false).await;
    cluster.stop_sharing();
    let mut rig = Rig::on(&cluster.url(), None).await;
    for number in 1..=20 {
        rig.queue(number, |_| {}).await;
    }
    for server in &cluster.servers {
        set_maxmemory(server, used_memory(server) + 10_000_000);
    }

    rig.append(vec![EncodedMessage::encode(&vec![0; 1_000_000], [], "")], Vec::new()).await.unwrap_err();

    assert_eq!(rig.publish(&["m"]).await, [START_MS * 1000]);
}
