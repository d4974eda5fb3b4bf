//! A topic has one order, also if its queues are in other hash slots.

use super::{
    cluster::Cluster,
    nodes::second,
    placement::{drain, spread_queue},
    verifying::assert_intact,
    *,
};

/// A topic with retention, one queue in its slot, and one on a shard that has nothing else.
struct Spread {
    cluster: Cluster,
    rig: Rig,
    near: QueueRef,
    far: QueueRef,
}

fn shard_of(key: &str) -> usize {
    Cluster::home(slot_of(key))
}

impl Spread {
    async fn start() -> Self {
        let cluster = Cluster::start(false).await;
        let clock = Arc::new(AtomicU64::new(START_MS));
        let mut rig = Rig::with_topic(quiet_node(&cluster.url(), &clock).await, clock, Some(86_400_000)).await;
        let used = [shard_of(CATALOG), shard_of(&keys::topic_key(&rig.topic))];
        let number = (2..).find(|number| !used.contains(&shard_of(&keys::queue_key(&rig.config(*number).queue)))).unwrap();

        let near = rig.queue(1, |_| {}).await;
        let far = spread_queue(&rig, number).await;
        Self { cluster, rig, near, far }
    }

    async fn quiet_peer(&self) -> Rig {
        let Rig { clock, topic, versions, .. } = &self.rig;
        let broker = quiet_node(&self.cluster.url(), clock).await;
        Rig { broker, clock: clock.clone(), topic: topic.clone(), versions: versions.clone() }
    }

    /// Another node tries a publish ten times while the far shard is full.
    async fn fail_to_publish(&self, text: &str) {
        let other = second(&self.rig, &self.cluster.url()).await;

        self.limit_far_shard("1");
        for _ in 0..10 {
            other.append(vec![EncodedMessage::encode(text.as_bytes(), [], "")], Vec::new()).await.unwrap_err();
        }
        self.limit_far_shard("0");
    }

    fn limit_far_shard(&self, bytes: &str) {
        self.cluster.servers[shard_of(&keys::queue_key(&self.far))].command::<()>(0, &["CONFIG", "SET", "maxmemory", bytes]);
    }

