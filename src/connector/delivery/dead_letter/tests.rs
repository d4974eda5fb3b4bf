use std::sync::atomic::Ordering::Relaxed;

use super::*;
use crate::{
    broker::{conformance::Shorthand, engine::counting::Counting},
    connector::{
        Connector, ConnectorConfig, NodeParts, SeekTo,
        delivery::pull::Delivered,
        draft::Span,
        rig::{Rig, eventually, ids, texts},
    },
    model::{DeadLetterPolicy, RetryPolicy},
};

fn policy(topic: &TopicName) -> Option<DeadLetterPolicy> {
    Some(DeadLetterPolicy { dead_letter_topic: Some(topic.clone()), max_delivery_attempts: 5 })
}

/// Fails every delivery until the message no longer comes; answers the attempts that were seen.
async fn exhaust(rig: &Rig, sub: &SubscriptionName) -> Vec<u32> {
    let mut seen = Vec::new();
    for _ in 0..5 {
        let delivered = rig.pull_soon(sub).await;
        seen.push(delivered.delivery_attempt);
        rig.connector.modify_ack_deadline(sub, &[delivered.ack_id], 0).await.unwrap();
    }
    seen
}

/// Fails every delivery of a backlog of `count` messages, all at once.
async fn exhaust_all(rig: &Rig, sub: &SubscriptionName, count: usize) {
    for _ in 0..5 {
        let delivered = rig.connector.pull(sub, 1000, Duration::from_secs(20)).await.unwrap().messages;
        assert_eq!(delivered.len(), count);
        rig.connector.modify_ack_deadline(sub, &ids(&delivered), 0).await.unwrap();
    }
}

/// The dead letters that were forwarded, and those that went back to the subscription.
async fn counts(rig: &Rig, sub: &SubscriptionName) -> (u64, u64) {
    let state = rig.connector.delivery.state(&rig.connector.resources.subscription(sub).await.unwrap().queue);
    (state.meter.dead_lettered.load(Relaxed), state.meter.dead_letters_returned.load(Relaxed))
}

fn attributes(delivered: &Delivered) -> std::collections::BTreeMap<String, String> {
    EncodedMessage::scan_system(delivered.message.clone()).unwrap().attribute_map()
}

#[tokio::test]
async fn an_exhausted_message_moves_to_the_dead_letter_topic() {
    let rig = Rig::new().await;
    let dead = rig.topic("dead").await;
    let sub = rig.subscription("sub", |s| s.dead_letter_policy = policy(&dead)).await;
    let watch = rig.subscription_on("watch", "dead", |_| {}).await;
    rig.publish(&["poison"]).await;
    assert_eq!(exhaust(&rig, &sub).await, [1, 2, 3, 4, 5]);
    let forwarded = rig.pull_soon(&watch).await;
    assert_eq!(texts(std::slice::from_ref(&forwarded)), ["poison"]);
    let attributes = attributes(&forwarded);
    assert_eq!(attributes["CloudPubSubDeadLetterSourceDeliveryCount"], "5");
    assert_eq!(attributes["CloudPubSubDeadLetterSourceSubscription"], "sub");
    assert_eq!(attributes["CloudPubSubDeadLetterSourceSubscriptionProject"], "p1");
    eventually(|| async { rig.backlog(&sub).await == 0 }).await;
    assert_eq!(counts(&rig, &sub).await, (1, 0));
}

#[tokio::test]
async fn expiries_count_as_nacks_do() {
    let rig = Rig::new().await;
    let dead = rig.topic("dead").await;
    let sub = rig.subscription("sub", |s| s.dead_letter_policy = policy(&dead)).await;
    let watch = rig.subscription_on("watch", "dead", |_| {}).await;
    rig.publish(&["poison"]).await;
    for attempt in 1..=5 {
        assert_eq!(rig.pull_soon(&sub).await.delivery_attempt, attempt);
        rig.pass(Duration::from_secs(11));
    }
    assert_eq!(texts(&[rig.pull_soon(&watch).await]), ["poison"]);
}

#[tokio::test]
async fn without_its_topic_a_dead_letter_goes_on_cycling_until_there_is_one_again() {
    let rig = Rig::new().await;
    let dead = rig.topic("dead").await;
    let sub = rig.subscription("sub", |s| s.dead_letter_policy = policy(&dead)).await;
    rig.publish(&["poison"]).await;
    rig.delete_topic(&dead).await;
    exhaust(&rig, &sub).await;
    // Not lost: delivered once more.
    let again = rig.pull_soon(&sub).await;
    assert_eq!(again.delivery_attempt, 6);
    assert_eq!(counts(&rig, &sub).await.1, 1);
    let other = rig.topic("other").await;
    let watch = rig.subscription_on("watch", "other", |_| {}).await;
    rig.update(&sub, |s| s.dead_letter_policy = policy(&other)).await;
    rig.connector.modify_ack_deadline(&sub, &ids(&[again]), 0).await.unwrap();
    assert_eq!(texts(&[rig.pull_soon(&watch).await]), ["poison"]);
    eventually(|| async { rig.backlog(&sub).await == 0 }).await;
}

