//! Which nodes are running, which of them pushes each subscription, and which is the leader.
//!
//! Every node on a shared broker renews a record that says until when it is alive. Each reads all records and hashes a
//! subscription to the same node. A node reads them again as soon as it hears of a new one. If that event is lost, two nodes
//! push one subscription until the next heartbeat; each message is still leased to only one of them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;

use super::records::{self, ABSENT};
use crate::broker::{Engine, EngineError, Record};

/// How often a node says that it is alive.
pub const BEAT: Duration = Duration::from_secs(2);
/// How long it is believed: some beats may be lost or late.
const LIFE_MS: u64 = 8000;
/// A record nobody renewed for this long is removed, whoever sees it.
const FORGET_MS: u64 = 600_000;
/// The records of nodes that push, and of those built without push.
const PUSHING: &str = "push-nodes/";
const NOT_PUSHING: &str = "other-nodes/";
/// Nodes with `EXPORTS_FILE` divide the export subscriptions in the same way.
const EXPORTING: &str = "export-nodes/";

/// Something that labels turn on, and that works only if every node has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    Deduplication,
    /// Delayed delivery, pause and limits.
    Controls,
    /// Push rates such as `30-per-minute`.
    RateUnits,
}

impl Feature {
    pub const ALL: [Self; 3] = [Self::Deduplication, Self::Controls, Self::RateUnits];

    /// Follows the random part of a record's name if the node has the feature. Other releases ignore the marks they do not know.
    fn mark(self) -> &'static str {
        match self {
            Self::Deduplication => "+deduplication",
            Self::Controls => "+controls",
            Self::RateUnits => "+rate-units",
        }
    }
}

/// Whether this node does the work that one node can do for all. A node that does not know of another leader is one itself, so
/// the work must tolerate several.
#[derive(Clone, Default)]
pub struct Leadership {
    is_follower: Arc<AtomicBool>,
}

impl Leadership {
    pub fn is_leader(&self) -> bool {
        !self.is_follower.load(Relaxed)
    }
}

/// The nodes that push, as this one knows them.
pub struct Nodes {
    broker: Arc<dyn Engine>,
    prefix: &'static str,
    /// This node's record: its name is new in every run, because a node id may be configured twice.
    own: String,
    version: u64,
    alive: Vec<String>,
    leadership: Leadership,
}

impl Nodes {
    pub fn pushing(broker: Arc<dyn Engine>) -> Self {
        Self::new(broker, PUSHING)
    }

    pub fn exporting(broker: Arc<dyn Engine>) -> Self {
        Self::new(broker, EXPORTING)
    }

    #[cfg(not(feature = "push"))]
    pub fn not_pushing(broker: Arc<dyn Engine>) -> Self {
        Self::new(broker, NOT_PUSHING)
    }

    fn new(broker: Arc<dyn Engine>, prefix: &'static str) -> Self {
        let own = format!("{prefix}{:016x}{}", rand::random::<u64>(), Feature::ALL.map(Feature::mark).concat());
        Self { broker, prefix, alive: vec![own.clone()], own, version: ABSENT, leadership: Leadership::default() }
    }

    /// Makes each heartbeat update `leadership`.
    pub fn electing(self, leadership: Leadership) -> Self {
        Self { leadership, ..self }
    }

    /// Whether this node pushes the subscription.
    pub fn owns(&self, subscription: &str) -> bool {
        let owner = self.alive.iter().max_by_key(|node| (weight(node, subscription), node.as_str()));
        owner.is_none_or(|owner| *owner == self.own)
    }

    /// Whether a system record is the heartbeat of a node that this one does not count yet.
    pub fn is_newcomer(&self, name: &str) -> bool {
        name.starts_with(self.prefix) && !self.alive.iter().any(|node| node == name)
    }

    /// Says that this node is alive and looks who else is. Answers whether that has changed.
    ///
    /// # Errors
    /// The broker's; what was known stays.
    pub async fn beat(&mut self) -> Result<bool, EngineError> {
        let result = self.renew_and_list().await;

        // A full broker may reject every heartbeat, and needs a leader to free space. An older release would omit some work.
        let precedes = |node: &String| *node < self.own && Feature::ALL.iter().all(|feature| node.contains(feature.mark()));
        self.leadership.is_follower.store(result.is_ok() && self.alive.iter().any(precedes), Relaxed);
        result
    }

    async fn renew_and_list(&mut self) -> Result<bool, EngineError> {
        let (broker, now_ms) = (self.broker.as_ref(), self.broker.now_ms());
        match records::write(broker, &self.own, self.version, Bytes::from((now_ms + LIFE_MS).to_string())).await {
            // A conflict means that the store lost data, or that this record was taken for a dead node's.
            Ok(version) | Err(EngineError::Conflict(version)) => self.version = version,
            Err(error) => return Err(error),
        }
        let mut alive = Vec::new();
        for record in records::list(broker, self.prefix).await? {
            let until_ms = until_ms(&record);
            // A time far ahead was written before the store's clock moved back, as it can in a failover.
            let is_current = until_ms > now_ms && until_ms <= broker.now_ms() + 2 * LIFE_MS;
            if record.name == self.own || is_current {
                alive.push(record.name);
            } else if until_ms + FORGET_MS < now_ms {
                records::delete(broker, &record.name, record.version).await;
            }
        }
        if !alive.contains(&self.own) {
            alive.push(self.own.clone());
        }
        let changed = alive != self.alive;
        self.alive = alive;
        Ok(changed)
    }

