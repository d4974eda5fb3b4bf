//! What an engine reports about itself, so that the layers above need not know which one it is.

use crate::model::meter::HistogramView;

/// The properties of an engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// The engine's name, for operators.
    pub name: &'static str,
    /// Other nodes may use the same store. A record can then change before this node receives the event, push delivery must be
    /// divided among the nodes, and the engine itself stores that an idle stream is using a subscription.
    pub multiple_nodes: bool,
    /// Concurrent calls share a connection and a round trip, instead of each taking a connection from a pool.
    pub pipelines_calls: bool,
    /// The same for calls of [`Engine::stats`](super::Engine::stats).
    pub pipelines_stats: bool,
}

/// What may need an operator's attention. An engine leaves the conditions that it cannot have at their defaults.
#[derive(Debug, Clone, Default)]
pub(crate) struct Health {
    /// Publishes are rejected for lack of space, or soon will be.
    pub is_short_of_space: bool,
    /// The store is new, and one failure of its server would lose confirmed messages.
    pub rejects_publishes: bool,
    pub corrupt_records: u64,
    /// Unreachable Sentinels that the others still count towards a majority.
    pub stale_sentinels: u64,
    /// Subscriptions that get no new messages until earlier ones are acknowledged.
    pub throttled_subscriptions: u64,
    /// The durations of this node's own syncs to disk.
    pub syncs: Option<HistogramView>,
}

/// The durability in effect: what holds a write by the time it is confirmed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Guarantee {
    /// The write is known to be synced to the broker's disk.
    pub fsync: bool,
    /// The number of replicas that have the write.
    pub replicas: u32,
    /// Ways in which confirmed messages can still be lost, each with its remedy.
    pub risks: Vec<String>,
    /// The operator's declarations that stand in for a check, each with what it claims.
    pub declared: Vec<String>,
}

impl Guarantee {
    /// The guarantee of an engine in this process: `fsync` is `None` if it has no disk.
    pub(crate) fn local(fsync: Option<bool>) -> Self {
        let risk = match fsync {
            None => Some("a restart loses all messages: set BROKER_URL to a persistent broker"),
            Some(false) => Some("a crash loses recent writes: set DURABILITY=fsync"),
            Some(true) => None,
        };
        Self { fsync: risk.is_none(), risks: risk.into_iter().map(str::to_owned).collect(), ..Self::default() }
    }

    /// What holds for a write that may go to either of two servers.
    pub(crate) fn weakest(self, other: Self) -> Self {
        let [risks, declared] = [[self.risks, other.risks], [self.declared, other.declared]].map(|lists| {
            let mut all = lists.concat();
            all.sort();
            all.dedup();
            all
        });
        Self { fsync: self.fsync && other.fsync, replicas: self.replicas.min(other.replicas), risks, declared }
    }
}

/// In the terms of the `DURABILITY` setting, without the risks.
impl std::fmt::Display for Guarantee {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.fsync, self.replicas) {
            (false, 0) => f.write_str("none"),
            (true, 0) => f.write_str("fsync"),
            (false, count) => write!(f, "replicas:{count}"),
            (true, count) => write!(f, "fsync, replicas:{count}"),
        }
    }
}