    fn unfinished(&self) -> u64 {
        let topic = keys::topic_key(&self.rig.topic);
        self.cluster.servers[shard_of(&topic)].command(0, &["ZCARD", &format!("{topic}:du")])
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_does_not_overtake_unfinished_ones_and_retries_add_none() {
    let spread = Spread::start().await;
    spread.fail_to_publish("a").await;
    spread.fail_to_publish("b").await;
    assert_eq!(spread.unfinished(), 2);

    spread.rig.publish(&["c"]).await;
    assert_eq!(drain(&spread.rig, &spread.far).await, ["a", "b", "c"]);

    spread.rig.pass(5000);
    spread.rig.publish(&["d"]).await;
    assert_eq!(spread.unfinished(), 0);
    assert_eq!(drain(&spread.rig, &spread.far).await, ["d"]);
    assert_eq!(drain(&spread.rig, &spread.near).await, ["a", "b", "c", "d"]);

    spread.rig.broker.seek(&spread.far, SeekTarget::Time(0), None).await.unwrap();
    assert_eq!(drain(&spread.rig, &spread.far).await, ["a", "b", "c", "d"]);
    assert_intact(&spread.rig.broker).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_seek_covers_an_unfinished_publish_once() {
    for (time_ms, expected) in [(0, &["early", "late"][..]), (START_MS + 1000, &["late"])] {
        let spread = Spread::start().await;
        spread.fail_to_publish("early").await;
        spread.rig.pass(5000);

        spread.rig.broker.seek(&spread.far, SeekTarget::Time(time_ms), None).await.unwrap();
        spread.rig.publish(&["late"]).await;
        assert_eq!(drain(&spread.rig, &spread.far).await, expected);
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_purge_on_a_full_shard_covers_the_unfinished_publishes_before_its_time() {
    let spread = Spread::start().await;
    spread.limit_far_shard("1");
    for text in ["early", "late"] {
        let node = spread.quiet_peer().await;
        node.append(vec![EncodedMessage::encode(text.as_bytes(), [], "")], Vec::new()).await.unwrap_err();
        spread.rig.pass(1000);
    }
    assert_eq!(spread.unfinished(), 2);

    spread.rig.broker.seek(&spread.far, SeekTarget::Time(START_MS + 1), None).await.unwrap();
    spread.limit_far_shard("0");
    spread.rig.publish(&["new"]).await;
    assert_eq!(drain(&spread.rig, &spread.far).await, ["late", "new"]);
    assert_intact(&spread.rig.broker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis; run tests/run"]
async fn every_queue_has_the_publishes_of_several_nodes_in_the_order_of_their_ids() {
    let spread = Spread::start().await;
    let publish = async |node: usize| {
        let rig = second(&spread.rig, &spread.cluster.url()).await;
        let mut published = Vec::new();
        for number in 0..25 {
            let text = format!("{node}-{number}");
            let id = rig.publish(&[&text]).await[0];
            published.push((id, text));
        }
        published
    };

    let mut published = futures::future::join_all((0..4).map(&publish)).await.concat();
    published.sort();
    let expected: Vec<_> = published.into_iter().map(|(_, text)| text).collect();
    for queue in [&spread.near, &spread.far] {
        assert_eq!(drain(&spread.rig, queue).await, expected);
    }
    assert_intact(&spread.rig.broker).await;
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_retry_is_not_committed_if_the_earlier_attempt_has_filled_the_shard_again() {
    let spread = Spread::start().await;
    let other = second(&spread.rig, &spread.cluster.url()).await;
    let publish = async || spread.rig.append(vec![EncodedMessage::encode(b"m", [], "")], Vec::new()).await;

    spread.limit_far_shard("1");
    publish().await.unwrap_err();
    spread.limit_far_shard("0");
    spread.rig.pass(5000);
    other.publish(&["other"]).await;

    spread.limit_far_shard("1");
    publish().await.unwrap_err();
    assert_eq!(drain(&spread.rig, &spread.near).await, ["m", "other"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_failed_publish_is_finished_without_a_further_one() {
    let spread = Spread::start().await;
    spread.fail_to_publish("of a node that has stopped").await;

    let other = second(&spread.rig, &spread.cluster.url()).await;
    eventually("another node finishes it", async || spread.unfinished() == 0).await;
    other.broker.close().await;

    spread.limit_far_shard("1");
    spread.rig.append(vec![EncodedMessage::encode(b"of this node", [], "")], Vec::new()).await.unwrap_err();
    spread.rig.broker.node.publishing.finish_interrupted().await;
    spread.limit_far_shard("0");
    spread.rig.broker.node.publishing.finish_interrupted().await;

    assert_eq!(drain(&spread.rig, &spread.far).await, ["of a node that has stopped", "of this node"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_subscription_on_a_lost_shard_can_be_removed_and_is_cleaned_up_when_that_returns() {
    let mut spread = Spread::start().await;
    let far_shard = shard_of(&keys::queue_key(&spread.far));
    let is_far = |number: &u64| shard_of(&keys::queue_key(&spread.rig.config(*number).queue)) == far_shard;
    let detached = spread_queue(&spread.rig, (spread.far.incarnation + 1..).find(is_far).unwrap()).await;
    spread.rig.publish(&["before"]).await;
    spread.rig.pull(&spread.far, 1).await;

    for server in &spread.cluster.servers {
        server.command::<()>(0, &["CONFIG", "SET", "cluster-require-full-coverage", "no"]);
    }
    spread.cluster.servers[far_shard].command::<()>(0, &["SAVE"]);
    spread.cluster.servers[far_shard].kill();
    let Spread { rig, far, near, cluster } = &mut spread;
    let outdated = rig.routed(vec![EncodedMessage::encode(b"failed", [], "")], Vec::new()).await.unwrap();
    rig.broker.append(outdated.clone()).await.unwrap_err();

    let change_of = async |queue: &QueueRef, keeps_record: bool, effect: Effect| {
        let name = format!("s{}", queue.incarnation);
        let version = rig.broker.get(Kind::Subscription, &name).await.unwrap().unwrap().version;
        change(Kind::Subscription, &name, Expect::Version(version), keeps_record, effect)
    };

    // A snapshot and an update that began before the shard was lost.
    let node = &rig.broker.node;
    let snapshot = change(Kind::Snapshot, "copy", Expect::Absent, true, Effect::TakeSnapshot { snapshot: 9, queue: far.clone() });
    let note = catalog::notes::Note { effect: snapshot.effect.clone(), creates: true, topic: None };
    node.executor.durably(async |writer| node.catalog.begin(writer, &snapshot, &note, None).await).await.unwrap();
    node.catalog.complete_interrupted(0).await.unwrap();
    assert!(rig.broker.get(Kind::Snapshot, "copy").await.unwrap().is_none());

    let update = change_of(far, true, Effect::OpenQueue(rig.config(far.incarnation))).await;
    let note = catalog::notes::Note { effect: update.effect.clone(), creates: false, topic: None };
    node.executor.durably(async |writer| node.catalog.begin(writer, &update, &note, None).await).await.unwrap();

    rig.change(change_of(far, false, Effect::CloseQueue(far.clone())).await).await.unwrap();
    rig.change(change_of(&detached, true, Effect::DetachQueue(detached.clone())).await).await.unwrap();
    assert_eq!(rig.broker.append(outdated).await.map(drop), Err(EngineError::Stale));
    rig.publish(&["after"]).await;
    assert_eq!(drain(rig, near).await, ["before", "failed", "after"]);

    cluster.servers[far_shard].start_again();
    eventually("the shard's return", async || node.executor.exists(&keys::queue_key(&detached)).await == Ok(true)).await;
    assert_intact(&rig.broker).await;
    assert_eq!(cluster.servers[far_shard].keys(&format!("{}*", keys::queue_key(far))), [""; 0]);
    assert_eq!(cluster.servers[far_shard].keys("*:p:*"), [""; 0]);
}
