//! Who holds and who waits for this node's memory and transform workers.

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};

use crate::budget::{Pools, Usage};

/// Holders, and waiters, that a finding names.
const LISTED: usize = 5;

/// A pool on one node that some resource waits for, and a subscription's part in that.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::connector) struct Contention {
    node: String,
    pub is_memory: bool,
    usage: Usage,
    pub waits: bool,
    /// The subscription is one of the largest holders.
    pub holds: bool,
}

impl Contention {
    pub fn on_this_node(pools: &Pools, node: &str, subscription: &str) -> Vec<Self> {
        let describe = |mut usage: Usage, is_memory: bool| {
            let waits = usage.waiters.iter().any(|(name, _)| name == subscription);
            // The diagnosis itself may have waited, as `operators/peek`.
            usage.waiters.retain(|(name, _)| name != subscription && !name.starts_with("operators/"));
            usage.waiters.truncate(LISTED);
            usage.holders.truncate(LISTED);
            let holds = !usage.waiters.is_empty() && usage.holders.iter().any(|(name, _)| name == subscription);
            (waits || holds).then(|| Self { node: node.to_owned(), is_memory, usage, waits, holds })
        };
        let workers =
            [&pools.transforms, &pools.large_transforms].into_iter().filter_map(|pool| describe(pool.usage(usize::MAX), false));
        describe(pools.deliveries.usage(usize::MAX), true).into_iter().chain(workers).collect()
    }

    fn amount(&self, amount: usize) -> String {
        if self.is_memory { ByteSize(amount as u64).to_string() } else { amount.to_string() }
    }

    pub fn describe(&self) -> Vec<String> {
        let Usage { pool, capacity, used, holders, waiters, .. } = &self.usage;
        let list = |verb: &str, owners: &[(String, usize)]| {
            let owners: Vec<_> = owners.iter().map(|(name, amount)| format!("{name} ({})", self.amount(*amount))).collect();
            (!owners.is_empty()).then(|| format!("{verb}: {}.", owners.join(", ")))
        };
        let total = format!("Node {} uses {} of {} in the pool {pool}.", self.node, self.amount(*used), self.amount(*capacity));
        [Some(total), list("Largest holders", holders), list("Others that wait", waiters)].into_iter().flatten().collect()
    }
}