#[tokio::test]
async fn a_dead_letter_topic_may_be_the_subscriptions_own_topic() {
    let rig = Rig::new().await;
    let own = TopicName::new("p1", "topic").unwrap();
    let sub = rig.subscription("sub", |s| s.dead_letter_policy = policy(&own)).await;
    rig.publish(&["loop"]).await;
    for round in 1..=2 {
        assert_eq!(exhaust(&rig, &sub).await, [1, 2, 3, 4, 5]);
        eventually(|| async { counts(&rig, &sub).await.0 == round }).await;
    }
    assert_eq!(attributes(&rig.pull_soon(&sub).await).len(), 4);
}

#[tokio::test]
async fn many_dead_letters_are_forwarded_in_their_order() {
    let rig = Rig::new().await;
    let dead = rig.topic("dead").await;
    let sub = rig.subscription("sub", |s| s.dead_letter_policy = policy(&dead)).await;
    let watch = rig.subscription_on("watch", "dead", |_| {}).await;
    let names: Vec<String> = (0..100).map(|n| format!("{n:03}")).collect();
    rig.publish(&names.iter().map(String::as_str).collect::<Vec<_>>()).await;
    exhaust_all(&rig, &sub, 100).await;
    eventually(|| async { rig.backlog(&sub).await == 0 }).await;
    assert_eq!(rig.texts(&watch).await, names);
}

#[tokio::test]
async fn a_nearly_full_broker_gets_the_dead_letters_in_small_batches() {
    let rig = Rig::new().await;
    let dead = rig.topic("dead").await;
    let sub = rig.subscription("sub", |s| s.dead_letter_policy = policy(&dead)).await;
    let watch = rig.subscription_on("watch", "dead", |_| {}).await;

    rig.connector.supervisor.abort_all();
    rig.publish(&["poison"; 3 * BATCH]).await;
    exhaust_all(&rig, &sub, 3 * BATCH).await;

    let nearly_full = Counting::new(rig.broker.clone());
    nearly_full.max_append.set(BATCH).unwrap();
    let config = ConnectorConfig { node_id: "n2".into(), ..ConnectorConfig::default() };
    let node = Connector::start(nearly_full, config, NodeParts::default()).await.unwrap();

    // The rejected batch stays held for a while.
    let state = node.delivery.state(&node.resources.subscription(&sub).await.unwrap().queue);
    eventually(|| async {
        if state.meter.dead_lettered.load(Relaxed) == 0 {
            rig.pass(Duration::from_millis(100));
        }
        rig.backlog(&sub).await == 0
    })
    .await;
    assert_eq!(rig.texts(&watch).await.len(), 3 * BATCH);
}

#[tokio::test]
async fn dead_letters_left_by_another_node_are_found_at_the_start() {
    let rig = Rig::new().await;
    let dead = rig.topic("dead").await;
    let retry = RetryPolicy { minimum_backoff_ms: 0, maximum_backoff_ms: 0 };
    let sub = rig.subscription("sub", |s| (s.dead_letter_policy, s.retry_policy) = (policy(&dead), Some(retry))).await;
    let watch = rig.subscription_on("watch", "dead", |_| {}).await;
    rig.publish(&["poison"]).await;
    // The node stops forwarding and goes on with the rest.
    rig.connector.delivery.draining.cancel();
    eventually(|| async { rig.connector.delivery.tasks.is_empty() }).await;
    exhaust(&rig, &sub).await;
    assert_eq!(rig.backlog(&sub).await, 1);
    let other = rig.node("n2", |_| {}).await;
    let forwarded = other.pull(&watch, 1, Duration::from_secs(20)).await.unwrap().messages;
    assert_eq!(texts(&forwarded), ["poison"]);
}

/// Returns a subscription with the dead letters `held`, which a failed node has taken, and `pending`. The second subscription
/// reads the dead-letter topic.
async fn dead_letters_of_a_failed_node(rig: &Rig) -> (SubscriptionName, SubscriptionName) {
    let dead = rig.topic("dead").await;
    let sub = rig.subscription("sub", |s| s.dead_letter_policy = policy(&dead)).await;
    let watch = rig.subscription_on("watch", "dead", |_| {}).await;

    // Without the background forwarder, dead letters stay pending.
    rig.connector.supervisor.abort_all();
    for text in ["held", "pending"] {
        rig.publish(&[text]).await;
        exhaust(rig, &sub).await;
    }

    let queue = rig.connector.resources.subscription(&sub).await.unwrap().queue.clone();
    assert_eq!(rig.connector.node.broker.dead_letters(&queue, 1, HOLD).await.unwrap().len(), 1);
    (sub, watch)
}

