use std::sync::atomic::Ordering::Relaxed;

use async_trait::async_trait;
use futures::FutureExt;

use super::*;
use crate::{
    broker::{
        embedded::Embedded,
        engine::{
            capabilities::Capabilities,
            forwarding::{Forwarding, Node},
        },
    },
    connector::{
        Connector, Options,
        draft::{SubscriptionDraft, TopicDraft},
    },
};

/// Counts the reads of statistics, and never responds to them.
struct Distant {
    inner: Arc<Embedded>,
    reads: AtomicUsize,
}

#[async_trait]
impl Forwarding for Distant {
    fn engine(&self, _: Node) -> &dyn Engine {
        self.inner.as_ref()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { pipelines_stats: true, ..self.inner.capabilities() }
    }

    async fn stats(&self, _: &QueueRef) -> Result<QueueStats, EngineError> {
        self.reads.fetch_add(1, Relaxed);
        std::future::pending().await
    }
}

#[tokio::test]
async fn many_backlogs_are_read_at_once_even_if_other_calls_take_a_connection_each() {
    let broker = Arc::new(Distant { inner: Embedded::memory(), reads: AtomicUsize::new(0) });
    assert!(!Engine::capabilities(broker.as_ref()).pipelines_calls);
    let connector = Connector::start(broker.clone(), Options::default(), Default::default()).await.unwrap();
    let topic = "projects/p1/topics/orders";
    connector.create_topic(TopicDraft { name: topic.into(), ..TopicDraft::default() }).await.unwrap();
    for number in 0..=MAX_CONCURRENT_READS {
        let name = format!("projects/p1/subscriptions/sub-{number}");
        connector.create_subscription(SubscriptionDraft { name, topic: topic.into(), ..Default::default() }).await.unwrap();
    }

    let inventory = &connector.monitor.inventory;
    inventory.sync().await.unwrap();
    let before = broker.reads.load(Relaxed);

    assert!(inventory.refresh_unknown().now_or_never().is_none());
    assert_eq!(broker.reads.load(Relaxed) - before, MAX_CONCURRENT_READS);
}
