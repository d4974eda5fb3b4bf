//! Streams: what a delivery costs, and what becomes of messages that are leased with their publish.

use std::sync::atomic::Ordering;

use super::{
    nodes::{function_calls, second},
    proxy::Proxy,
    server::Server,
    *,
};
use crate::broker::conformance::wait::SOON;
use crate::broker::{
    AckOrder, LeaseMode, Urgency,
    conformance::{Shorthand, stream_demand},
};

/// A stream that has found its queue empty.
pub async fn stream(rig: &Rig, queue: &QueueRef, window: usize) -> Arc<Session> {
    let session = rig.session(queue);
    session.woken().await;
    assert!(rig.lease_as_stream(queue, &session, window).await.is_empty());
    session
}

/// Waits for messages as a stream does.
pub async fn receive(rig: &Rig, queue: &QueueRef, session: &Arc<Session>, window: usize) -> Vec<Leased> {
    loop {
        let leased = rig.lease_as_stream(queue, session, window).await;
        if !leased.is_empty() {
            return leased;
        }
        tokio::time::timeout(SOON, session.woken()).await.expect("the stream was not woken");
    }
}

/// A node whose only background task receives notifications, so that Redis sees only the test's own calls.
pub async fn listening(rig: Rig) -> Rig {
    tokio::spawn(rig.broker.node.maintenance.clone().run_channel());
    eventually("the subscription", async || rig.broker.node.maintenance.channel.opened.load(Ordering::Acquire) > 0).await;
    // The node registers itself next, on the same connection.
    rig.broker.ready().await.unwrap();
    rig
}

