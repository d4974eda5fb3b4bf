#!/usr/bin/env python3
"""The headline rates: messages published, delivered and acknowledged on one topic for a minute, on every broker and on NATS.

Publishers stay at most 10,000 messages ahead of the consumer, so the rate is one that the system can keep up.
LANDLINE_BINARY names an optimized binary, and TMPDIR the disk to test, which needs 5 GB. Needs Go, redis-server and PostgreSQL.
"""

import argparse
import signal
import statistics
import sys

import readme
from comparison import conditions
from comparison.markdown import number, table
from comparison.systems import FSYNC, NATS, NATS_SYNC, NO_SYNC, POSTGRES, REDIS, Systems
from comparison.target import Target

SYSTEMS = {
    "embedded": FSYNC,
    "redis": REDIS,
    "postgres": POSTGRES,
    "nats": NATS_SYNC,
    "nats-no-sync": NATS,
    "embedded-no-sync": NO_SYNC,
}
# With the defaults, a minute could pass without a checkpoint or a vacuum.
POSTGRES_SETTINGS = ("checkpoint_timeout=30s", "autovacuum_naptime=15s", "log_checkpoints=on", "log_autovacuum_min_duration=0")
# The title, the flags, and the publish APIs of NATS to choose from.
LOADS = {
    "single": ("1 KB messages, one per request", "--bytes=1000 --batch=1 --connections=2", ("sync", "async")),
    "batched": ("100-byte messages in batches of 100", "--bytes=100 --batch=100 --connections=2", ("async", "atomic", "fast")),
}


def upkeep(systems: Systems, name: str, target: Target) -> str:
    """Shows that the run included the work that a short sample misses."""
    if name == REDIS and systems.redis:
        return f"{systems.redis.info()['aof_rewrites']} log rewrites"
    if name == POSTGRES and systems.database:
        log = (target.directory / "postgres.log").read_text("utf-8")
        return f"{log.count('checkpoint starting')} checkpoints, {log.count('automatic vacuum')} vacuums"
    if target.nats:
        return "nothing deleted"
    segments = [int(path.stem) for path in target.directory.rglob("*") if path.stem.isdigit()]
    return f"{max(segments) - len(segments)} log segments freed"


def measure(name: str, load: str, seconds: int) -> float:
    title, flags, modes = LOADS[load]
    command = f"end-to-end {flags}"
    with Systems(POSTGRES_SETTINGS) as systems, systems.start(name) as target:
        if target.nats:
            variants = (f"{command} --mode={mode}" for mode in modes)
            command = max(variants, key=lambda variant: target.bench(f"{variant} --seconds=1", 0)["messages_per_second"])
        rate = target.bench(f"{command} --seconds={seconds}", 0)["messages_per_second"]
        print(f"{title}; {name}: {rate:,.0f}/s; {upkeep(systems, name, target)} ({command})", file=sys.stderr)
    return rate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=[key for key in SYSTEMS if SYSTEMS[key] != NO_SYNC])
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--seconds", type=int, choices=range(1, 601), default=60, metavar="SECONDS")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--update-docs", action="store_true", help="rewrite the tables in the README and docs/reference")
    options = parser.parse_args()
    names = [SYSTEMS[name] for name in options.systems]
    if options.update_docs and (options.seconds < 60 or not set(readme.SYSTEMS) <= set(names)):
        parser.error("--update-docs needs at least 60 seconds and the default systems")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    rates: dict[tuple[str, str], list[float]] = {(load, name): [] for load in options.loads for name in names}
    for _ in range(options.rounds):
        for (load, name), samples in rates.items():
            samples.append(measure(name, load, options.seconds))
    rows = ([LOADS[load][0], *(number(statistics.median(rates[load, name])) for name in names)] for load in options.loads)
    section = conditions.captioned(table(["Messages per second", *names], rows), options.rounds, f"{options.seconds} s")
    print(section)
    if options.update_docs:
        readme.update_pages({"setup": conditions.setup(), "sustained": section})


if __name__ == "__main__":
    main()
