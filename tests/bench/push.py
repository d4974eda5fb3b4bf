#!/usr/bin/env python3
"""Measures how fast a backlog of 1 KB messages is pushed to a Go server, and compares that with wrk against the same server.

LANDLINE_BINARY names the binary. Needs Go, wrk, redis-server and PostgreSQL.
"""

import argparse
import dataclasses
import signal
import statistics
import sys
import time

import readme
from comparison import conditions, endpoint
from comparison.markdown import number, table
from comparison.systems import DISTANT_REDIS, FSYNC, POSTGRES, REDIS, Systems
from comparison.target import Report, cpu_seconds

SYSTEMS = {"embedded": FSYNC, "redis": REDIS, "postgres": POSTGRES, "redis-far": DISTANT_REDIS}
# The most requests that Landline has in flight for one subscription.
WINDOW = 1000
# wrk's best rate over these numbers of connections is the reference.
WRK_CONNECTIONS = (64, 256)


@dataclasses.dataclass(frozen=True)
class Case:
    title: str
    subscriptions: int = 1
    delay_ms: int = 0
    keys: int = 0


CASES = {
    "one": Case("One subscription"),
    "many": Case("200 subscriptions", subscriptions=200),
    "slow": Case("One subscription, endpoint takes 50 ms", delay_ms=50),
    "many-slow": Case("200 subscriptions, endpoint takes 50 ms", subscriptions=200, delay_ms=50),
    "ordered": Case("One subscription, 100 ordering keys", keys=100),
}


def wrk_rate(seconds: int) -> float:
    with endpoint.serve() as server:
        return max(endpoint.wrk(server, connections, seconds) for connections in WRK_CONNECTIONS)


def measure(systems: Systems, system: str, case: Case, requests: int) -> Report:
    messages = max(1, requests // case.subscriptions)
    requests = messages * case.subscriptions
    with endpoint.serve(case.delay_ms) as server, systems.start(system) as target:
        endpoint.create_backlog(target, server, messages, case.subscriptions, case.keys)
        pids = {"node": target.server.pid, "broker": target.broker_pid, "endpoint": server.pid}
        before = {name: cpu_seconds(pid) for name, pid in pids.items()}
        report = server.get(f"run?requests={requests}")
        report |= {name: (cpu_seconds(pid) - before[name]) * 1e6 / requests for name, pid in pids.items()}
        time.sleep(0.2)
        report["duplicates"] = server.get("responses") - requests
    print(
        "{case}; {system}: {messages_per_second:,.0f}/s; CPU µs per push: node {node:.1f}, broker {broker:.1f}, endpoint"
        " {endpoint:.1f}; {connections} connections; {duplicates} duplicates; longest pause {longest_pause:.2f} s".format(
            case=case.title, system=system, **report
        ),
        file=sys.stderr,
    )
    return report


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=["one", "many", "slow"])
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--requests", type=int, default=100_000, help="pushes per sample")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--update-docs", action="store_true", help="rewrite the table in docs/reference/performance.md")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    names = [SYSTEMS[name] for name in options.systems]
    cases = [CASES[name] for name in options.cases]
    wrk_rates = []
    rates: dict[tuple[Case, str], list[float]] = {(case, name): [] for case in cases for name in names}
    with Systems() as systems:
        for _ in range(options.rounds):
            wrk_rates.append(wrk_rate(2))
            for (case, name), samples in rates.items():
                samples.append(measure(systems, name, case, options.requests)["messages_per_second"])

    def row(case: Case) -> list[str]:
        reference, source = statistics.median(wrk_rates), "wrk"
        if case.delay_ms and (allowed := case.subscriptions * WINDOW * 1000 / case.delay_ms) < reference:
            reference, source = allowed, f"{WINDOW:,} in flight"
        medians = (statistics.median(rates[case, name]) for name in names)
        return [case.title, f"{number(reference)} ({source})", *(f"{number(rate)} ({rate / reference:.2f})" for rate in medians)]

    section = table(["Pushes per second", "Reference", *names], map(row, cases))
    print(section)
    if options.update_docs:
        readme.update_pages({"push": conditions.captioned(section, options.rounds, f"{options.requests:,} pushes")})


if __name__ == "__main__":
    main()
