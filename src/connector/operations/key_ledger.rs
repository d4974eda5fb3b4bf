//! The last use of each key on any node, in one system record.
//!
//! The record lags behind the nodes, which keeps writes rare. So a reader also asks the running nodes, a node that stops writes
//! its exact times, and the record lists the nodes that may know more than it has. If one of those disappears, as after a crash,
//! nothing can be said about the time before. The same holds for a time at which no node kept the record, because a release
//! without it may have served the store then.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{sync::Mutex, time::timeout};

use crate::{
    broker::{Engine, EngineError, Kind},
    connector::{
        ConnectorError,
        cluster::{
            liveness::{Function, Instance, Nodes},
            records::{self, ABSENT, KEY_USES},
        },
        key_uses::{KeyUses, LastUses, now},
        peers::{Peers, Query},
        record,
        supervisor::Supervisor,
    },
};

/// How often a node compares the record with what it knows.
const INTERVAL: Duration = Duration::from_secs(10);
/// How far the record may lag behind a key that is in use.
const LAG_SECONDS: u64 = 600;
/// How long a node without a heartbeat has to return, or to finish stopping.
const MISSING_SECONDS: u64 = 3600;
/// About 500 kB. Beyond that, the keys that were used longest ago are forgotten.
const MAX_KEYS: usize = 10_000;
/// The longest that the record delays startup or shutdown.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// All nodes write at once when a rollout restarts their clients.
const ATTEMPTS: usize = 8;

/// Times are in seconds since the epoch.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Stored {
    /// Earlier uses may be missing.
    complete_since: u64,
    last_used: LastUses,
    /// The instances that may know of later uses, each with the time since which it has had no heartbeat.
    nodes: BTreeMap<String, Option<u64>>,
}

impl Stored {
    fn follow_nodes(&mut self, own: &Instance, live: &BTreeSet<Instance>, now: u64) {
        if !self.nodes.contains_key(&own.0) && !live.iter().any(|node| self.nodes.contains_key(&node.0)) {
            self.complete_since = self.complete_since.max(now);
        }
        self.nodes.entry(own.0.clone()).or_default();

        for (node, missing) in &mut self.nodes {
            *missing = if live.iter().any(|live| live.0 == *node) { None } else { missing.or(Some(now)) };
        }

        let is_lost = |since: &u64| since + MISSING_SECONDS < now;
        self.complete_since = self.nodes.values().flatten().copied().filter(is_lost).fold(self.complete_since, u64::max);
        self.nodes.retain(|_, missing| !missing.as_ref().is_some_and(is_lost));
    }

    fn add(&mut self, uses: LastUses) {
        for (id, at) in uses {
            let last = self.last_used.entry(id).or_default();
            *last = at.max(*last);
        }

        if self.last_used.len() > MAX_KEYS {
            let mut times: Vec<_> = self.last_used.values().copied().collect();
            let forgotten = *times.select_nth_unstable(self.last_used.len() - MAX_KEYS - 1).1;
            self.last_used.retain(|_, at| *at > forgotten);
            self.complete_since = self.complete_since.max(forgotten);
        }
    }

    fn is_worth_writing_over(&self, old: &Self) -> bool {
        let lags = |(id, at): (&String, &u64)| old.last_used.get(id).is_none_or(|old| *at >= old + LAG_SECONDS);
        self.nodes != old.nodes || self.last_used.iter().any(lags)
    }

    fn known_since(&self) -> u64 {
        self.nodes.values().flatten().copied().fold(self.complete_since, u64::max)
    }
}

/// What all nodes know.
pub(crate) struct Usage {
    pub last_used: LastUses,
    /// No use after this time is missing. `None` if a running node has not reported its uses.
    pub complete_since: Option<u64>,
    pub unreachable_nodes: Vec<String>,
}

/// What the running nodes have in their files, which can differ.
pub(crate) struct AcceptedKeys<K> {
    /// With the node ID.
    pub by_node: Vec<(String, Vec<K>)>,
    /// The nodes that did not say.
    pub unknown_nodes: Vec<String>,
}

pub(crate) struct KeyLedger {
    broker: Arc<dyn Engine>,
    peers: Arc<Peers>,
    uses: Arc<KeyUses>,
    /// Held during an update.
    has_stopped: Mutex<bool>,
}