#[tokio::test]
async fn a_seek_first_forwards_pending_dead_letters_even_those_of_a_failed_node() {
    let rig = Rig::new().await;
    let (sub, watch) = dead_letters_of_a_failed_node(&rig).await;

    let purge = rig.connector.seek(&sub, Some(SeekTo::Time(Span::seconds(4_000_000_000))));
    let hold_expires = async {
        eventually(|| async { rig.backlog(&watch).await == 1 }).await;
        rig.pass(HOLD);
    };
    tokio::join!(purge, hold_expires).0.unwrap();
    assert_eq!(rig.texts(&watch).await, ["pending", "held"]);
    assert_eq!(rig.backlog(&sub).await, 0);
}

#[tokio::test]
async fn a_seek_waits_for_the_dead_letters_of_a_failed_node_while_other_messages_fail() {
    let rig = Rig::new().await;
    let (sub, watch) = dead_letters_of_a_failed_node(&rig).await;

    let purge = rig.connector.seek(&sub, Some(SeekTo::Time(Span::seconds(4_000_000_000))));
    let meanwhile = async {
        eventually(|| async { rig.backlog(&watch).await == 1 }).await;
        rig.publish(&["later"]).await;
        exhaust(&rig, &sub).await;
        eventually(|| async { counts(&rig, &sub).await.0 == 2 && rig.backlog(&sub).await <= 1 }).await;
        rig.pass(HOLD);
    };
    tokio::join!(purge, meanwhile).0.unwrap();

    assert_eq!(rig.texts(&watch).await, ["pending", "later", "held"]);
}

#[tokio::test]
async fn a_seek_does_not_wait_for_messages_that_fail_after_it_began() {
    let rig = Rig::new().await;
    let dead = rig.topic("dead").await;
    let sub = rig.subscription("sub", |s| s.dead_letter_policy = policy(&dead)).await;
    let queue = rig.connector.resources.subscription(&sub).await.unwrap().queue.clone();

    // The test plays the forwarder of another node.
    rig.connector.supervisor.abort_all();
    let fail_and_take = async |text: &str| {
        rig.publish(&[text]).await;
        exhaust(&rig, &sub).await;
        rig.connector.node.broker.dead_letters(&queue, 1, HOLD).await.unwrap().remove(0).token
    };
    let earlier = fail_and_take("earlier").await;
    rig.publish(&["pending"]).await;
    exhaust(&rig, &sub).await;

    let mut purge = Box::pin(rig.connector.seek(&sub, Some(SeekTo::Time(Span::seconds(4_000_000_000)))));
    tokio::select! {
        ended = &mut purge => panic!("the seek did not wait for the earlier dead letter: {ended:?}"),
        () = eventually(|| async { counts(&rig, &sub).await.0 == 1 && rig.backlog(&sub).await == 1 }) => {}
    }

    // The clock stands still, so this hold never ends.
    fail_and_take("later").await;
    rig.connector.node.broker.settle_dead_letters(&queue, &[earlier], true).await.unwrap();
    purge.await.unwrap();
    assert_eq!(rig.backlog(&sub).await, 0);
}

#[tokio::test]
async fn a_dropped_batch_stays_held_and_an_unwritten_verdict_still_removes_it() {
    let rig = Rig::new().await;
    let dead = rig.topic("dead").await;
    let sub = rig.subscription("sub", |s| s.dead_letter_policy = policy(&dead)).await;
    rig.connector.supervisor.abort_all();
    rig.publish(&["poison"]).await;
    exhaust(&rig, &sub).await;
    let delivery = &rig.connector.delivery;
    let state = delivery.state(&rig.connector.resources.subscription(&sub).await.unwrap().queue);
    let take = async || {
        let letters = delivery.node.broker.take_dead_letters(&state.queue, BATCH, HOLD, Room::unlimited()).await.unwrap().value;
        LeaseBatch::of_dead_letters(&state, &FORWARDING, letters, u64::MAX, None)
    };

    let dropped = take().await;
    assert_eq!(dropped.messages.len(), 1);
    drop(dropped);
    state.write_pending(0).await.unwrap();
    assert!(take().await.is_empty() && rig.texts(&sub).await.is_empty());

    rig.pass(HOLD);
    drop(take().await.decide([Verdict::Forwarded]));
    eventually(|| async { rig.backlog(&sub).await == 0 }).await;
}
