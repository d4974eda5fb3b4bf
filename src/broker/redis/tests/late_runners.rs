//! An operation runs twice, or is overtaken, and its first runner resumes afterwards.

use super::{proxy::Proxy, server::Server, *};

/// Two nodes without background tasks. The requests of `late` go through the proxy.
struct Race {
    server: Server,
    proxy: Proxy,
    late: Arc<Redis>,
    rig: Rig,
}

impl Race {
    async fn new() -> Self {
        let server = Server::start(&[]);
        let proxy = Proxy::start(server.port);
        let rig = quiet_rig(&server, None).await;
        let late = quiet_node(&proxy.url(), &rig.clock).await;
        Self { server, proxy, late, rig }
    }
}

/// Completes the pending change of a record, as any other change of it does first.
async fn take_over(rig: &Rig, kind: Kind, name: &str) {
    let create = rig.change(change(kind, name, Expect::Absent, true, Effect::None)).await;
    assert!(matches!(create, Err(EngineError::Conflict(_))), "{create:?}");
}

async fn next_change(rig: &Rig, kind: Kind, name: &str, effect: Effect) -> Change {
    let expect = rig.broker.get(kind, name).await.unwrap().map_or(Expect::Absent, |record| Expect::Version(record.version));
    change(kind, name, expect, !matches!(effect, Effect::CloseQueue(_) | Effect::DropSnapshot { .. }), effect)
}

async fn apply(rig: &Rig, kind: Kind, name: &str, effect: Effect) {
    rig.change(next_change(rig, kind, name, effect).await).await.unwrap();
}

fn take_snapshot(queue: &QueueRef) -> Change {
    change(Kind::Snapshot, "snapshot9", Expect::Absent, true, Effect::TakeSnapshot { snapshot: 9, queue: queue.clone() })
}

async fn drop_snapshot(rig: &Rig) {
    apply(rig, Kind::Snapshot, "snapshot9", Effect::DropSnapshot { snapshot: 9, topic: rig.topic.clone() }).await;
}

fn keys_like(server: &Server, pattern: &str) -> Vec<String> {
    server.command(0, &["KEYS", pattern])
}