async fn outstanding(rig: &Rig, queue: &QueueRef) -> u64 {
    rig.broker.stats(queue).await.unwrap().outstanding_messages
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_publish_to_waiting_streams_costs_one_call_and_one_for_each_ack() {
    let server = Server::start(&[]);
    let mut rig = listening(quiet_rig(&server, None).await).await;
    let mut streams = Vec::new();
    for (number, ordered, exactly_once) in [(1, false, false), (2, true, false), (3, false, true)] {
        let queue = rig.queue(number, |c| (c.ordered, c.exactly_once) = (ordered, exactly_once)).await;
        streams.push((stream(&rig, &queue, 1000).await, queue));
    }
    let route_version = rig.broker.route(&rig.topic).await.unwrap().version;
    let targets: Vec<_> = streams.iter().map(|(_, queue)| Target { queue: queue.clone(), filtered: Vec::new() }).collect();
    let before = function_calls(&server);
    for number in 0..10 {
        let messages = vec![EncodedMessage::encode(number.to_string().as_bytes(), [], "key")];
        rig.broker.append(Append::new(rig.topic.clone(), messages, targets.clone(), route_version)).await.unwrap();
        for (session, queue) in &streams {
            let leased = receive(&rig, queue, session, 1000).await;
            assert_eq!(leased.iter().map(text).collect::<Vec<_>>(), [number.to_string()]);
            assert!(rig.lease_as_stream(queue, session, 999).await.is_empty());
            assert_eq!(rig.ack(queue, &leased).await, [Outcome::Done]);
            if queue.incarnation < 3 {
                assert_eq!(rig.modify(queue, &leased, 10_000).await, [Outcome::Done]);
            }
            assert!(rig.lease_as_stream(queue, session, 1000).await.is_empty());
        }
    }
    assert_eq!(function_calls(&server) - before, 10 * (1 + 3));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn nothing_is_leased_in_advance_to_a_session_that_forgoes_handoffs() {
    let server = Server::start(&[]);
    let mut rig = listening(quiet_rig(&server, None).await).await;
    let queue = rig.queue(1, |_| {}).await;
    let session = rig.session(&queue);
    let demand = Demand { mode: LeaseMode::Streaming, ..lease_request(&queue, &session, 10) };
    session.woken().await;
    assert!(rig.broker.leased(demand).await.unwrap().is_empty());
    rig.publish(&["a"]).await;
    assert_eq!(outstanding(&rig, &queue).await, 0);
    assert_eq!(receive(&rig, &queue, &session, 10).await.len(), 1);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_withdrawal_does_not_release_transferred_messages() {
    let server = Server::start(&[]);
    let mut rig = listening(quiet_rig(&server, None).await).await;
    let queue = rig.queue(1, |_| {}).await;
    let (new, _) = rig.client_session(&queue, "worker").await;
    new.woken().await;
    assert!(rig.lease_as_stream(&queue, &new, 10).await.is_empty());
    rig.publish(&["handed off"]).await;
    assert_eq!(outstanding(&rig, &queue).await, 1);

    // This message is too large for a handoff, so another node can lease it while the request stands.
    rig.publish(&[&"x".repeat(20_000)]).await;
    let other = second(&rig, &server.url(0)).await;
    let (old, _) = other.client_session(&queue, "worker").await;
    let leased = other.lease(&queue, &old, 10).await;
    assert_eq!(other.modify(&queue, &leased, 60_000).await.len(), 1);
    other.broker.detach(&queue, &old);

    assert!(rig.broker.transfer_leases(&queue, old.id, &new).await.unwrap());
    assert_eq!(rig.lease(&queue, &new, 10).await.iter().map(text).collect::<Vec<_>>(), ["handed off"]);
    assert_eq!(new.outstanding_messages(), 2);
}

/// Requests that the node has sent to Redis.
fn round_trips(rig: &Rig) -> u64 {
    let metrics = rig.broker.metrics().into_iter().map(|measure| measure.value);
    metrics.map(|value| if let crate::broker::MetricValue::Histogram(view) = value { view.buckets.iter().sum() } else { 0 }).sum()
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn acks_of_idle_streams_share_a_round_trip_and_fail_separately() {
    let server = Server::start(&[]);
    let mut rig = listening(quiet_rig(&server, None).await).await;
    let mut streams = Vec::new();
    for number in 1..=20 {
        let queue = rig.queue(number, |_| {}).await;
        streams.push((stream(&rig, &queue, 10).await, queue));
    }
    rig.publish(&["m"]).await;
    let mut held = Vec::new();
    for (session, queue) in &streams {
        held.push((queue, conformance::tokens(&receive(&rig, queue, session, 10).await)));
        assert!(rig.lease_as_stream(queue, session, 9).await.is_empty());
    }
    let _: String = server.command(0, &["SET", "gcp.sub.{p/s7}:7:ch", "foreign"]);
    let before = round_trips(&rig);
    let calls_before = function_calls(&server);
    let acks = held.iter().map(|(queue, tokens)| rig.broker.acknowledge(queue, tokens, AckOrder::Any, Urgency::CanWait));
    for (number, result) in (1..).zip(futures::future::join_all(acks).await) {
        assert_eq!(result.is_ok(), number != 7, "{number}: {result:?}");
    }
    // The first ack, the batch, and the ack that failed in it. A stall of this process can add one.
    let trips = round_trips(&rig) - before;
    assert!(trips <= 5, "20 acks took {trips} round trips");
    assert_eq!(function_calls(&server) - calls_before, trips);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn batched_acks_succeed_or_fail_independently_also_on_a_full_redis() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let mut queues = Vec::new();
    for number in 1..=8 {
        queues.push(rig.queue(number, |_| {}).await);
    }
    rig.publish(&["a", "b"]).await;
    let mut held = Vec::new();
    for queue in &queues {
        held.push((queue, conformance::tokens(&rig.pull(queue, 2).await)));
    }
    let _: String = server.command(0, &["SET", "gcp.sub.{p/s7}:7:ch", "foreign"]);

    for (round, is_full) in [false, true].into_iter().enumerate() {
        let _: String = server.command(0, &["CONFIG", "SET", "maxmemory", if is_full { "1" } else { "0" }]);
        let acks = held
            .iter()
            .map(|(queue, tokens)| rig.broker.acknowledge(queue, &tokens[round..=round], AckOrder::Any, Urgency::CanWait));
        let acks = futures::future::join_all(acks).await;

        for (queue, result) in queues.iter().zip(acks) {
            assert_eq!(result.is_ok(), queue.incarnation != 7, "{queue:?}: {result:?}");
        }
        assert_eq!(outstanding(&rig, &queues[4]).await, 1 - round as u64);
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_stream_on_another_node_gets_no_more_than_its_window_and_all_in_order() {
    let url = server::empty_database();
    let mut a = Rig::on(&url, None).await;
    let b = second(&a, &url).await;
    let queue = a.queue(1, |c| c.ordered = true).await;
    let session = stream(&b, &queue, 3).await;
    let texts: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    for text in &texts {
        a.publish_keyed(&[(text, "key")]).await;
    }
    assert!(outstanding(&a, &queue).await <= 3);
    let mut received = Vec::new();
    while received.len() < texts.len() {
        let leased = receive(&b, &queue, &session, 3).await;
        assert!(leased.len() <= 3 && leased.iter().all(|leased| leased.token.attempt == 1));
        received.extend(leased.iter().map(text));
        a.ack(&queue, &leased).await;
    }
    assert_eq!(received, texts);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn messages_that_a_stream_does_not_take_go_to_others_uncounted() {
    for stops in [false, true] {
        let url = server::empty_database();
        let mut a = Rig::on(&url, None).await;
        let b = second(&a, &url).await;
        eventually("the subscription", async || b.broker.node.maintenance.channel.opened.load(Ordering::Acquire) > 0).await;
        let queue = a.queue(1, |c| c.max_delivery_attempts = Some(5)).await;
        let session = stream(&b, &queue, 10).await;
        a.publish(&["m"]).await;
        if stops {
            b.broker.detach(&queue, &session);
            b.broker.close().await;
        }
        let leased = receive(&a, &queue, &a.session(&queue), 10).await;
        assert_eq!((leased[0].token.attempt, leased[0].delivery_attempt), (1, 1));
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_node_that_was_paused_does_not_deliver_a_message_whose_lease_is_over() {
    let server = Server::start(&[]);
    let mut rig = listening(quiet_rig(&server, None).await).await;
    let queue = rig.queue(1, |c| c.exactly_once = true).await;
    let session = stream(&rig, &queue, 10).await;
    rig.publish(&["m"]).await;
    session.woken().await;
    rig.pass(20_000);
    let leased = receive(&rig, &queue, &session, 10).await;
    assert_eq!(rig.ack(&queue, &leased).await, [Outcome::Done]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_lost_notification_does_not_reorder_or_lose_messages() {
    let server = Server::start(&[]);
    let proxy = Proxy::start(server.port);
    let mut a = Rig::on(&server.url(0), None).await;
    let b = second(&a, &proxy.url()).await;
    eventually("the subscription", async || b.broker.node.maintenance.channel.opened.load(Ordering::Acquire) > 0).await;
    let queue = a.queue(1, |c| c.ordered = true).await;
    let session = stream(&b, &queue, 10).await;
    proxy.lose_notices(true);
    a.publish_keyed(&[("first", "key")]).await;
    eventually("the loss", async || proxy.lost() > 0).await;
    proxy.lose_notices(false);
    a.publish_keyed(&[("second", "key")]).await;
    let leased = receive(&b, &queue, &session, 10).await;
    assert_eq!((text(&leased[0]).as_str(), leased[0].token.attempt), ("first", 1));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_new_stream_finds_messages_whose_notification_was_lost_while_there_was_no_stream() {
    let server = Server::start(&[]);
    // This node receives no notifications.
    let mut deaf = quiet_rig(&server, None).await;
    let queue = deaf.queue(1, |_| {}).await;
    let publisher = second(&deaf, &server.url(0)).await;
    deaf.broker.detach(&queue, &stream(&deaf, &queue, 10).await);
    deaf.broker.node.leasing.finish_withdrawals().await;
    publisher.publish(&["m"]).await;
    let leased = deaf.lease_as_stream(&queue, &deaf.session(&queue), 10).await;
    assert_eq!(leased.iter().map(text).collect::<Vec<_>>(), ["m"]);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn nothing_is_leased_to_a_node_that_is_gone_or_has_an_outdated_subscription() {
    for is_gone in [true, false] {
        let server = Server::start(&[]);
        let mut rig = quiet_rig(&server, None).await;
        if !is_gone {
            rig = listening(rig).await;
        }
        let queue = rig.queue(1, |_| {}).await;
        let session = rig.session(&queue);
        rig.broker.leased(Demand { record_version: rig.versions[&1], ..stream_demand(&queue, &session, 5) }).await.unwrap();
        if !is_gone {
            rig.queue(1, |c| c.exactly_once = true).await;
        }
        rig.publish(&["m"]).await;
        assert_eq!(outstanding(&rig, &queue).await, 0);
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_node_that_stops_claiming_is_given_one_second_of_messages() {
    let server = Server::start(&[]);
    let mut rig = listening(quiet_rig(&server, None).await).await;
    let queue = rig.queue(1, |_| {}).await;
    stream(&rig, &queue, 1000).await;
    for _ in 0..5 {
        rig.publish(&["m"]).await;
        rig.pass(600);
    }
    assert_eq!(outstanding(&rig, &queue).await, 2);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_message_in_its_cooldown_is_skipped_and_offered_to_another_stream() {
    for ordered in [false, true] {
        let server = Server::start(&[]);
        let mut rig = listening(quiet_rig(&server, None).await).await;
        let queue = rig.queue(1, |c| c.ordered = ordered).await;
        let session = stream(&rig, &queue, 10).await;
        rig.publish_keyed(&[("a", "key"), ("b", "key")]).await;
        let leased = receive(&rig, &queue, &session, 10).await;
        let demand = stream_demand(&queue, &session, 10);
        demand.cooldown.record_delivery(&leased);
        assert!(rig.broker.leased(demand.clone()).await.unwrap().is_empty());
        let other = stream(&rig, &queue, 10).await;
        rig.modify(&queue, &leased, 0).await;
        // The cooldown begins with this request, before it is sent.
        assert!(rig.broker.leased(demand.clone()).await.unwrap().is_empty());
        assert!(demand.cooldown.take_deferred());
        tokio::time::timeout(SOON, other.woken()).await.unwrap();
        assert_eq!(rig.lease_as_stream(&queue, &other, 10).await.iter().map(text).collect::<Vec<_>>(), ["a", "b"]);
    }
}
