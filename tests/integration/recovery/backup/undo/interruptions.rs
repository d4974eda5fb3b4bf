//! A node is killed while it restores the ordered backlogs of a topic.

use std::process::Stdio;

use serde_json::json;
use tempfile::NamedTempFile;
use tonic::Code;

use super::{
    accidents::{consume, metric},
    get, landline, listed, restored, start, subscribe, succeeds, undo, with_window,
};
use crate::{
    fixture::{Api, Backend, Fixture, api::publish_request, eventually, message, message::Build, wait::SOON},
    for_durable_backends, for_one_backend,
};

for_durable_backends!(the_topic_stays_closed_until_every_backlog_is_back);
for_one_backend!(discarding_the_change_opens_the_topic);

const BACKLOG: u32 = 5000;
const SUBSCRIPTIONS: [&str; 2] = ["billing", "shipping"];
const IS_INCOMPLETE: &str = r#"landline_topic_incomplete{project_id="shop",topic_id="orders"}"#;

/// Starts again in the rare case that the undo has ended before the kill.
async fn interrupted_undo(backend: Backend) -> (Fixture, Api, NamedTempFile) {
    loop {
        let (mut fixture, api, password) = with_window(backend, "1h").await;
        let orders = api.create_topic("orders").await;
        for id in SUBSCRIPTIONS {
            subscribe(&api, id, "orders", json!({"enableMessageOrdering": true})).await;
        }
        for first in (0..BACKLOG).step_by(1000) {
            api.publish(&orders, (first..first + 1000).map(|number| message(number.to_string()).key("k"))).await;
        }
        for id in SUBSCRIPTIONS {
            api.delete_subscription(&api.subscription(id)).await;
        }
        api.delete_topic(&orders).await;

        let plan = succeeds(&mut undo(&fixture, "shop/orders --dry-run"));
        assert!(plan.contains("reject publishes to projects/shop/topics/orders until"), "{plan}");

        // The subscription that was deleted first is created last.
        let mut command = undo(&fixture, "shop/orders").stderr(Stdio::null()).spawn().unwrap();
        while api.get_subscription(&api.subscription(SUBSCRIPTIONS[0])).await.is_err() {
            assert!(command.try_wait().unwrap().is_none_or(|status| status.success()));
        }
        let api = start(&mut fixture).await;
        command.wait().unwrap();

        eventually("the node serves", SOON, async || api.get_topic(&orders).await.is_ok()).await;
        if get(&api, "topics/orders").await["labels"]["landline-incomplete"] == "undo" {
            return (fixture, api, password);
        }
    }
}

async fn the_topic_stays_closed_until_every_backlog_is_back(backend: Backend) {
    let (fixture, api, _password) = interrupted_undo(backend).await;
    assert_eq!(api.fails(publish_request(&api.topic("orders"), [message("early")])).await, Code::Unavailable);
    assert_eq!(metric(&fixture, IS_INCOMPLETE).await, Some(1));

    let diagnosis = landline(&fixture, &["diagnose", "shop/billing", "--json"]).output().unwrap();
    assert!(String::from_utf8_lossy(&diagnosis.stdout).contains("topic_incomplete"), "{diagnosis:?}");

    restored(&fixture, "shop/billing");
    assert_eq!(listed(&fixture), [""; 0]);
    eventually("the topic is complete", SOON, async || metric(&fixture, IS_INCOMPLETE).await == Some(0)).await;

    // One request can have been stored twice.
    let numbers = consume(&api, "shipping").await;
    let repeated = numbers.windows(2).position(|pair| pair[1] < pair[0]).map_or(0..0, |at| at + 1..at + 1001);
    let once = [&numbers[..repeated.start], &numbers[repeated.end..]].concat();
    assert_eq!(once, Vec::from_iter(0..BACKLOG));
}

async fn discarding_the_change_opens_the_topic(backend: Backend) {
    let (fixture, api, _password) = interrupted_undo(backend).await;

    succeeds(&mut undo(&fixture, "shop/orders --discard"));
    api.publish_texts(&api.topic("orders"), &["accepted"]).await;
}
