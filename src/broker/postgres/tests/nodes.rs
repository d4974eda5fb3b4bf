//! Several nodes on one database.

use std::collections::BTreeSet;

use futures::{FutureExt, future::join_all};

use super::*;
use crate::broker::conformance::Shorthand;

/// A publish, an ack and a record change on one node each reach a waiter on the other.
async fn changes_reach_the_other_node(mut a: Rig, b: &Rig) {
    let mut events = b.broker.events();
    let queue = a.queue(1, |_| {}).await;
    let created = Event::RecordChanged { kind: Kind::Subscription, name: "s1".into() };
    soon(async { while events.recv().await.unwrap() != created {} }).await;
    let session = b.session(&queue);
    session.woken().await;
    assert!(b.lease(&queue, &session, 5).await.is_empty());
    assert_eq!(b.backlog(&queue).await, 0);
    a.publish(&["m"]).await;
    soon(session.woken()).await;
    let leased = b.lease(&queue, &session, 5).await;
    assert_eq!(session.outstanding_messages(), 1);
    a.ack(&queue, &leased).await;
    eventually("the session is credited", async || (session.outstanding_messages(), session.outstanding_bytes()) == (0, 0)).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn notifications_wake_other_nodes_without_polling() {
    let url = format!("{}&poll_ms=65000", empty_schema());
    let a = Rig::on(&url).await;
    let b = a.peer(&url).await;
    eventually("the nodes have met", async || a.broker.node.notifications.has_peers() && b.broker.node.notifications.arrive())
        .await;
    changes_reach_the_other_node(a, &b).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn polling_wakes_other_nodes_behind_pgbouncer() {
    let server = Server::start("log_statement = all");
    let pooler = server.pgbouncer();
    let url = server::url(&[pooler.port]);
    let a = Rig::on(&url).await;
    let b = a.peer(&url).await;
    changes_reach_the_other_node(a, &b).await;
    assert!(!b.broker.node.database.get().await.unwrap().is_direct());
    assert!(!b.broker.capabilities().pipelines_stats);
    assert!(!server.log().contains("LISTEN"));
    b.peer(&format!("{url}?listen=on")).await;
    assert!(server.log().contains("LISTEN"));
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_reader_at_the_head_misses_nothing_that_concurrent_writers_commit() {
    let url = empty_schema();
    let mut rig = Rig::on(&url).await;
    let queue = rig.queue(1, |_| {}).await;
    let writers = join_all((0..4).map(|_| rig.peer(&url))).await;
    let write = join_all(writers.iter().enumerate().map(async |(writer, node)| {
        let mut published = Vec::new();
        for text in (0..50).map(|n| format!("{writer}-{n}")) {
            published.push((node.publish(&[&text]).await[0], text));
        }
        published
    }));
    let read = async {
        let mut received = Vec::new();
        while received.len() < 200 {
            received.extend(rig.consume(&queue).await);
        }
        received
    };
    let (published, received) = tokio::join!(write, soon(read));
    let by_id: BTreeSet<_> = published.into_iter().flatten().collect();
    assert_eq!(received, by_id.into_iter().map(|(_, text)| text).collect::<Vec<_>>());
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn publishes_that_wait_together_share_a_commit() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let queue = rig.queue(1, |_| {}).await;
    let route_version = rig.broker.route(&rig.topic).await.unwrap().version;
    let blocker = server.connect("landline").await;
    blocker.batch_execute("BEGIN; SELECT pg_advisory_xact_lock(landline.lock_key('topic', 1))").await.unwrap();
    let mut publishes: Vec<_> = (0..256)
        .map(|n| {
            let targets = vec![Target { queue: queue.clone(), filtered: vec![0; n % 2] }];
            let messages = vec![EncodedMessage::encode(format!("{n:2000}").as_bytes(), [], "")];
            rig.broker.append(Append::new(rig.topic.clone(), messages, targets, route_version))
        })
        .collect();
    assert!(publishes.iter_mut().all(|publish| publish.now_or_never().is_none()));
    drop(blocker);
    let ids: BTreeSet<_> = join_all(publishes).await.into_iter().flat_map(|appended| appended.unwrap().message_ids).collect();
    assert_eq!(ids.len(), 256);
    assert!(rig.broker.node.counters.publish_commits.load(Relaxed) <= 2);
    assert!(rig.consume(&queue).await.into_iter().eq((0..256).step_by(2).map(|n| format!("{n:2000}"))));
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_node_that_freezes_with_a_lock_loses_it() {
    let url = empty_schema();
    let mut rig = Rig::on(&url).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["m"]).await;
    let frozen = rig.peer(&url).await;
    let connection = frozen.broker.node.database.get().await.unwrap();
    journal::read(&connection, 1, journal::Revision::default(), 0, 0, true).await.unwrap();
    assert_eq!(rig.texts(&queue, 1).await, ["m"]);
    assert!(connection.commit().await.is_err());
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_lease_that_its_caller_dropped_is_released_uncounted() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["a", "b"]).await;
    let session = rig.session(&queue);
    let grant = rig.broker.node.call(&queue, |reply| Call::Lease(lease_request(&queue, &session, 2), reply)).await.unwrap();
    assert_eq!(session.outstanding_messages(), 2);
    drop(grant);
    let again: Vec<_> = rig.pull(&queue, 2).await.iter().map(|leased| (text(leased), leased.token.attempt)).collect();
    assert_eq!(again, [("a".into(), 1), ("b".into(), 1)]);
    assert_eq!(session.outstanding_messages(), 0);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn an_outdated_record_is_rejected_on_any_node() {
    let url = empty_schema();
    let mut a = Rig::on(&url).await;
    let (b, queue) = (a.peer(&url).await, a.queue(1, |_| {}).await);
    let request = Demand { record_version: a.versions[&1], ..lease_request(&queue, &b.session(&queue), 1) };
    assert!(b.broker.leased(request.clone()).await.is_ok());
    a.queue(1, |config| config.exactly_once = true).await;
    assert_eq!(b.broker.leased(request).await.map(drop), Err(EngineError::Stale));
    let again = change(Kind::Subscription, "s1", Expect::Absent, true, Effect::OpenQueue(a.config(2)));
    assert_eq!(b.change(again).await, Err(EngineError::Conflict(a.versions[&1])));
    assert_eq!(b.broker.route(&b.topic).await.unwrap().subscriptions.len(), 1);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn setting_the_clock_back_does_not_lengthen_leases() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["m"]).await;
    rig.pull(&queue, 1).await;
    rig.clock.fetch_sub(3_600_000, Relaxed);
    assert!(rig.pull(&queue, 1).await.is_empty());
    rig.pass(10_050);
    assert_eq!(rig.texts(&queue, 1).await, ["m"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_waiting_stream_does_not_split_the_batches_of_a_key_that_it_cannot_get() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |config| config.ordered = true).await;
    rig.publish_keyed(&[("m", "only"); 300]).await;
    let (owner, other) = (rig.session(&queue), rig.session(&queue));
    let first = rig.lease(&queue, &owner, 100).await;
    assert!(rig.lease(&queue, &other, 100).await.is_empty());
    assert_eq!(rig.lease(&queue, &owner, 100).await.len(), 100);
    assert_eq!(first.len(), 100);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn polls_cover_any_number_of_queues_within_ten_seconds() {
    let rig = Rig::new().await;
    let node = &rig.broker.node;
    node.stop.cancel();
    (1..=100_000).for_each(|queue| node.workers.watch(queue, Some(1)));
    let (interval, queues) = node.poll_pace();
    assert!(interval * 100_000_u32.div_ceil(queues as u32) <= Duration::from_secs(10));
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn the_monitor_runs_again_after_a_panic_and_reports_that_changes_were_missed() {
    let url = empty_schema();
    let writer = Rig::on(&url).await;
    let reader = writer.peer(&url).await;

    for name in ["first", "second"] {
        let write = async {
            writer.change(change(Kind::System, name, Expect::Absent, true, Effect::None)).await.unwrap();
        };
        reader.recovers_from(async || conformance::panics::panic_at_next_event(&*reader.broker, write).await).await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn without_notifications_a_stream_finds_acks_on_another_node_before_the_next_poll() {
    let url = format!("{}&poll_ms=65000&listen=off", empty_schema());
    let mut delivering = Rig::on(&url).await;
    let acking = delivering.peer(&url).await;
    let queue = delivering.queue(1, |_| {}).await;
    delivering.publish(&["m"; 10]).await;
    let session = delivering.session(&queue);

    // This read stands in for the poll that finds the first ack.
    acking.ack(&queue, &delivering.lease_as_stream(&queue, &session, 1).await).await;
    assert_eq!(delivering.backlog(&queue).await, 9);

    for _ in 0..5 {
        let leased = delivering.lease_as_stream(&queue, &session, 1).await;
        assert_eq!(session.outstanding_messages(), 1);

        acking.ack(&queue, &leased).await;
        eventually("the session is credited", async || session.outstanding_messages() == 0).await;
    }
}
