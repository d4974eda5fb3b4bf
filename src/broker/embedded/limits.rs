//! Backpressure on the state that does grow, so that it fits into memory and into a checkpoint.

use std::sync::Arc;

use super::keys::KEY_BYTES;
use crate::{
    broker::{
        EngineError,
        queue::{Packing, Queue},
    },
    budget::{Pools, broker_state},
};

/// Delivery state may take one in this many bytes of the broker's memory. A checkpoint briefly needs two more copies of it. The
/// eighth that the three shares leave is for caches.
const DELIVERY_SHARE: u64 = 8;
/// The same for index summaries and the bitmaps of filtered subscriptions. Deferred keys may use what those leave.
const BACKLOG_SHARE: u64 = 4;
/// The same for the keys that detect duplicates.
const KEY_SHARE: u64 = 4;
/// Every subscription may use one in this many bytes of the delivery budget, whatever the others use.
const GUARANTEED_SHARE: u64 = 256;

/// Budgets and their use, in bytes.
pub struct Limits {
    /// A ceiling on the broker's memory, which tests lower.
    pub memory: u64,
    /// The node's transform workers reduce the broker's memory.
    pub pools: Option<Arc<Pools>>,
    /// Memory used for leases, redeliveries and ordering keys.
    pub delivery: u64,
    /// Memory used for the backlog, as of the last sweep.
    pub backlog: u64,
    /// Memory used for the compact form of deferred keys.
    pub sleeping: u64,
    /// While the disk is full, the delivery state that the next checkpoint has space for.
    pub checkpoint: Option<u64>,
    /// The same for the compact form of deferred keys.
    pub checkpoint_sleeping: Option<u64>,
    /// The disk has no space to reserve for a larger checkpoint.
    pub reserve_incomplete: bool,
    pub packing: Packing,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            memory: u64::MAX,
            pools: None,
            delivery: 0,
            backlog: 0,
            sleeping: 0,
            checkpoint: None,
            checkpoint_sleeping: None,
            reserve_incomplete: false,
            packing: Packing::default(),
        }
    }
}

impl Limits {
    fn total(&self) -> u64 {
        let transforms = self.pools.as_deref().map_or(0, Pools::transform_bytes);
        self.memory.min(broker_state(transforms))
    }

    /// The delivery state allowed to a queue that has `own` bytes of it: half of what the other queues leave.
    fn delivery_limit(&self, own: u64) -> u64 {
        let budget = (self.total() / DELIVERY_SHARE).min(self.checkpoint.unwrap_or(u64::MAX));
        (budget.saturating_sub(self.delivery - own) / 2).max(budget / GUARANTEED_SHARE)
    }

    /// The same for the compact form of its deferred keys: seven eighths of what the other queues leave.
    fn sleeping_limit(&self, own: u64) -> u64 {
        let budget = self.backlog_budget();
        let shared = budget.saturating_sub(self.backlog).min(self.checkpoint_sleeping.unwrap_or(u64::MAX));
        (shared.saturating_sub(self.sleeping.saturating_sub(own)) / 8 * 7).max(budget / GUARANTEED_SHARE)
    }

    pub fn backlog_budget(&self) -> u64 {
        self.total() / BACKLOG_SHARE
    }

    /// How many keys all topics together may keep.
    pub fn key_budget(&self) -> u64 {
        self.total() / KEY_SHARE / KEY_BYTES
    }

    /// Sets the limits of a queue that has `own` bytes of the delivery state.
    pub fn apply(&self, queue: &mut Queue, own: u64) {
        queue.limit_memory(self.delivery_limit(own));
        queue.limit_sleeping(self.sleeping_limit(queue.sleeping_bytes()));
        queue.enable_packing(self.packing);
    }

    pub fn admit_publish(&self) -> Result<(), EngineError> {
        let (used, limit) = (self.backlog, self.backlog_budget());
        if used > limit {
            return Err(EngineError::Full(format!(
                "the backlog's index uses {used} bytes, and the memory limit allows it {limit}"
            )));
        }
        Ok(())
    }

    pub fn admit_resource(&self) -> Result<(), EngineError> {
        if self.reserve_incomplete { Err(EngineError::Full("no disk space for more resources".into())) } else { Ok(()) }
    }
}
