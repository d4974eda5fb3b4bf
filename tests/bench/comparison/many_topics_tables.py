"""The tables that many_topics.py writes to docs/reference/performance.md."""

from collections.abc import Callable

from .deployment import DISTANT, ROUND_TRIP_MS, SECURED, SHARDS, Result
from .markdown import number, table
from .systems import BASELINE, FSYNC, NATS, NATS_SYNC, POSTGRES, REDIS

TITLES = {
    "nats": NATS_SYNC,
    "nats-no-sync": NATS,
    "embedded": FSYNC,
    "redis": REDIS,
    "postgres": POSTGRES,
    "baseline": BASELINE,
    "embedded-secured": "Embedded, secured",
    "redis-secured": "Redis, secured",
    "postgres-secured": "PostgreSQL, secured",
    "nats-replicated": "NATS, secured, three replicas",
    "postgres-replicated": "PostgreSQL, secured, two standbys",
    **{name: f"Redis Cluster, {count} shards" for name, count in SHARDS.items()},
    "redis-far": f"Redis, {ROUND_TRIP_MS} ms away",
    "postgres-far": f"PostgreSQL, {ROUND_TRIP_MS} ms away",
    "postgres-standby-far": f"PostgreSQL, synchronous standby {ROUND_TRIP_MS} ms away",
}
# The scenarios whose CPU time is given relative to the base load.
VARIANTS = {"ordering": "Ordering keys", "exactly-once": "Exactly-once", "push": "Push", "2000-topics": "2,000 topics"}


def base(results: dict[str, Result]) -> str:
    def row(name: str) -> list[str]:
        result = results[name]
        note = ""
        if name in SHARDS:
            note = f"Busiest shard at {result['busiest_shard'] / results['redis']['busiest_shard']:.2f} of one server's CPU time"
        elif name in SECURED:
            note = f"{result['servers'] / results[SECURED[name]]['servers']:.2f} times the CPU time without security"
        elif name in DISTANT:
            note = f"{(result['p50_ms'] - results[DISTANT[name]]['p50_ms']) / ROUND_TRIP_MS:.1f} round trips added to p50"
        broker = [number(result["broker"]), f"{result['calls']:.1f}"] if result["broker"] else ["", ""]
        return [TITLES[name], f"{result['p50_ms']:.1f} / {result['p99_ms']:.1f}", number(result["servers"]), *broker, note]

    head = [
        "System",
        "Latency in ms, p50 / p99",
        "CPU time per delivery in µs",
        "Of that, broker",
        "Broker calls per publish",
        "",
    ]
    return table(head, map(row, results))


def variants(result: Callable[[str, str], Result]) -> str:
    """`result` takes a system and a scenario."""

    def row(name: str) -> list[str]:
        ratios = (result(name, scenario)["servers"] / result(name, "base")["servers"] for scenario in VARIANTS)
        return [TITLES[name], *(f"{ratio:.2f}" for ratio in ratios), f"{result(name, 'idle')['servers'] / 1e6:.1%} of a core"]

    return table(["Relative CPU time", *VARIANTS.values(), "600 idle streams"], map(row, ("embedded", "redis", "postgres")))
