//! The engine through the port on real servers: the same promises as the embedded engine, and what several nodes, lost
//! connections and lost data add.

mod cleanups;
mod cluster;
mod copies;
mod cost;
pub mod declarations;
mod duplicates;
mod exporting;
mod failovers;
mod foreign;
mod full;
mod golden;
mod handoff;
mod large_queues;
mod late_runners;
mod majority;
mod model;
mod nodes;
pub mod numbers;
mod placement;
mod proxy;
mod rechecks;
mod recipients;
mod replication;
mod rollback;
mod rounds;
mod route_holds;
mod seek_races;
pub mod server;
mod sharing;
mod spread;
mod sync_policies;
mod trouble;
mod upgrades;
mod verifying;

use std::sync::atomic::AtomicU64;

use super::{keys::CATALOG, slots::slot_of, *};
use crate::broker::conformance::wait::SOON;
use crate::{
    broker::{
        Appended, Backoff, Effect, Expect, Placement, QueueConfig, Target, TopicConfig,
        conformance::{self, START_MS, account, change, expect, lease_request, ledger, retry, text},
        engine::deduplication::Keys,
        next_session_id,
    },
    model::EncodedMessage,
};

conformance::suites! {
    #[ignore = "needs Redis; run tests/run"] deduplication, deferral, fairness, key_windows, outages, promises;
    then verifying::assert_databases_intact
}

pub type Rig = conformance::Rig<Redis>;

impl Rig {
    pub async fn new() -> Self {
        Self::with_topic_retention(None).await
    }

    /// A node without periodic rounds, which would make up for a missing wakeup.
    pub async fn for_wakeups() -> Self {
        Self::notified_on(&server::empty_database()).await
    }

    async fn notified_on(url: &str) -> Self {
        let clock = Arc::new(AtomicU64::new(START_MS));
        handoff::listening(Self::with_topic(quiet_node(url, &clock).await, clock, None).await).await
    }

    /// A second such node on the same data and clock.
    async fn notified_peer(&self, url: &str) -> Self {
        let broker = quiet_node(url, &self.clock).await;
        handoff::listening(Self { broker, clock: self.clock.clone(), topic: self.topic.clone(), versions: self.versions.clone() })
            .await
    }

    pub async fn with_topic_retention(retention_ms: Option<u64>) -> Self {
        Self::on(&server::empty_database(), retention_ms).await
    }

    pub async fn on(url: &str, retention_ms: Option<u64>) -> Self {
        Self::with(url, retention_ms, Durability::AsConfigured).await
    }

    pub async fn with(url: &str, retention_ms: Option<u64>, durability: Durability) -> Self {
        let clock = Arc::new(AtomicU64::new(START_MS));
        let options = Options { set_clock: Some(clock.clone()), durability, ..Options::default() };
        let broker = Redis::start(url, options).await.unwrap();
        Self::with_topic(broker, clock, retention_ms).await
    }
}

/// Waits until something holds.
pub async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let until = tokio::time::Instant::now() + SOON;
    while !holds().await {
        assert!(tokio::time::Instant::now() < until, "{what} did not happen");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

async fn wait_for_cleanups(rig: &Rig) {
    eventually("the end of all cleanups", async || !rig.broker.node.executor.exists(keys::CLEANUPS).await.unwrap()).await;
}

/// Subscribes to channels, as a node of another build does, until the connection is dropped.
async fn listen(url: &str, channels: &[&str]) -> redis::aio::PubSub {
    let mut connection = redis::Client::open(url).unwrap().get_async_pubsub().await.unwrap();
    for channel in channels {
        connection.subscribe(*channel).await.unwrap();
    }
    connection
}

/// A node without background tasks, so that Redis sees only the test's own calls.
async fn quiet_node(url: &str, clock: &Arc<AtomicU64>) -> Arc<Redis> {
    let shards = Shards::open(Address::parse(url).unwrap(), Durability::None, mpsc::unbounded_channel().0).await.unwrap();
    Arc::new(Redis { node: Node::new(shards, Some(clock.clone())) })
}

async fn quiet_rig(server: &server::Server, retention_ms: Option<u64>) -> Rig {
    let clock = Arc::new(AtomicU64::new(START_MS));
    Rig::with_topic(quiet_node(&server.url(0), &clock).await, clock, retention_ms).await
}
