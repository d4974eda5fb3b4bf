//! Many subscriptions with backlogs on one node.

use std::{
    future::pending,
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
};

use super::{rotation::CONCURRENT_TURNS, *};
use crate::{
    broker::{embedded::Embedded, engine::room::Cost},
    budget::{MemoryPool, Pools},
    connector::{
        Connector,
        delivery::profile::Profile,
        draft::{SubscriptionDraft, TopicDraft},
        observer::meters::DeliveryType,
        rig::eventually,
    },
    model::EncodedMessage,
};

const WINDOW: usize = 100;

/// The destination of all subscriptions.
#[derive(Default)]
struct Destination {
    hangs: bool,
    /// At least the number of lease calls.
    steps: AtomicUsize,
    received: AtomicUsize,
}

impl Sink for Arc<Destination> {
    const PROFILE: &'static Profile = &Profile::delivering(DeliveryType::Push, Cost { copies: 3, per_message: 32 << 10 });

    fn serves(_: &ConnectorConfig, _: &SubscriptionEntry) -> bool {
        true
    }

    fn limits(&self, _: &SubscriptionEntry) -> Limits {
        self.steps.fetch_add(1, SeqCst);
        let wanted = Wanted { messages: 1, bytes: 1 << 20, deadline_ms: 600_000, max_inflight: 20_000 };
        Limits { deliveries: WINDOW, wanted, recheck_at: None }
    }

    async fn deliver(&self, _: &SubscriptionEntry, batch: &mut LeaseBatch, _: &Arc<Term>) -> Vec<Verdict> {
        let _request = batch.send();
        self.received.fetch_add(1, SeqCst);
        if self.hangs { pending().await } else { vec![Verdict::Ack] }
    }
}

/// A node with the delivery memory of a limit of 1 GiB.
async fn node() -> Arc<Connector> {
    let mut pools = Pools::default();
    pools.deliveries = MemoryPool::new("deliveries", 150 << 20);
    let parts = crate::connector::NodeParts { pools: Arc::new(pools), ..Default::default() };
    Connector::start(Embedded::memory(), ConnectorConfig::default(), parts).await.unwrap()
}

/// Gives each of some new subscriptions a backlog of three windows, and starts delivering.
async fn deliver_backlogs(node: &Connector, id: &str, subscriptions: usize, destination: &Arc<Destination>) {
    let draft = TopicDraft { name: format!("projects/p1/topics/{id}"), ..Default::default() };
    let topic = node.create_topic(draft).await.unwrap().topic.name;
    let names: Vec<_> = (0..subscriptions).map(|number| format!("projects/p1/subscriptions/{id}{number}")).collect();
    for name in &names {
        let draft = SubscriptionDraft { name: name.clone(), topic: topic.to_string(), ..Default::default() };
        node.create_subscription(draft).await.unwrap();
    }
    node.publish(&topic, vec![EncodedMessage::encode(b"m", [], "").wire().clone(); 3 * WINDOW]).await.unwrap();

    for name in names {
        let delivery = node.delivery.clone();
        let destination = destination.clone();
        tokio::spawn(async move { delivery.drive(&name, CancellationToken::new(), |_| destination).await });
    }
}

async fn wait_for_windows(destination: &Destination, windows: usize) {
    for count in 1..=windows {
        eventually(|| async { destination.received.load(SeqCst) >= count * WINDOW }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn many_backlogs_are_leased_in_large_batches() {
    let node = node().await;
    let destination = Arc::default();
    deliver_backlogs(&node, "orders", 200, &destination).await;
    wait_for_windows(&destination, 600).await;

    let steps = destination.steps.load(SeqCst);
    assert!(steps <= 200 * 10, "{steps} steps for 600 windows");
}

#[tokio::test(start_paused = true)]
async fn destinations_that_hang_keep_no_turn() {
    let node = node().await;
    let hung = Arc::new(Destination { hangs: true, ..Default::default() });
    deliver_backlogs(&node, "hung", CONCURRENT_TURNS + 1, &hung).await;
    wait_for_windows(&hung, CONCURRENT_TURNS + 1).await;

    let healthy = Arc::default();
    deliver_backlogs(&node, "healthy", 1, &healthy).await;
    wait_for_windows(&healthy, 3).await;
}

#[tokio::test(start_paused = true)]
async fn lease_calls_that_hang_keep_no_turn() {
    let node = node().await;
    for _ in 0..CONCURRENT_TURNS {
        let mut turn = node.delivery.rotation.turn().await;
        tokio::spawn(async move { turn.await_broker(pending::<()>()).await });
    }

    let healthy = Arc::default();
    deliver_backlogs(&node, "healthy", 1, &healthy).await;
    wait_for_windows(&healthy, 3).await;
}
