#!/usr/bin/env python3
"""Compares with NATS on a typical load: many topics with three subscriptions each, single messages, Google's Go client.

Every system but nats-no-sync syncs to disk, and Redis and PostgreSQL serve two nodes. clusterN is a Redis Cluster of N shards.
redis-far and postgres-far respond 2.5 ms late, and postgres-standby-far has a synchronous standby at that distance.
BROKER-secured has TLS, AUTH=enforce and quotas. Replicated systems are secured and keep three copies. baseline stores nothing.
LANDLINE_BINARY names the binary. Results are medians over the rounds, and ratios compare them within one run.

max-rate charts latency at fixed rates, and derives the highest rate with p99 under 100 ms. It uses a cheaper client that makes
the same calls, and writes its results to target/performance.
"""

import argparse
import dataclasses
import functools
import pathlib
import signal
import statistics
import sys

import readme
from comparison import conditions, latency_chart, many_topics_tables, max_rate, syncs
from comparison.curves import OVERLOAD_MS
from comparison.deployment import (
    BROKERS,
    DISTANT,
    LOCAL,
    REPLICATED,
    ROUND_TRIP_MS,
    SECURED,
    SHARDS,
    SYSTEMS,
    Load,
    Result,
    System,
    deploy,
)

OUTPUT = readme.ROOT / "target" / "performance"
CHART = "max-rate.svg"
ROUNDS = 3
# Near its highest rate, a system's p99 varies widely between samples.
MAX_RATE_ROUNDS = 5
BASE = Load()
SCENARIOS = {
    "base": BASE,
    "quiet": Load(rate=100),
    # NATS has a Raft group for each stream and consumer, and all three replicas share the machine.
    "replicated": Load(topics=20, rate=100),
    # --rates replaces the rate.
    "max-rate": Load(lean=True, p99_limit_ms=OVERLOAD_MS),
    "2000-topics": Load(topics=2000),
    "idle": Load(rate=0),
    "ordering": Load(feature="ordering"),
    "exactly-once": Load(feature="exactly-once"),
    "push": Load(feature="push"),
    "one-topic": Load(topics=1, subscriptions=1, rate=1000),
}
# The other scenarios run on the single local servers.
DEFAULT_SYSTEMS = {
    "base": [name for name in SYSTEMS if name not in REPLICATED],
    "replicated": REPLICATED,
}


@functools.cache
def measure(system: System, load: Load, seconds: int, rounds: int) -> Result:
    with deploy(system, load) as deployment:
        results = [deployment.run(load.rate, seconds) for _ in range(rounds)]
    medians = {name: statistics.median(result[name] for result in results) for name in results[0]}
    return medians | {"missing": sum(result["missing"] for result in results)}


def cell(value: float, reference: float | None = None) -> str:
    text = f"{value:,.0f}" if value >= 100 else f"{value:.1f}"
    return f"{text} ({value / reference:.2f}x)" if reference else text


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_header(*titles: str) -> None:
    print_row("System", *titles)
    print("|---|" + "--:|" * len(titles))


def report_rates(systems: list[System], load: Load, options: argparse.Namespace) -> None:
    rounds = options.rounds or MAX_RATE_ROUNDS
    curves = max_rate.measure(systems, load, options.rates, options.seconds, rounds)

    summary = conditions.captioned(max_rate.summary(curves), rounds, f"{options.seconds} s")
    if options.before:
        summary += f'\n"Before" is {conditions.build(options.before)}.'
    report = f"{max_rate.details(curves)}\n\n{summary}\n"
    print(report, flush=True)

    chart = latency_chart.draw(curves)
    OUTPUT.mkdir(parents=True, exist_ok=True)
    (OUTPUT / "max-rate.md").write_text(report, "utf-8")
    (OUTPUT / CHART).write_text(chart, "utf-8")
    print(f"Chart: {OUTPUT / CHART}", flush=True)

    if options.update_docs:
        readme.PAGE.with_name(CHART).write_text(chart, "utf-8")
        readme.update_pages({"max-rate": f"![p50 and p99 latency against the publish rate]({CHART})\n\n{summary}"})


def report_costs(systems: list[System], load: Load, seconds: int, rounds: int) -> bool:
    """Returns whether every message arrived."""
    is_variant = bool(load.feature) or load.topics > BASE.topics
    cpu, calls = ("CPU µs per delivery", "Broker calls per publish") if load.rate else ("CPU µs per second", "Broker calls/s")
    extra = ["CPU against the base load"] if is_variant else []
    print_header("p50, ms", "p99, ms", cpu, "Nodes", "Broker", calls, "Client's CPU", "Missing", *extra)
    nats: Result = {}
    is_complete = True
    for system in systems:
        # NATS has no counterpart to the features, and runs the base load.
        result = measure(system, BASE if load.feature and system.is_nats else load, seconds, rounds)
        nats = result if system.broker == "nats" else nats
        cells = [cell(result[name], nats.get(name)) for name in ("p50_ms", "p99_ms", "servers")]
        cells += [cell(result[name], nats.get("servers")) if result[name] else "" for name in ("nodes", "broker")]
        cells += [cell(result["calls"]) if result["broker"] else "", cell(result["client"], nats.get("client"))]
        cells += [str(result["missing"])]
        if is_variant:
            cells += [f"{result['servers'] / measure(system, BASE, seconds, rounds)['servers']:.2f}x"]
        print_row(system, *cells)
        is_complete &= result["missing"] == 0
    return is_complete


