"""The tables that many_topics.py writes to docs/reference/performance.md."""

from .deployment import DISTANT, ROUND_TRIP_MS, SECURED, SHARDS, Result, System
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


def title(system: System) -> str:
    return TITLES[system.broker] + (", before" if system.is_before else "")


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
