//! What scrapes and the backlog quota cost in a large installation.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::FutureExt;
use tokio::time::sleep;

use super::metrics::collect;
use crate::{
    broker::{Engine, SeekTarget, engine::counting::Counting},
    connector::{
        Connector, Options,
        monitor::{backlogs::BacklogQuota, quota::ByteLimits},
        observer::traffic::Flow,
        rig::Rig,
    },
    model::{EncodedMessage, SubscriptionName, TopicName},
    telemetry::exposition::Text,
};

/// The subscriptions `sub0000` and so on, on the topic `topic`, and `warehouse` on `orders`.
struct Installation {
    rig: Rig,
    calls: Arc<Counting>,
    node: Arc<Connector>,
}

impl Installation {
    async fn new(subscriptions: usize) -> Self {
        let rig = Rig::new().await;
        rig.topic("orders").await;
        rig.subscription_on("warehouse", "orders", |_| {}).await;
        for number in 0..subscriptions {
            rig.subscription(&format!("sub{number:04}"), |_| {}).await;
        }

        let calls = Counting::new(rig.broker.clone());
        let node = Connector::start(calls.clone(), Options::default(), Default::default()).await.unwrap();
        // The cleanup at startup reads every subscription.
        sleep(Duration::from_secs(3)).await;
        Self { rig, calls, node }
    }

    /// The records and the backlogs that were read since the last call.
    fn reads(&self) -> (usize, usize) {
        (self.calls.records.swap(0, Relaxed), self.calls.stats.swap(0, Relaxed))
    }

    async fn publish(&self, topic: &str, messages: usize) {
        self.rig.publish_to(topic, vec![EncodedMessage::encode(&[0; 1000], [], ""); messages]).await;
        let topic = self.rig.connector.resources.topic(&TopicName::new("p1", topic).unwrap()).await.unwrap();
        self.node.observer.traffic.add(topic.topic.incarnation, Flow::Published, messages);
    }

    async fn scrape(&self) -> String {
        let mut text = Text::default();
        collect::resources(&mut text, &self.node).await.unwrap();
        text.into_string()
    }

    fn quota(&self, limit_bytes: u64) -> Arc<BacklogQuota> {
        let quota = BacklogQuota::new(&self.node.monitor, &self.node.supervisor);
        quota.set_limits(&self.node.supervisor, ByteLimits { default: limit_bytes, ..ByteLimits::default() });
        quota
    }
}

fn warehouse() -> SubscriptionName {
    SubscriptionName::new("p1", "warehouse").unwrap()
}

#[tokio::test(start_paused = true)]
async fn every_backlog_has_series_and_a_scrape_does_not_reread_the_installation() {
    let site = Installation::new(1200).await;
    site.scrape().await;

    site.rig.publish(&["waits"]).await;
    let text = site.scrape().await;
    let backlogs = text.lines().filter(|line| line.starts_with("landline_subscription_num_undelivered_messages{"));
    assert_eq!(backlogs.filter(|line| line.ends_with(" 1")).count(), 1200);
    assert_eq!(text.matches("sub1199").count(), 5, "only Google's gauges");
    assert_eq!(text.matches("warehouse").count(), 1, "only its number of messages");

    site.node.pull(&warehouse(), 1, Duration::ZERO).await.unwrap();
    site.reads();
    let text = site.scrape().await;
    assert_eq!(site.reads(), (1, 1001));
    assert!(text.contains(r#"pull_requests_total{project_id="p1",subscription_id="warehouse"} 1"#), "idle ones took its place");

    for number in 0..110 {
        site.rig.topic(&format!("new{number}")).await;
    }
    site.node.monitor.inventory.sync().await.unwrap();
    assert_eq!(site.reads(), (110, 0));
}

#[tokio::test(start_paused = true)]
async fn the_backlog_quota_reads_only_what_changed_and_no_publish_waits() {
    let site = Installation::new(200).await;
    let quota = site.quota(1000);
    quota.ready().await;
    site.reads();

    for _ in 0..2 {
        sleep(Duration::from_secs(3)).await;
        site.rig.pass(Duration::from_secs(5));
        assert_eq!(quota.admit("p1", 1).now_or_never(), Some(true));
    }
    assert_eq!(site.reads(), (0, 100), "one sweep");

    assert!(quota.admit("p1", 1000).await);
    site.publish("orders", 1).await;
    sleep(Duration::from_secs(2)).await;
    assert_eq!(quota.admit("p1", 1).now_or_never(), Some(false));
    assert!(matches!(site.reads(), (0, 1..=3)));
    assert!(quota.admit("p2", 1).await);
}

#[tokio::test(start_paused = true)]
async fn the_backlog_quota_holds_from_the_start_and_notices_unreported_changes() {
    let site = Installation::new(0).await;
    site.publish("orders", 1).await;
    site.node.observer.traffic.take();
    let quota = site.quota(1000);
    assert!(!quota.admit("p1", 1).await);

    let queue = site.node.resources.subscription(&warehouse()).await.unwrap().queue.clone();
    site.rig.broker.seek(&queue, SeekTarget::Time(site.rig.broker.now_ms() + 1000), None).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    assert!(quota.admit("p1", 1).await);

    site.publish("orders", 1).await;
    site.node.observer.traffic.take();
    site.rig.pass(Duration::from_secs(7));
    sleep(Duration::from_secs(7)).await;
    assert!(!quota.admit("p1", 1).await);
}

#[tokio::test(start_paused = true)]
async fn the_fastest_growing_backlog_does_not_wait_for_its_turn() {
    let site = Installation::new(250).await;
    let quota = site.quota(500_000);
    assert!(quota.admit("p1", 500_000).await);
    site.reads();

    site.publish("topic", 1).await;
    site.publish("orders", 500).await;
    sleep(Duration::from_millis(1500)).await;
    assert!(!quota.admit("p1", 1).await);
    assert_eq!(site.reads(), (0, 200));
}

#[tokio::test(start_paused = true)]
async fn messages_that_filters_exclude_are_counted_once_and_use_up_no_counters() {
    let site = Installation::new(0).await;
    for number in 0..1010 {
        site.rig.subscription(&format!("sub{number:04}"), |subscription| subscription.filter = "attributes:rare".into()).await;
    }
    let topic = TopicName::new("p1", "topic").unwrap();
    let message = EncodedMessage::encode(b"m", [], "").wire().clone();
    site.node.publish(&topic, vec![message.clone()]).await.unwrap();
    site.scrape().await;

    site.node.pull(&warehouse(), 1, Duration::ZERO).await.unwrap();
    site.node.publish(&topic, vec![message]).await.unwrap();
    let text = site.scrape().await;
    for sample in [
        r#"pull_requests_total{project_id="p1",subscription_id="warehouse"} 1"#,
        r#"filtered_messages_total{project_id="p1",subscription_id="sub0000"} 2"#,
        // Ten subscriptions in the first scrape, and eleven in the second.
        r#"filtered_messages_total{project_id="",subscription_id="_other"} 21"#,
    ] {
        assert!(text.lines().any(|line| line.ends_with(sample)), "{sample}");
    }
}