impl KeyLedger {
    /// Call before the node serves.
    pub async fn start(broker: Arc<dyn Engine>, peers: Arc<Peers>, uses: Arc<KeyUses>, supervisor: &Supervisor) -> Arc<Self> {
        let _ = peers.key_uses.set(uses.clone());
        let ledger = Arc::new(Self { broker, peers, uses, has_stopped: Mutex::new(false) });
        let _ = timeout(WRITE_TIMEOUT, ledger.update(false)).await;

        let running = ledger.clone();
        supervisor.spawn_past_drain(async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                if *running.has_stopped.lock().await {
                    return;
                }
                if let Err(error) = running.update(false).await {
                    tracing::debug!(%error, "cannot record the use of keys");
                }
            }
        });
        ledger
    }

    /// Call after the last request. If it fails, the stop counts as a crash.
    pub async fn stop(&self) {
        let _ = timeout(WRITE_TIMEOUT, self.update(true)).await;
    }

    /// Lets the nodes ask this one for its keys. `list` returns a JSON array.
    pub fn share_accepted_keys(&self, list: impl Fn() -> serde_json::Value + Send + Sync + 'static) {
        let _ = self.peers.accepted_keys.set(Box::new(list));
    }

    pub async fn accepted_keys<K: DeserializeOwned>(&self) -> Result<AcceptedKeys<K>, ConnectorError> {
        let (replies, ..) = self.peers.poll_live::<Vec<K>>(&Query::AcceptedKeys).await?;
        Ok(AcceptedKeys { by_node: replies.received, unknown_nodes: replies.unreachable })
    }

    pub async fn usage(&self) -> Result<Usage, ConnectorError> {
        // The record is read last, because a node may stop instead of replying.
        let (replies, mut silent, _) = self.peers.poll_live::<(String, LastUses)>(&Query::KeyUses).await?;
        let mut stored = self.update(false).await?;

        for (_, (instance, uses)) in replies.received {
            silent.remove(&Instance(instance));
            stored.add(uses);
        }
        let complete_since = silent.is_empty().then(|| stored.known_since());
        Ok(Usage { last_used: stored.last_used, complete_since, unreachable_nodes: replies.unreachable })
    }

    /// Returns the record together with what this node knows.
    async fn update(&self, is_stopping: bool) -> Result<Stored, ConnectorError> {
        let mut has_stopped = self.has_stopped.lock().await;
        *has_stopped |= is_stopping;
        let own = &self.peers.membership.instance;

        for _ in 0..ATTEMPTS {
            // In this order, every running node that the record lists is among the live ones.
            let found = self.broker.get(Kind::System, KEY_USES).await?;
            let live = self.live_nodes().await?;

            // A corrupt record is replaced.
            let old: Stored = found.as_ref().and_then(|found| record::decode(found).ok()).unwrap_or_default();
            let mut next = old.clone();
            next.follow_nodes(own, &live, now());
            next.add(self.uses.report());
            if *has_stopped {
                next.nodes.remove(&own.0);
            }
            if !is_stopping && !next.is_worth_writing_over(&old) {
                return Ok(next);
            }

            let version = found.map_or(ABSENT, |found| found.version);
            match records::write(self.broker.as_ref(), KEY_USES, version, record::encode(&next)?).await {
                Ok(_) | Err(EngineError::Full(_)) => return Ok(next),
                Err(EngineError::Conflict(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(ConnectorError::Contended)
    }

    async fn live_nodes(&self) -> Result<BTreeSet<Instance>, EngineError> {
        if !self.broker.capabilities().multiple_nodes {
            return Ok(BTreeSet::from([self.peers.membership.instance.clone()]));
        }
        Ok(Nodes::read(self.broker.as_ref(), &[Function::Pushing]).await?.into_instances())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets the first of the live nodes update the record, and returns since when it is complete.
    fn follow(stored: &mut Stored, live: &[&str], now: u64) -> u64 {
        let instance = |name: &&str| Instance((*name).to_owned());
        stored.follow_nodes(&instance(&live[0]), &live.iter().map(instance).collect(), now);
        stored.known_since()
    }

    #[test]
    fn a_rolling_restart_leaves_no_gap_and_a_full_stop_does() {
        let mut stored = Stored::default();
        assert_eq!(follow(&mut stored, &["a"], 10), 10);
        assert_eq!(follow(&mut stored, &["b", "a"], 20), 10);

        // A node's heartbeat ends before its last write.
        assert_eq!(follow(&mut stored, &["b"], 30), 30);
        stored.nodes.remove("a");
        assert_eq!(follow(&mut stored, &["b"], 40), 10);

        stored.nodes.remove("b");
        assert_eq!(follow(&mut stored, &["d", "c"], 50), 50);
    }

    #[test]
    fn nothing_is_known_before_a_crashed_node_disappeared() {
        let mut stored = Stored::default();
        follow(&mut stored, &["a"], 10);
        follow(&mut stored, &["b", "a"], 20);

        for now in [30, 40, 2 * MISSING_SECONDS] {
            assert_eq!(follow(&mut stored, &["a"], now), 30);
        }
        assert_eq!(stored.nodes.len(), 1);
    }

    #[test]
    fn a_key_in_constant_use_is_written_every_ten_minutes() {
        let (mut stored, mut writes) = (Stored::default(), 0);
        for now in 0..3600 {
            let mut next = stored.clone();
            next.add(LastUses::from([("key".to_owned(), now)]));
            if next.is_worth_writing_over(&stored) {
                (stored, writes) = (next, writes + 1);
            }
        }
        assert_eq!(writes, 6);
    }

    #[test]
    fn a_forgotten_key_is_unused_only_since_its_last_use() {
        let mut stored = Stored::default();
        stored.add((1..=MAX_KEYS as u64 + 5).map(|at| (at.to_string(), at)).collect());
        assert_eq!((stored.last_used.len(), stored.known_since()), (MAX_KEYS, 5));
    }

    #[test]
    fn the_record_matches_its_fixture() {
        let stored = Stored {
            complete_since: 1_700_000_000,
            last_used: LastUses::from([("key".to_owned(), 1_700_000_100)]),
            nodes: BTreeMap::from([("a+pulse".to_owned(), None), ("c+rate-units+v0.9.0".to_owned(), Some(1_700_000_200))]),
        };
        let fixture = std::fs::read_to_string("tests/formats/key-uses.json").unwrap();
        assert_eq!(record::encode(&stored).unwrap(), fixture.trim_end());
    }
}
