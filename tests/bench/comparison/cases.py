"""What compare.py measures."""

from . import loads
from .runner import Case, Load, Runner
from .systems import ALL, BASELINE, BROKERS, FSYNC, NATS, NATS_SYNC, REDIS

SINGLE, SMALL, MEDIUM, LARGE = "Publish 1 KB × 1", "Publish 100 B × 100", "Publish 1 KB × 100", "Publish 10 KB × 10"
DRAIN, END_TO_END = "Receive and ack 1 KB", "End to end 100 B × 100"
THROUGHPUT = {
    SINGLE: "publish --bytes=1000 --batch=1 --connections=1",
    SMALL: "publish --bytes=100 --batch=100 --connections=1",
    MEDIUM: "publish --bytes=1000 --batch=100 --connections=1",
    LARGE: "publish --bytes=10000 --batch=10 --connections=1",
    DRAIN: "drain --bytes=1000 --batch=100 --connections=1",
    END_TO_END: "end-to-end --bytes=100 --batch=100 --connections=1",
}
RAW_LOG, GROWING_LOG = "Raw log", "Growing raw log"

AFTER_START, SUSTAINED = "1 KB, just after start", "10 KB for 20 s"
LATENCY = "latency --bytes=1000 --rate=1000 --connections=2"

PLAIN, TLS = "Plain StreamingPull", "TLS, `AUTH=enforce` and quotas"
DELIVERY: dict[str, Load] = {
    PLAIN: THROUGHPUT[DRAIN],
    "Exactly-once": f"{THROUGHPUT[DRAIN]} --exactly-once",
    TLS: THROUGHPUT[DRAIN],
    "REST": loads.rest,
}

ONE_CONSUMER, TEN_CONSUMERS = "Ordered, one consumer", "Ordered, ten consumers"
SHARED_KEYS = "drain --bytes=100 --batch=100 --connections=1 --keys=100 --interleave-keys --max-outstanding=100"

ONE_SUBSCRIPTION = "One subscription"
SUBSCRIPTIONS = {ONE_SUBSCRIPTION: "end-to-end", "100 ordering keys": "ordered", "Filter": "filtered", "Fan-out to 10": "fan-out"}


def throughput(row: str, system: str) -> Case:
    variants = [THROUGHPUT[row]]
    if row == SINGLE:
        # On one connection, client and server can end up taking turns instead of working in parallel.
        variants.append(variants[0].replace("--connections=1", "--connections=2"))
    if system not in (NATS, NATS_SYNC):
        return Case(row, system, variants)
    modes = {SINGLE: ["sync", "async"], DRAIN: ["fast" if system == NATS else "atomic"]}.get(row, ["async", "atomic", "fast"])
    return Case(row, system, [f"{load} --mode={mode}" for load in variants for mode in modes])


def measure(runner: Runner) -> None:
    # Latency comes first, before the disk has gigabytes of deleted files to discard.
    runner.measure([Case(AFTER_START, system, [LATENCY], round(3000 * runner.seconds)) for system in ALL])
    runner.measure([Case(SUSTAINED, system, [loads.sustained], 20_000) for system in (FSYNC, NATS_SYNC)], rounds=1)
    disk = [Case(RAW_LOG, BASELINE, [loads.raw_log]), Case(GROWING_LOG, BASELINE, [loads.growing_raw_log])]
    for row in THROUGHPUT:
        # The baseline stores no backlog to receive.
        cases = [throughput(row, system) for system in ALL if (row, system) != (DRAIN, BASELINE)]
        runner.measure(cases + disk if row == SMALL else cases, warm=True)
    for broker in BROKERS:
        runner.measure([Case(row, broker, [load], tls=row == TLS) for row, load in DELIVERY.items()])
        runner.measure([Case(row, broker, [f"{load} --publishers=1 --connections=1"]) for row, load in SUBSCRIPTIONS.items()])
    consumers = {ONE_CONSUMER: 1, TEN_CONSUMERS: 10}
    runner.measure([Case(row, REDIS, [f"{SHARED_KEYS} --streams={count}"], 50_000) for row, count in consumers.items()])
