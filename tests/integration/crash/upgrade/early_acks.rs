//! The release beside early acks, which it takes for leases that nobody extends.

use std::path::Path;

use landline::api::proto::pubsub::DeadLetterPolicy;

use super::{client, released_binary, start_node, stop};
use crate::fixture::{
    Api, Received, message,
    message::{Build, texts},
    node::binary,
    ports,
    postgres::Postgres,
    redis::Redis,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary; run tests/support/steps/upgrade"]
async fn redis() {
    let directory = tempfile::tempdir().unwrap();
    let server = Redis::start(directory.path());
    no_message_is_lost(&server.url(), directory.path(), true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary; run tests/support/steps/upgrade"]
async fn postgres() {
    let (directory, server) = (tempfile::tempdir().unwrap(), Postgres::start(""));
    no_message_is_lost(&server.url(), directory.path(), true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary; run tests/support/steps/upgrade"]
async fn embedded() {
    let directory = tempfile::tempdir().unwrap();
    no_message_is_lost(&format!("embedded:{}", directory.path().join("data").display()), directory.path(), false).await;
}

/// Returns a new subscription and its three outstanding messages, of which the last two are acknowledged.
async fn with_early_acks(api: &Api, id: &str) -> (String, Vec<Received>) {
    let (topic, dead_letter_topic) = (api.create_topic(id).await, api.create_topic(&format!("{id}-dead")).await);
    let subscription = api
        .create_subscription_with(id, &topic, |s| {
            (s.enable_message_ordering, s.ack_deadline_seconds) = (true, 600);
            s.dead_letter_policy = Some(DeadLetterPolicy { dead_letter_topic, max_delivery_attempts: 5 });
        })
        .await;
    api.publish(&topic, ["1", "2", "3"].map(|text| message(text).key("k"))).await;

    let received = api.pull(&subscription, 3).await;
    api.ack(&subscription, &received[1..]).await;
    (subscription, received)
}

async fn take_all(api: &Api, subscription: &str, expected: &[&str]) {
    for expected in expected {
        assert_eq!(api.take(subscription).await.text(), *expected);
    }
}

async fn no_message_is_lost(url: &str, directory: &Path, is_shared: bool) {
    let start = async |binary: &str| start_node(binary, url, ports::reserve(), directory).await;
    let new_node = start(&binary()).await;
    let new = client(&new_node).await;

    let old_node = if is_shared { Some(start(&released_binary()).await) } else { None };
    if let Some(old_node) = &old_node {
        let old = client(old_node).await;
        let (subscription, received) = with_early_acks(&new, "nacked-on-old").await;
        old.nack(&subscription, &received[..1]).await;
        take_all(&new, &subscription, &["1", "2", "3"]).await;

        let (subscription, received) = with_early_acks(&new, "nacked-on-new").await;
        assert!(old.pull_now(&subscription, 3).await.is_empty());
        new.nack(&subscription, &received[..1]).await;
        take_all(&old, &subscription, &["1", "2", "3"]).await;
    }

    let (failing, failed) = with_early_acks(&new, "fails-after-rollback").await;
    let (finishing, finished) = with_early_acks(&new, "finishes-after-rollback").await;
    stop(new_node);
    let old_node = match old_node {
        Some(node) => node,
        None => start(&released_binary()).await,
    };
    let old = client(&old_node).await;

    old.nack(&failing, &failed[..1]).await;
    take_all(&old, &failing, &["1", "2", "3"]).await;

    // The leases of early acks last for up to two minutes, on the release's real clock.
    old.ack(&finishing, &finished[..1]).await;
    assert_eq!(texts(&old.pull(&finishing, 2).await), ["2", "3"]);
}
