//! An operation of several calls is interrupted, and its memory is freed all the same.

use super::{proxy::Proxy, server::Server, verifying::assert_intact, *};

/// A queue with the backlog `new`. Its topic also retains the acknowledged message `old`.
pub struct Store {
    pub server: Server,
    pub rig: Rig,
    pub queue: QueueRef,
}

impl Store {
    pub async fn new() -> Self {
        Self::on(Server::start(&[])).await
    }

    pub async fn on(server: Server) -> Self {
        let mut rig = quiet_rig(&server, Some(86_400_000)).await;
        let queue = rig.queue(1, |config| config.ordered = true).await;

        rig.publish_keyed(&[("old", "key")]).await;
        rig.ack(&queue, &rig.pull(&queue, 1).await).await;
        rig.publish_keyed(&[("new", "key")]).await;
        Self { server, rig, queue }
    }

    pub fn keys(&self, pattern: &str) -> Vec<String> {
        self.server.keys(pattern)
    }

    pub async fn other_node(&self) -> (Proxy, Rig) {
        let proxy = Proxy::start(self.server.port);
        let clock = self.rig.clock.clone();
        let broker = quiet_node(&proxy.url(), &clock).await;
        (proxy, Rig { broker, clock, topic: self.rig.topic.clone(), versions: HashMap::new() })
    }

    /// Runs an operation on another node, which fails just before the call `step`.
    pub async fn interrupt(&self, step: &'static str, operation: impl AsyncFnOnce(&Rig)) {
        let (proxy, other) = self.other_node().await;
        proxy.fail_at(step, operation(&other)).await;
    }

    pub async fn seek(&self, rig: &Rig, time_ms: u64) {
        rig.broker.seek(&self.queue, SeekTarget::Time(time_ms), None).await.unwrap();
    }

    pub async fn delete_queue(&self, rig: &Rig) {
        rig.delete(Kind::Subscription, "s1", Effect::CloseQueue(self.queue.clone())).await;
    }

