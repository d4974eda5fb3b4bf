//! Metrics of the memory budget and the worker slots.

use crate::{
    budget::{self, Pools, Usage},
    telemetry::exposition::{Fixed, Kind, Sink, fixed},
};

/// Holders, and waiters, that have samples of their own in each pool.
const LISTED: usize = 20;
const OWNER_LABELS: &str = "pool, project_id, resource";

/// The families of one kind of pool, in the order of [`write`].
type Families = [Fixed; 5];

static MEMORY: Families = [
    fixed("landline_memory_capacity_bytes", Kind::Gauge, "pool", "Size of a memory pool: requests, acks or deliveries"),
    fixed("landline_memory_used_bytes", Kind::Gauge, "pool", "Memory reserved in the pool"),
    fixed("landline_memory_denials_total", Kind::Counter, "pool", "Times that a request was rejected or a delivery had to wait"),
    fixed("landline_memory_held_bytes", Kind::Gauge, OWNER_LABELS, "Memory held by each of the 20 largest holders"),
    fixed("landline_memory_waiting_bytes", Kind::Gauge, OWNER_LABELS, "Memory awaited by, or just denied to, up to 20 resources"),
];
static WORKERS: Families = [
    fixed(
        "landline_workers_capacity",
        Kind::Gauge,
        "pool",
        "Worker slots for transforms, REST conversion, schema compilation or export encoding",
    ),
    fixed("landline_workers_used", Kind::Gauge, "pool", "Worker slots in use"),
    fixed("landline_workers_waits_total", Kind::Counter, "pool", "Jobs that had to wait for a slot"),
    fixed("landline_workers_held", Kind::Gauge, OWNER_LABELS, "Worker slots held by each resource"),
    fixed("landline_workers_waiting", Kind::Gauge, OWNER_LABELS, "Jobs that wait, or just waited, for up to 20 resources"),
];
static LIMIT: Fixed = fixed("landline_memory_limit_bytes", Kind::Gauge, "", "Memory that the pools are sized from");
static STALLED: Fixed =
    fixed("landline_stalled_transfers_total", Kind::Counter, "pool", "Uploads and deliveries abandoned as stalled or too slow");

pub(crate) fn families() -> impl Iterator<Item = &'static Fixed> {
    [&LIMIT].into_iter().chain(&MEMORY).chain([&STALLED]).chain(&WORKERS)
}

pub(crate) fn collect(text: &mut dyn Sink, pools: &Pools) {
    text.head(LIMIT.name, LIMIT.kind, LIMIT.about);
    text.sample(LIMIT.name, &[], budget::limit::planned() as f64);
    let memory = write(text, &MEMORY, pools.memory().map(|pool| pool.usage(LISTED)).into());
    totals(text, &STALLED, &memory, |usage| usage.revoked as f64);
    write(text, &WORKERS, pools.workers().map(|pool| pool.usage(LISTED)).into());
}

fn write(text: &mut dyn Sink, [capacity, used, denied, held, waiting]: &Families, pools: Vec<Usage>) -> Vec<Usage> {
    totals(text, capacity, &pools, |usage| usage.capacity as f64);
    totals(text, used, &pools, |usage| usage.used as f64);
    totals(text, denied, &pools, |usage| usage.denied as f64);
    owners(text, held, &pools, |usage| &usage.holders);
    owners(text, waiting, &pools, |usage| &usage.waiters);
    pools
}

fn totals(text: &mut dyn Sink, family: &Fixed, pools: &[Usage], value: fn(&Usage) -> f64) {
    text.head(family.name, family.kind, family.about);
    pools.iter().for_each(|usage| text.sample(family.name, &[("pool", &usage.pool)], value(usage)));
}

fn owners(text: &mut dyn Sink, family: &Fixed, pools: &[Usage], list: fn(&Usage) -> &[(String, usize)]) {
    text.head(family.name, family.kind, family.about);
    for usage in pools {
        for (name, amount) in list(usage) {
            let (project, resource) = match name.strip_prefix("projects/") {
                Some(rest) => rest.split_once('/').unwrap_or((rest, "")),
                None => ("", name.as_str()),
            };
            text.sample(family.name, &[("pool", &usage.pool), ("project_id", project), ("resource", resource)], *amount as f64);
        }
    }
}