def report_scale(systems: list[System], load: Load, seconds: int, rounds: int) -> None:
    """Compares each secured, clustered or distant system with the plain one."""

    def pair(system: System, reference: str) -> tuple[Result, Result]:
        other = dataclasses.replace(system, broker=reference)
        return measure(system, load, seconds, rounds), measure(other, load, seconds, rounds)

    if secured := [system for system in systems if system.broker in SECURED]:
        print()
        print_header("CPU µs, against no security", "p50, ms", "p99, ms")
        for system in secured:
            result, plain = pair(system, SECURED[system.broker])
            print_row(system, *(cell(result[name], plain[name]) for name in ("servers", "p50_ms", "p99_ms")))
    if clusters := [system for system in systems if system.broker in SHARDS]:
        print()
        print_header("Function calls per publish, against one Redis", "Busiest shard's CPU µs per delivery, against one Redis")
        for system in clusters:
            cluster, single = pair(system, "redis")
            print_row(system, *(cell(cluster[name], single[name]) for name in ("calls", "busiest_shard")))
    if distant := [system for system in systems if system.broker in DISTANT]:
        print()
        print_header(f"Round trips of {ROUND_TRIP_MS} ms added to p50", "To p99")
        for system in distant:
            far, near = pair(system, DISTANT[system.broker])
            print_row(system, *(cell((far[name] - near[name]) / ROUND_TRIP_MS) for name in ("p50_ms", "p99_ms")))


def report_floor(systems: list[System], load: Load, seconds: int, rounds: int) -> None:
    """Compares each broker's CPU time with that of the transport baseline plus the broker's syncs."""
    transport = measure(System("baseline"), load, seconds, rounds)["servers"]
    sync = syncs.cpu_microseconds()

    print()
    print_header(f"Syncs per delivery, at {sync:.0f} µs each", "Baseline plus syncs, µs", "CPU µs per delivery, against that")
    for system in systems:
        if system.broker in BROKERS:
            result = measure(system, load, seconds, rounds)
            floor = transport + result["syncs"] * sync
            print_row(system, f"{result['syncs']:.2f}", cell(floor), cell(result["servers"], floor))


def update_docs(scenarios: list[str], seconds: int, rounds: int) -> None:
    """Rewrites the tables whose scenarios have run."""

    def result(broker: str, scenario: str) -> Result:
        return measure(System(broker), SCENARIOS[scenario], seconds, rounds)

    sections = {}
    for scenario, section in (("base", "many-topics"), ("replicated", "replicated")):
        if scenario in scenarios:
            table = many_topics_tables.base({broker: result(broker, scenario) for broker in DEFAULT_SYSTEMS[scenario]})
            sections[section] = conditions.captioned(table, rounds, f"{seconds} s")
    readme.update_pages(sections)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, help="default: those in the scenario's table")
    parser.add_argument("--before", type=pathlib.Path, help="an older binary to measure as well")
    parser.add_argument("--seconds", type=int, default=3, help="length of a sample")
    parser.add_argument("--rounds", type=int, help=f"samples of each cell; default: {ROUNDS}, or {MAX_RATE_ROUNDS} for max-rate")
    parser.add_argument("--rates", nargs="+", type=int, default=max_rate.RATES, help="publishes per second of max-rate")
    parser.add_argument("--update-docs", action="store_true", help="rewrite the tables in the README and docs/reference")
    options = parser.parse_args()
    if options.update_docs and options.systems:
        parser.error("--update-docs needs the default systems")
    if min(options.rates) < 1:
        parser.error("--rates must be positive")

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    rounds = options.rounds or ROUNDS
    is_complete = True
    for name in options.scenarios:
        chosen = options.systems or DEFAULT_SYSTEMS.get(name, LOCAL)
        systems = []
        for system in (System(broker) for broker in SYSTEMS if broker in chosen):
            systems += [System(system.broker, options.before), system] if options.before and not system.is_nats else [system]
        load = SCENARIOS[name]
        rate = "" if name == "max-rate" else f", {load.rate} publishes/s"
        print(f"\n{name}: {load.topics} topics, {load.topics * load.subscriptions} subscriptions{rate}\n")
        if name == "max-rate":
            report_rates(systems, load, options)
        else:
            is_complete &= report_costs(systems, load, options.seconds, rounds)
            report_scale(systems, load, options.seconds, rounds)
            if "baseline" in chosen and load.rate:
                report_floor(systems, load, options.seconds, rounds)
    if options.update_docs and is_complete:
        update_docs(options.scenarios, options.seconds, rounds)
    sys.exit(0 if is_complete else 1)


if __name__ == "__main__":
    main()