    /// Also shows that no hold or copy remains, because the queue has no payload after the acks.
    pub async fn consume(&self, expected: &[&str]) {
        let leased = self.rig.pull(&self.queue, 10).await;
        assert_eq!(Vec::from_iter(leased.iter().map(text)), expected);

        self.rig.ack(&self.queue, &leased).await;
        assert_eq!(self.server.queued_payloads(), [""; 0]);
        assert_eq!(self.keys("*:sg:*"), [""; 0]);
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_topic_keeps_only_what_follows_its_oldest_snapshot() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let queue = rig.queue(1, |_| {}).await;
    for snapshot in 1..=3 {
        rig.snapshot(snapshot, &queue).await;
        rig.publish(&["m"]).await;
        rig.ack(&queue, &rig.pull(&queue, 1).await).await;
    }

    for (snapshot, payloads) in [(2, 3), (1, 1), (3, 0)] {
        rig.delete_snapshot(snapshot).await;
        wait_for_cleanups(&rig).await;
        assert_eq!(server.payloads().len(), payloads);
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn another_node_removes_deleted_resources() {
    let store = Store::new().await;
    let close_topic = Effect::CloseTopic(store.rig.topic.clone());
    store.interrupt("landline_seek_switch", async |rig| store.seek(rig, 0).await).await;
    store.interrupt("landline_purge", async |rig| store.delete_queue(rig).await).await;
    store.interrupt("landline_trim", async |rig| rig.delete(Kind::Topic, "topic", close_topic).await).await;
    assert_eq!(store.server.payloads().len(), 4);

    // Spares the wait until the records count as abandoned.
    store.server.command::<()>(0, &["ZUNIONSTORE", keys::CLEANUPS, "1", keys::CLEANUPS, "WEIGHTS", "0"]);
    let _node = Redis::start(&store.server.url(0), Options::default()).await.unwrap();

    wait_for_cleanups(&store.rig).await;
    assert_eq!(store.keys("gcp.[st]*"), [""; 0]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn another_node_undoes_or_finishes_a_seek() {
    for (time_ms, step, backlog) in [
        (0, "landline_seek_refer", &["new"][..]),
        (0, "landline_seek_push", &["new"]),
        (0, "landline_seek_part", &["new"]),
        (0, "landline_seek_switch", &["new"]),
        (0, "landline_tidy_queue", &["old", "new"]),
        (2 * START_MS, "landline_seek_switch", &["new"]),
        (2 * START_MS, "landline_tidy_queue", &[]),
    ] {
        let store = Store::new().await;
        store.interrupt(step, async |rig| store.seek(rig, time_ms).await).await;

        assert_intact(&store.rig.broker).await;
        store.consume(backlog).await;
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn another_node_removes_the_backlog_after_a_purge_or_a_detach() {
    for detaches in [false, true] {
        let store = Store::new().await;
        store.rig.retain_by_topic(0).await;
        let version = Expect::Version(store.rig.versions[&1]);
        let detach = change(Kind::Subscription, "s1", version, true, Effect::DetachQueue(store.queue.clone()));

        let operation = async |rig: &Rig| {
            if detaches {
                rig.change(detach).await.unwrap();
            } else {
                store.seek(rig, 2 * START_MS).await;
            }
        };
        store.interrupt("landline_tidy_queue", operation).await;
        assert_eq!(store.server.queued_payloads().len(), 1);

        assert_intact(&store.rig.broker).await;
        assert_eq!(store.server.queued_payloads(), [""; 0]);
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_seek_is_undone_when_its_client_leaves() {
    let store = Store::new().await;
    let (proxy, other) = store.other_node().await;

    let (seek, client) = futures::future::abortable(store.seek(&other, 0));
    proxy.overtake("landline_seek_part", seek, async { client.abort() }).await.unwrap_err();

    wait_for_cleanups(&store.rig).await;
    store.consume(&["new"]).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_seek_that_resumes_after_it_was_undone_fails_and_leaves_nothing() {
    for step in ["landline_seek_refer", "landline_seek_push", "landline_seek_part", "landline_seek_switch"] {
        let store = Store::new().await;
        let (proxy, other) = store.other_node().await;

        let seek = other.broker.seek(&store.queue, SeekTarget::Time(0), None);
        proxy.overtake(step, seek, assert_intact(&store.rig.broker)).await.unwrap_err();

        store.consume(&["new"]).await;
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_seek_fails_if_a_failover_has_lost_its_reference_to_a_payload() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, Some(86_400_000)).await;
    rig.publish(&["only in the log"]).await;
    let queue = rig.queue(1, |_| {}).await;
    let store = Store { server, rig, queue };
    let (proxy, other) = store.other_node().await;

    let seek = other.broker.seek(&store.queue, SeekTarget::Time(0), None);
    let lose_reference = async {
        for key in [store.keys("*:ph:*"), store.keys("*:sc")].concat() {
            store.server.command::<()>(0, &["DEL", &key]);
        }
    };
    proxy.overtake("landline_seek_push", seek, lose_reference).await.unwrap_err();

    store.seek(&store.rig, 0).await;
    store.consume(&["only in the log"]).await;
    assert_intact(&store.rig.broker).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_seek_replaces_an_abandoned_one_whose_cleanup_comes_late() {
    let store = Store::new().await;
    store.interrupt("landline_seek_switch", async |rig| store.seek(rig, 0).await).await;
    let late = store.rig.broker.node.queues.adopt_abandoned_cleanups(0).await.unwrap().remove(0);
    store.rig.pass(10_000);

    let (proxy, other) = store.other_node().await;
    proxy.overtake("landline_seek_switch", store.seek(&other, 0), async { late.run().await.unwrap() }).await;

    store.consume(&["old", "new"]).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_replay_that_does_not_fit_frees_its_copies() {
    let server = Server::without_sharing();
    let mut rig = quiet_rig(&server, Some(600_000)).await;
    for _ in 0..20 {
        rig.publish(&[&"x".repeat(1_000_000)]).await;
    }
    let queue = rig.queue(1, |_| {}).await;
    server.command::<()>(0, &["CONFIG", "SET", "maxmemory", "35mb"]);
    server.command::<()>(0, &["CONFIG", "RESETSTAT"]);

    let sought = rig.broker.seek(&queue, SeekTarget::Time(0), None).await;

    assert!(matches!(sought, Err(EngineError::Full(_))), "{sought:?}");
    assert!(server.info("commandstats").contains("cmdstat_rpush"), "nothing was copied");
    assert_eq!(server.command::<Vec<String>>(0, &["KEYS", "gcp.sub.*"]), [keys::queue_key(&queue)]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_node_renews_the_record_hold_and_plan_of_its_seek() {
    let store = Store::new().await;
    store.interrupt("landline_seek_part", async |rig| store.seek(rig, 0).await).await;
    let queues = &store.rig.broker.node.queues;
    let _guards = queues.adopt_abandoned_cleanups(0).await.unwrap();

    let plan = &store.keys("*:sg:*")[0];
    store.rig.pass(590_000);
    store.server.command::<()>(0, &["DEL", keys::CLEANUPS]);
    store.server.command::<()>(0, &["EXPIRE", plan, "100"]);
    eventually("a renewal", async || store.server.command::<i64>(0, &["TTL", plan]) > 100).await;

    store.rig.pass(20_000);
    store.rig.broker.touch(&store.queue).await.unwrap();
    assert_eq!(store.server.queued_payloads().len(), 2);
    assert_eq!(store.keys(keys::CLEANUPS).len(), 1);
    assert!(queues.adopt_abandoned_cleanups(600_000).await.unwrap().is_empty());
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn another_node_ends_the_hold_of_a_snapshot() {
    let store = Store::new().await;
    store.interrupt("landline_release_index", async |rig| rig.snapshot(9, &store.queue).await).await;

    assert_intact(&store.rig.broker).await;
    store.consume(&["new"]).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn an_unfinished_snapshot_of_a_deleted_subscription_is_removed() {
    let store = Store::new().await;
    store.interrupt("landline_seal_snapshot", async |rig| rig.snapshot(9, &store.queue).await).await;
    store.delete_queue(&store.rig).await;
    wait_for_cleanups(&store.rig).await;

    // The lock expires, and the node that gives the snapshot up fails too.
    store.server.command::<()>(0, &["DEL", "gcp.topic.{p/topic}:1:sl:9"]);

    // Intents have the server's time.
    store.rig.pass(100 * 365 * 86_400_000);
    store.interrupt("landline_drop_snapshot", async |rig| rig.broker.node.catalog.complete_interrupted(0).await.unwrap()).await;

    assert_intact(&store.rig.broker).await;
    assert_eq!(store.keys("*:sn*"), [""; 0]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_detach_during_a_seek_frees_the_backlog() {
    let store = Store::new().await;
    store.interrupt("landline_seek_switch", async |rig| store.seek(rig, 0).await).await;

    let version = Expect::Version(store.rig.versions[&1]);
    let detach = change(Kind::Subscription, "s1", version, true, Effect::DetachQueue(store.queue.clone()));
    store.rig.change(detach).await.unwrap();

    assert_intact(&store.rig.broker).await;
    assert_eq!(store.server.queued_payloads(), [""; 0]);
}
