#!/usr/bin/env python3
"""Compares with NATS on a typical load: many topics with three subscriptions each, single messages, Google's Go client.

Every system but nats-no-sync syncs to disk, and Redis and PostgreSQL serve two nodes. clusterN is a Redis Cluster of N shards.
redis-far and postgres-far respond 2.5 ms late, and postgres-standby-far has a synchronous standby at that distance.
BROKER-secured has TLS, AUTH=enforce and quotas. Replicated systems are secured and keep three copies. baseline stores nothing.
LANDLINE_BINARY names the binary. Results are medians over the rounds, and ratios compare them within one run.

max-rate finds the highest publish rate that holds with p99 under 100 ms. It uses a cheaper client that makes the same calls.
"""

import argparse
import dataclasses
import functools
import pathlib
import signal
import statistics
import sys

import readme
from comparison import conditions, many_topics_tables, max_rate, syncs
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

BASE = Load()
SCENARIOS = {
    "base": BASE,
    "quiet": Load(rate=100),
    # NATS has a Raft group for each stream and consumer, and all three replicas share the machine.
    "replicated": Load(topics=20, rate=100),
    # The search starts at the rate.
    "max-rate": Load(lean=True, p99_limit_ms=100),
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
    # The baseline shows what the transport and the generator leave to any broker.
    "max-rate": [*LOCAL, "baseline"],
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


def report_rates(systems: list[System], load: Load, seconds: int, hold_seconds: int, rounds: int) -> str:
    """Prints the table, and returns it with its caption."""
    runs = [{system: max_rate.find(system, load, seconds, hold_seconds) for system in systems} for _ in range(rounds)]
    results = max_rate.report(runs)
    print(results, flush=True)
    return f"{results}\n\n{conditions.build()}; rates and ratios are the range of {rounds} runs that hold for {hold_seconds} s."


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
    parser.add_argument("--seconds", type=int, default=3, help="length of a round, or of a probe of max-rate")
    parser.add_argument("--hold-seconds", type=int, default=60, help="how long the result of max-rate must hold")
    parser.add_argument("--rounds", type=int, default=3, help="samples of each cell, or whole searches of max-rate")
    parser.add_argument("--update-docs", action="store_true", help="rewrite the tables in the README and docs/reference")
    options = parser.parse_args()
    if options.update_docs and options.systems:
        parser.error("--update-docs needs the default systems")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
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
            rates = report_rates(systems, load, options.seconds, options.hold_seconds, options.rounds)
            if options.update_docs:
                readme.update_pages({"max-rate": rates})
        else:
            is_complete &= report_costs(systems, load, options.seconds, options.rounds)
            report_scale(systems, load, options.seconds, options.rounds)
            if "baseline" in chosen and load.rate:
                report_floor(systems, load, options.seconds, options.rounds)
    if options.update_docs and is_complete:
        update_docs(options.scenarios, options.seconds, options.rounds)
    sys.exit(0 if is_complete else 1)


if __name__ == "__main__":
    main()
