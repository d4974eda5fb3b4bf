//! The memory pools and worker pools of one node.

use std::{
    fmt,
    num::NonZero,
    sync::{Arc, atomic::AtomicUsize},
    thread::available_parallelism,
};

use super::{
    ACKS_PERCENT, DELIVERIES_PERCENT, LARGE_TRANSFORM_BYTES, MIN_TRANSFORM_WORKERS, MemoryPool, REQUESTS_PERCENT,
    TRANSFORM_WORKER_BYTES, WorkerPool, one_per, percent, publish_queue::PublishQueue,
};

const MAX_TRANSFORM_WORKERS: usize = 8;

/// A node creates these before it opens its broker, and shares them between its server and its connector.
pub(crate) struct Pools {
    /// Requests, from their first byte until their response is ready.
    pub requests: Arc<MemoryPool>,
    /// Acks and deadline changes that do not fit into `requests`.
    pub(super) acks: Arc<MemoryPool>,
    /// Messages, from when they are read from the broker until their recipient has them.
    pub deliveries: Arc<MemoryPool>,

    /// Transform workers: one per core, as far as the memory allows, and a spare one that slow functions cannot use.
    pub transforms: Arc<WorkerPool>,
    /// Transform workers whose functions need a lot of memory.
    pub large_transforms: Arc<WorkerPool>,
    /// The right to ask for a transform worker, for resources whose functions exceed their limits.
    pub runaway_turns: Arc<WorkerPool>,
    /// Threads that convert large REST bodies.
    pub conversions: Arc<WorkerPool>,
    /// Threads that compile schemas. The most complex definitions take tens of megabytes.
    pub compilations: Arc<WorkerPool>,
    /// Threads that encode exports. Each project has one account, so the last thread is kept for a project that has none.
    pub export_encoders: Arc<WorkerPool>,

    pub(super) publishes_in_flight: AtomicUsize,
    pub(super) large_publishes: Arc<PublishQueue>,
}

impl Default for Pools {
    fn default() -> Self {
        let cores = available_parallelism().map_or(2, NonZero::get);
        let transform_workers = cores.min(one_per(256 << 20)).clamp(MIN_TRANSFORM_WORKERS, MAX_TRANSFORM_WORKERS) + 1;
        let large_transform_workers = one_per(1 << 30).clamp(1, MAX_TRANSFORM_WORKERS);

        Self {
            requests: MemoryPool::new("requests", percent(REQUESTS_PERCENT)),
            acks: MemoryPool::new("acks", percent(ACKS_PERCENT)),
            deliveries: MemoryPool::new("deliveries", percent(DELIVERIES_PERCENT)),
            transforms: WorkerPool::untimed("transforms", transform_workers),
            large_transforms: WorkerPool::timed("large_transforms", large_transform_workers),
            runaway_turns: WorkerPool::untimed("runaway_transforms", 1),
            conversions: WorkerPool::timed("rest_conversions", 4),
            compilations: WorkerPool::timed("schema_compilations", 2),
            export_encoders: WorkerPool::untimed("export_encoders", 4),
            publishes_in_flight: AtomicUsize::new(0),
            large_publishes: Arc::default(),
        }
    }
}

impl Pools {
    pub fn memory(&self) -> [&MemoryPool; 3] {
        [&self.requests, &self.acks, &self.deliveries]
    }

    pub fn workers(&self) -> [&WorkerPool; 5] {
        [&self.transforms, &self.large_transforms, &self.conversions, &self.compilations, &self.export_encoders]
    }

    /// The memory of the transform workers. Each kind counts once the node has run one.
    pub fn transform_bytes(&self) -> u64 {
        let small = self.transforms.capacity_if_used() as u64 * TRANSFORM_WORKER_BYTES;
        let large = self.large_transforms.capacity_if_used() as u64 * LARGE_TRANSFORM_BYTES;
        small + large
    }
}

impl fmt::Debug for Pools {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pools").finish_non_exhaustive()
    }
}
