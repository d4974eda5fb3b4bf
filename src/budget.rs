//! The node's memory budget and its worker slots. See docs/operating/memory.md.
//!
//! Whatever holds message bytes or occupies a worker has a [`Permit`] from a [`MemoryPool`] or a slot of a [`WorkerPool`]. The pools
//! belong to a node, in its [`Pools`]. They are sized from the memory limit, which applies to the process.

pub(crate) mod allocator;
mod idle;
mod ledger;
pub(crate) mod limit;
mod memory;
mod pools;
mod publish_queue;
mod request;
mod transfer;
mod workers;

#[cfg(test)]
pub(crate) use self::memory::Fault;
pub(crate) use self::workers::{Slot, WorkerAccount};
pub(crate) use self::{
    idle::{Idle, Revoked},
    ledger::Usage,
    memory::{Account, MemoryPool, Permit, RESPONSE_BYTES, Tier},
    pools::Pools,
    request::{Exhausted, RequestKind, Reservation, UNCOUNTED_BYTES},
    transfer::{CHUNK_BYTES, Chunks, Stalled, Transfer},
    workers::WorkerPool,
};

/// Percentages of the [`pool_base`], and for the broker's state of the memory limit.
const REQUESTS_PERCENT: usize = 18;
const ACKS_PERCENT: usize = 2;
const DELIVERIES_PERCENT: usize = 15;
const BROKER_BUFFER_PERCENT: usize = 5;
const BROKER_STATE_PERCENT: usize = 35;
/// The program, its threads and its resources.
const BASE_BYTES: u64 = 50 << 20;
const TRANSFORM_WORKER_BYTES: u64 = 24 << 20;
/// In addition, for a worker whose function needs a lot of memory.
const LARGE_TRANSFORM_BYTES: u64 = 150 << 20;
/// Not counting the spare worker.
const MIN_TRANSFORM_WORKERS: usize = 2;
/// The documented minimum of the memory limit.
const MIN_LIMIT_BYTES: u64 = 256 << 20;

/// The size of the broker's message cache or write buffer, if `useful` bytes are the most that help.
pub(crate) fn broker_buffer(useful: usize) -> usize {
    percent(BROKER_BUFFER_PERCENT).min(useful)
}

/// The memory for the embedded broker's index, delivery state and keys, if the transform workers take `transforms` bytes.
pub(crate) fn broker_state(transforms: u64) -> u64 {
    let pools = percent(REQUESTS_PERCENT + ACKS_PERCENT + DELIVERIES_PERCENT + BROKER_BUFFER_PERCENT) as u64;
    state_within(limit::available(), BASE_BYTES + pools + transforms)
}

/// The broker's share, as far as the other parts leave it. Below the documented minimum limit it still gets a sixteenth.
fn state_within(limit: u64, others: u64) -> u64 {
    limit.saturating_sub(others).clamp(limit / 16, (limit / 100 * BROKER_STATE_PERCENT as u64).max(limit / 16))
}

fn percent(share: usize) -> usize {
    usize::try_from(pool_base(limit::planned()) / 100).unwrap_or(usize::MAX / 100) * share
}

/// The memory that the pools are sized from. The transform workers can take much of a small node's limit, so it leaves room for them.
fn pool_base(limit: u64) -> u64 {
    let workers = (MIN_TRANSFORM_WORKERS as u64 + 1) * TRANSFORM_WORKER_BYTES + LARGE_TRANSFORM_BYTES;
    if (MIN_LIMIT_BYTES..limit::SMALL_BELOW).contains(&limit) { (limit - workers).max(MIN_LIMIT_BYTES) } else { limit }
}

fn one_per(bytes: u64) -> usize {
    usize::try_from(limit::planned() / bytes).unwrap_or(usize::MAX / 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_node_leaves_room_for_its_transform_workers() {
        let bases = [128, 256, 300, 512, 1024].map(|mebibytes: u64| pool_base(mebibytes << 20) >> 20);
        assert_eq!(bases, [128, 256, 256, 290, 1024]);
    }

    #[test]
    fn all_parts_together_fit_the_limit() {
        let pools = (REQUESTS_PERCENT + ACKS_PERCENT + DELIVERIES_PERCENT + BROKER_BUFFER_PERCENT) as u64;
        for (mebibytes, workers, large, max_percent) in [(256, 0, 0, 95), (512, 3, 1, 100), (1024, 0, 0, 80), (1024, 5, 1, 100)] {
            let limit: u64 = mebibytes << 20;
            let others =
                BASE_BYTES + pool_base(limit) / 100 * pools + workers * TRANSFORM_WORKER_BYTES + large * LARGE_TRANSFORM_BYTES;
            assert!(others + state_within(limit, others) <= limit * max_percent / 100, "{mebibytes} MiB, {workers} workers");
        }
    }
}