fn delete_like(server: &Server, pattern: &str) {
    keys_like(server, pattern).iter().for_each(|key| server.command(0, &["DEL", key]));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_late_create_does_not_take_the_messages_of_its_successor() {
    for step in ["landline_permit", "landline_open_queue", "landline_attach"] {
        let Race { server: _server, proxy, late, rig } = Race::new().await;
        let create = next_change(&rig, Kind::Subscription, "s1", Effect::OpenQueue(rig.config(1))).await;
        let recreate = async {
            take_over(&rig, Kind::Subscription, "s1").await;
            apply(&rig, Kind::Subscription, "s1", Effect::CloseQueue(rig.config(1).queue)).await;
            apply(&rig, Kind::Subscription, "s1", Effect::OpenQueue(rig.config(2))).await;
        };
        proxy.overtake(step, late.change(create), recreate).await.unwrap();

        assert_eq!(rig.broker.route(&rig.topic).await.unwrap().subscriptions[0].incarnation, 2, "{step}");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_late_update_does_not_restore_a_shorter_retention() {
    for (kind, name, step) in [(Kind::Subscription, "s1", "landline_open_queue"), (Kind::Topic, "topic", "landline_open_topic")] {
        let Race { server: _server, proxy, late, mut rig } = Race::new().await;
        let queue = rig.queue(1, |_| {}).await;
        let retain = |retention_ms| match kind {
            Kind::Topic => Effect::OpenTopic(TopicConfig { topic: rig.topic.clone(), retention_ms: Some(retention_ms) }),
            _ => Effect::OpenQueue(QueueConfig { retention_ms, retain_acked: true, ..rig.config(1) }),
        };
        let shorten = next_change(&rig, kind, name, retain(1000)).await;
        let lengthen = async {
            take_over(&rig, kind, name).await;
            apply(&rig, kind, name, retain(600_000)).await;
        };
        proxy.overtake(step, late.change(shorten), lengthen).await.unwrap();

        rig.publish(&["m"]).await;
        rig.ack(&queue, &rig.pull(&queue, 1).await).await;
        rig.pass(2000);
        rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
        assert_eq!(rig.texts(&queue, 5).await, ["m"], "{step}");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_late_run_does_not_change_a_complete_snapshot() {
    for step in ["landline_open_snapshot", "landline_clear_snapshot", "landline_add_to_snapshot", "landline_seal_snapshot"] {
        let Race { server, proxy, late, mut rig } = Race::new().await;
        let queue = rig.queue(1, |_| {}).await;
        rig.publish(&["m"]).await;
        let complete_and_consume = async {
            // The lock expires.
            delete_like(&server, "*:sl:9");
            take_over(&rig, Kind::Snapshot, "snapshot9").await;
            rig.ack(&queue, &rig.pull(&queue, 1).await).await;
        };
        proxy.overtake(step, late.change(take_snapshot(&queue)), complete_and_consume).await.unwrap();

        assert_eq!(server.payloads().len(), 1, "{step}");
        rig.broker.seek(&queue, SeekTarget::Snapshot(9), None).await.unwrap();
        assert_eq!(rig.texts(&queue, 5).await, ["m"], "{step}");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_snapshot_whose_copies_are_lost_is_taken_again() {
    let Race { server, proxy, late, mut rig } = Race::new().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["m"]).await;
    let lose = async { delete_like(&server, "*:sn:9") };
    proxy.overtake("landline_seal_snapshot", late.change(take_snapshot(&queue)), lose).await.unwrap();

    rig.broker.seek(&queue, SeekTarget::Snapshot(9), None).await.unwrap();
    assert_eq!(rig.texts(&queue, 5).await, ["m"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_late_run_does_not_revive_a_deleted_snapshot() {
    let Race { server, proxy, late, mut rig } = Race::new().await;
    let queue = rig.queue(1, |_| {}).await;
    let complete_and_delete = async {
        take_over(&rig, Kind::Snapshot, "snapshot9").await;
        drop_snapshot(&rig).await;
    };
    proxy.overtake("landline_open_snapshot", late.change(take_snapshot(&queue)), complete_and_delete).await.unwrap_err();

    rig.publish(&["m"]).await;
    assert_eq!(server.payloads().len(), 1, "the topic keeps messages for the snapshot");
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_seek_that_loses_its_snapshot_or_plan_changes_nothing() {
    for (step, lost) in [("XRANGE", "snapshot"), ("landline_seek_part", "plan"), ("landline_seek_part", "reference")] {
        let Race { server, proxy, late, mut rig } = Race::new().await;
        let queue = rig.queue(1, |_| {}).await;
        rig.publish(&["acknowledged"]).await;
        rig.publish(&["backlog"]).await;
        rig.snapshot(9, &queue).await;
        rig.ack(&queue, &rig.pull(&queue, 1).await).await;

        let lose = async {
            match lost {
                "snapshot" => drop_snapshot(&rig).await,
                "plan" => delete_like(&server, "*:sg:*"),
                _ => server.command(0, &["HDEL", server.keys("*:ph:*").iter().min().unwrap(), "1"]),
            }
        };
        let sought = proxy.overtake(step, late.seek(&queue, SeekTarget::Snapshot(9), None), lose).await;

        assert!(sought.is_err(), "{lost}");
        assert_eq!(rig.texts(&queue, 5).await, ["backlog"], "{lost}");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_purge_that_arrives_after_its_retry_removes_nothing() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |_| {}).await;
    let node = &rig.broker.node;
    let view = node.queues.view(&queue).await.unwrap();
    let purge = async |barrier| {
        node.executor.write(&view.key, calls::SeekTime { time_ms: 2 * START_MS, from: 0, barrier }).await.unwrap().value
    };
    let calls::SeekOutcome::Continue(calls::SeekPosition { barrier, .. }) = purge(0).await else { panic!("no barrier") };

    rig.broker.seek(&queue, SeekTarget::Time(2 * START_MS), None).await.unwrap();
    rig.publish(&["later"]).await;
    purge(barrier).await;

    assert_eq!(rig.texts(&queue, 5).await, ["later"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_seek_to_a_snapshot_that_an_earlier_release_has_erased_is_rejected() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["m"]).await;
    rig.snapshot(9, &queue).await;
    delete_like(&server, "*:sn:9");

    rig.broker.seek(&queue, SeekTarget::Snapshot(9), None).await.unwrap_err();
    assert_eq!(rig.texts(&queue, 5).await, ["m"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn the_turn_of_an_abandoned_seek_passes_to_the_first_call_of_the_next() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let queue = rig.queue(1, |_| {}).await;
    let node = &rig.broker.node;
    let view = node.queues.view(&queue).await.unwrap();
    node.seeking.pin_index(&view, "s1", None, None).await.unwrap();
    rig.pass(10_000);

    let before = nodes::function_calls(&server);
    node.seeking.pin_index(&view, "s2", None, None).await.unwrap();
    assert_eq!(nodes::function_calls(&server) - before, 1);
}