    /// This node pushes no more.
    pub async fn leave(&mut self) {
        self.leadership.is_follower.store(false, Relaxed);
        if self.version != ABSENT {
            records::delete(self.broker.as_ref(), &self.own, std::mem::replace(&mut self.version, ABSENT)).await;
        }
    }
}

/// The heartbeats that have not expired. That of a killed node expires within seconds.
pub async fn heartbeats(broker: &dyn Engine) -> Result<Vec<Record>, EngineError> {
    let mut live = records::list(broker, PUSHING).await?;
    live.extend(records::list(broker, NOT_PUSHING).await?);
    live.retain(|record| until_ms(record) > broker.now_ms());
    Ok(live)
}

/// The features that some node with a heartbeat lacks.
pub async fn missing_features(broker: &dyn Engine) -> Result<Vec<Feature>, EngineError> {
    let live = heartbeats(broker).await?;
    Ok(Feature::ALL.into_iter().filter(|feature| live.iter().any(|record| !record.name.contains(feature.mark()))).collect())
}

pub async fn is_any_exporting(broker: &dyn Engine) -> Result<bool, EngineError> {
    Ok(records::list(broker, EXPORTING).await?.iter().any(|record| until_ms(record) > broker.now_ms()))
}

fn until_ms(record: &Record) -> u64 {
    std::str::from_utf8(&record.body).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// How much a node wants a subscription. All nodes must agree, so this may never change (FNV-1a, then mixed).
fn weight(node: &str, subscription: &str) -> u64 {
    let bytes = node.bytes().chain([0]).chain(subscription.bytes());
    let sum = bytes.fold(0xcbf2_9ce4_8422_2325, |sum: u64, byte| (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
    let sum = (sum ^ (sum >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    sum ^ (sum >> 33)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::broker::{
        conformance::START_MS,
        embedded::{Clock, Embedded},
    };

    #[tokio::test]
    async fn a_failed_node_keeps_no_subscription_when_the_clock_moves_back() {
        let clock = Arc::new(AtomicU64::new(START_MS));
        let broker: Arc<dyn Engine> = Embedded::memory_with_clock(Clock::Manual(clock.clone()));
        Nodes::pushing(broker.clone()).beat().await.unwrap();
        clock.store(START_MS - 600_000, Ordering::Release);

        let mut survivor = Nodes::pushing(broker);
        survivor.beat().await.unwrap();
        assert!((0..100).all(|number| survivor.owns(&format!("s{number}"))));
    }

    #[tokio::test]
    async fn a_node_follows_only_a_live_node_that_has_all_features() {
        let clock = Arc::new(AtomicU64::new(START_MS));
        let broker: Arc<dyn Engine> = Embedded::memory_with_clock(Clock::Manual(clock.clone()));
        let first_with = |marks: &str| Nodes { own: format!("{PUSHING}0{marks}"), ..Nodes::pushing(broker.clone()) };
        let mut node = Nodes::pushing(broker.clone());
        let mut is_leader = async || {
            node.beat().await.unwrap();
            node.leadership.is_leader()
        };

        first_with("+deduplication+controls").beat().await.unwrap();
        assert!(is_leader().await);

        first_with(&Feature::ALL.map(Feature::mark).concat()).beat().await.unwrap();
        assert!(!is_leader().await);

        clock.fetch_add(LIFE_MS, Ordering::Release);
        assert!(is_leader().await);
    }

    #[tokio::test]
    async fn every_subscription_has_one_owner_and_moves_when_its_node_leaves() {
        let broker: Arc<dyn Engine> = Embedded::memory();
        let mut nodes: Vec<Nodes> = (0..3).map(|_| Nodes::pushing(broker.clone())).collect();
        for _ in 0..2 {
            for node in &mut nodes {
                node.beat().await.unwrap();
            }
        }
        let names: Vec<String> = (0..300).map(|n| format!("projects/p/subscriptions/s{n}")).collect();
        let owned = |nodes: &[Nodes]| -> Vec<usize> {
            nodes.iter().map(|node| names.iter().filter(|name| node.owns(name)).count()).collect()
        };
        let before = owned(&nodes);
        assert_eq!(before.iter().sum::<usize>(), 300);
        assert!(before.iter().all(|count| (60..=140).contains(count)), "{before:?}");
        let mut gone = nodes.pop().unwrap();
        let orphans: Vec<_> = names.iter().filter(|name| gone.owns(name)).collect();
        gone.leave().await;
        for node in &mut nodes {
            assert!(node.beat().await.unwrap());
            assert!(!node.beat().await.unwrap());
        }
        assert_eq!(owned(&nodes).iter().sum::<usize>(), 300);
        assert!(orphans.iter().all(|name| nodes.iter().filter(|node| node.owns(name)).count() == 1));
    }
}
