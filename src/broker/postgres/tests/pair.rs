//! Two nodes behind one `Engine`, which take calls in turn. Each call is thus decided on state that was replayed.
//!
//! A test of outages must tell the second node itself.

use std::sync::atomic::{AtomicBool, AtomicUsize};

use super::*;
use crate::broker::engine::forwarding::{self, Node};

/// The same suites run on one node before a commit.
mod checks {
    use super::*;

    conformance::suites! { #[ignore = "needs PostgreSQL; run tests/run checks"] deduplication, deferral, key_windows, promises }
}

pub type Rig = conformance::Rig<Pair>;

impl Rig {
    pub async fn new() -> Self {
        Self::with_topic_retention(None).await
    }

    pub async fn for_wakeups() -> Self {
        Self::new().await
    }

    async fn with_topic_retention(retention_ms: Option<u64>) -> Self {
        let clock = Arc::new(AtomicU64::new(START_MS));
        Self::with_topic(Pair::open(empty_schema(), &clock).await, clock, retention_ms).await
    }
}

pub struct Pair {
    pub url: String,
    pub nodes: [Arc<Postgres>; 2],
    turn: AtomicUsize,
    has_sessions: AtomicBool,
}

impl Pair {
    pub async fn open(url: String, clock: &Arc<AtomicU64>) -> Arc<Self> {
        let nodes = [open(&url, clock).await, open(&url, clock).await];
        Arc::new(Self { url, nodes, turn: AtomicUsize::new(0), has_sessions: AtomicBool::new(false) })
    }
}

#[async_trait]
impl forwarding::Forwarding for Pair {
    fn engine(&self, node: Node) -> &dyn Engine {
        let index = match node {
            Node::Any => self.turn.fetch_add(1, Relaxed),
            Node::First => 0,
            Node::Of(session) => session as usize,
        };
        self.nodes[index % 2].as_ref()
    }

    /// The suite expects flow control to be updated on return; another node updates it on its next read.
    async fn after_change(&self, queue: &QueueRef) {
        if self.has_sessions.load(Relaxed) {
            let _ = Engine::stats(self, queue).await;
        }
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        let merged = broadcast::Sender::new(1024);
        for node in &self.nodes {
            let (mut events, merged) = (node.events(), merged.clone());
            tokio::spawn(async move {
                while let Ok(event) = events.recv().await {
                    let _ = merged.send(event);
                }
            });
        }
        merged.subscribe()
    }

    fn attach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.has_sessions.store(true, Relaxed);
        self.engine(Node::Of(session.id)).attach(queue, session);
    }

    /// Also checks that the replicas agree with each other and with the plain columns.
    async fn stats(&self, queue: &QueueRef) -> Result<QueueStats, EngineError> {
        let (one, other) = (self.nodes[0].stats(queue).await?, self.nodes[1].stats(queue).await?);
        let expired_leases = Some(one.expired_leases.unwrap() + other.expired_leases.unwrap());
        let last_active_ms = one.last_active_ms.max(other.last_active_ms);
        let [one, other] = [one, other].map(|stats| QueueStats { expired_leases, last_active_ms, ..stats });
        assert_eq!(one, other);
        for quiet in self.nodes[0].quiet_stats(std::slice::from_ref(queue)).await?.into_values() {
            assert_eq!(one, QueueStats { expired_leases, last_active_ms, ..quiet });
        }
        Ok(one)
    }

    fn share_memory_with(&self, pools: &Arc<Pools>) {
        self.nodes.iter().for_each(|node| node.share_memory_with(pools));
    }

    fn set_leader(&self, is_leader: bool) {
        self.nodes.iter().for_each(|node| node.set_leader(is_leader));
    }

    async fn close(&self) {
        tokio::join!(self.nodes[0].close(), self.nodes[1].close());
    }

    fn outbox(&self) -> Option<Arc<dyn Outbox>> {
        None
    }
}
