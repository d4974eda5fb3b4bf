//! The node's memory budget and its worker slots. See docs/memory.md.
//!
//! Whatever holds message bytes or occupies a worker has a [`Permit`] from one of the [`Pool`]s here. The pools are global,
//! because the memory limit applies to the process.

pub(crate) mod limit;
mod pool;
mod request;
mod transfer;

use std::{num::NonZero, sync::LazyLock, thread::available_parallelism};

pub(crate) use self::{
    pool::{Account, Idle, Permit, Pool, Usage},
    request::{Exhausted, Reservation, UNCOUNTED_BYTES},
    transfer::{CHUNK_BYTES, Chunks, Stalled, Transfer},
};

const MAX_TRANSFORM_WORKERS: usize = 8;

/// Requests, from their first byte until their response is ready.
pub(crate) static REQUESTS: LazyLock<Pool> = LazyLock::new(|| Pool::of_bytes("requests", percent(18)));
/// Acks and deadline changes that find no room in [`REQUESTS`].
pub(crate) static ACKS: LazyLock<Pool> = LazyLock::new(|| Pool::of_bytes("acks", percent(2)));
/// Messages, from when they are read from the broker until their recipient has them.
pub(crate) static DELIVERIES: LazyLock<Pool> = LazyLock::new(|| Pool::of_bytes("deliveries", percent(15)));

/// Transform workers: one per core, as far as the memory allows, and a spare one.
pub(crate) static TRANSFORMS: LazyLock<Pool> = LazyLock::new(|| {
    let cores = available_parallelism().map_or(2, NonZero::get);
    Pool::of_slots("transforms", cores.min(one_per(256 << 20)).clamp(2, MAX_TRANSFORM_WORKERS) + 1).untimed()
});
/// Transform workers whose functions need a lot of memory.
pub(crate) static LARGE_TRANSFORMS: LazyLock<Pool> =
    LazyLock::new(|| Pool::of_slots("large_transforms", one_per(1 << 30).clamp(1, MAX_TRANSFORM_WORKERS)));
/// Threads that convert large REST bodies.
pub(crate) static CONVERSIONS: LazyLock<Pool> = LazyLock::new(|| Pool::of_slots("rest_conversions", 4));
/// Threads that compile schemas. The most complex definitions take tens of megabytes.
pub(crate) static COMPILATIONS: LazyLock<Pool> = LazyLock::new(|| Pool::of_slots("schema_compilations", 2));

pub(crate) fn memory_pools() -> [&'static Pool; 3] {
    [&REQUESTS, &ACKS, &DELIVERIES]
}

pub(crate) fn worker_pools() -> [&'static Pool; 4] {
    [&TRANSFORMS, &LARGE_TRANSFORMS, &CONVERSIONS, &COMPILATIONS]
}

/// The size of the broker's message cache or write buffer, if `useful` bytes are the most that help.
pub(crate) fn broker_buffer(useful: usize) -> usize {
    percent(5).min(useful)
}

fn percent(share: usize) -> usize {
    one_per(100) * share
}

fn one_per(bytes: u64) -> usize {
    usize::try_from(limit::planned() / bytes).unwrap_or(usize::MAX / 100)
}
