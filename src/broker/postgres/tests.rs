//! The engine on real servers: the conformance suite on one node and on two, and what is particular to PostgreSQL.

mod background;
mod batches;
mod compaction;
mod format;
mod libpq;
mod locks;
mod model;
mod nodes;
mod operation;
mod pair;
mod recipients;
mod replication;
mod round_trips;
mod schema;
mod setup;
mod spilling;
mod stalls;
mod storage;
mod turns;

#[allow(dead_code)]
#[path = "../../../tests/integration/fixture/certificates.rs"]
mod certificates;
#[allow(dead_code, clippy::duplicate_mod)]
#[path = "../redis/tests/proxy.rs"]
mod proxy;
#[path = "../../../tests/integration/fixture/postgres.rs"]
mod server;

use std::{cell::RefCell, sync::atomic::Ordering::Relaxed};

use self::{proxy::Proxy, server::Postgres as Server};
use super::{
    background::maintenance,
    database::{activity, commits, connection, standbys},
    queue::{journal, replica, spill},
    *,
};
use crate::broker::conformance::wait::SOON;
use crate::{
    broker::{
        Appended, Effect, Target,
        conformance::{self, START_MS, change, lease_request, ports, retry, text},
        engine::deduplication::Keys,
    },
    model::EncodedMessage,
};

/// The second login role of a password rotation.
const CREATE_GREEN: &str = "CREATE ROLE green LOGIN IN ROLE landline; ALTER ROLE green SET role = landline";

conformance::suites! { #[ignore = "needs PostgreSQL; run tests/run"] deduplication, deferral, fairness, key_windows, outages, promises }

type Rig = conformance::Rig<Postgres>;

impl Rig {
    async fn new() -> Self {
        Self::with_topic_retention(None).await
    }

    async fn for_wakeups() -> Self {
        Self::new().await
    }

    async fn with_topic_retention(retention_ms: Option<u64>) -> Self {
        let clock = Arc::new(AtomicU64::new(START_MS));
        Self::with_topic(open(&empty_schema(), &clock).await, clock, retention_ms).await
    }

    async fn on(url: &str) -> Self {
        Self::with_durability(url, Durability::default()).await
    }

    async fn with_durability(url: &str, durability: Durability) -> Self {
        let clock = Arc::new(AtomicU64::new(START_MS));
        let broker =
            Postgres::open(url, Options { durability, manual_clock: Some(clock.clone()), ..Options::default() }).await.unwrap();
        Self::with_topic(broker, clock, None).await
    }

    /// Another node on the same data and clock.
    async fn peer(&self, url: &str) -> Self {
        let broker = open(url, &self.clock).await;
        Self { broker, clock: self.clock.clone(), topic: self.topic.clone(), versions: self.versions.clone() }
    }

    async fn try_publish(&self, text: &str) -> Result<Appended, EngineError> {
        self.append(vec![EncodedMessage::encode(text.as_bytes(), [], "")], Vec::new()).await
    }

    async fn backlog(&self, queue: &QueueRef) -> u64 {
        self.broker.stats(queue).await.unwrap().undelivered_messages
    }

    /// Receives and acknowledges everything.
    async fn consume(&self, queue: &QueueRef) -> Vec<String> {
        let mut texts = Vec::new();
        loop {
            let leased = self.pull(queue, 1000).await;
            if leased.is_empty() {
                return texts;
            }
            self.ack(queue, &leased).await;
            texts.extend(leased.iter().map(text));
        }
    }

    async fn trim(&self) {
        while maintenance::round(&self.broker.node).await.unwrap().is_zero() {}
    }

    async fn compact(&self) {
        compact(&self.broker, &self.topic).await;
    }

    /// Does something that breaks the node's connections, and waits until it has reconnected.
    async fn recovers_from(&self, fault: impl AsyncFnOnce()) {
        let mut events = self.broker.events();
        fault().await;
        soon(async { while events.recv().await.unwrap() != Event::Reset {} }).await;
    }
}

pub(crate) async fn open(url: &str, clock: &Arc<AtomicU64>) -> Arc<Postgres> {
    Postgres::open(url, Options { manual_clock: Some(clock.clone()), ..Options::default() }).await.unwrap()
}

/// Makes a complete pass. The node's own may hold the ticket.
async fn compact(broker: &Postgres, topic: &TopicRef) {
    let pass = async || super::background::compaction::compact(&broker.node, topic.incarnation.cast_signed(), 0).await.unwrap();
    eventually("a pass is complete", pass).await;
}

/// The reason why a node does not start.
async fn refusal(url: &str, durability: Durability) -> String {
    let error =
        Postgres::open(url, Options { durability, ..Options::default() }).await.err().expect("the node started").to_string();
    assert!(!error.contains('\n') && !error.contains("secret"), "{error}");
    error
}

#[track_caller]
fn assert_mentions(text: &str, part: &str) {
    assert!(text.contains(part), "{text:?} does not mention {part:?}");
}

thread_local! {
    static SHARED: RefCell<Option<(Server, u32)>> = const { RefCell::new(None) };
}

/// The URL of a new schema on a server that ends with this thread.
pub(crate) fn empty_schema() -> String {
    SHARED.with_borrow_mut(|shared| {
        let (server, used) = shared.get_or_insert_with(|| (Server::start(""), 0));
        *used += 1;
        format!("{}?schema=test{used}", server.url())
    })
}

async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(SOON, future).await.expect("timed out")
}

async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + SOON;
    while !holds().await {
        assert!(tokio::time::Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
