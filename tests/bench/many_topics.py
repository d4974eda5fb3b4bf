#!/usr/bin/env python3
"""Compares with NATS on a typical load: many topics with three subscriptions each, single messages, Google's Go client.

Every system syncs to disk, and Redis and PostgreSQL serve two nodes. LANDLINE_BINARY names the binary. Results are medians over
the rounds, and ratios compare them within one run.
"""

import argparse
import contextlib
import dataclasses
import functools
import json
import math
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator

from comparison.systems import NATS_VERSION, Postgres
from comparison.target import TOOLS, cpu_seconds
from servers import BINARY, ROOT, Failed, Process, Redis, free_port

LOAD = ROOT / "target" / "bench" / "manytopics"
SYSTEMS = ["nats", "embedded", "redis", "postgres"]
P99_LIMIT_MS = 100
Result = dict[str, float]


@dataclasses.dataclass(frozen=True)
class Load:
    topics: int = 200
    subscriptions: int = 3
    rate: int = 300
    feature: str = ""


BASE = Load()
SCENARIOS = {
    "base": BASE,
    "max-rate": BASE,
    "2000-topics": Load(topics=2000),
    "idle": Load(rate=0),
    "ordering": Load(feature="ordering"),
    "exactly-once": Load(feature="exactly-once"),
    "push": Load(feature="push"),
    "one-topic": Load(topics=1, subscriptions=1, rate=1000),
}


@dataclasses.dataclass(frozen=True)
class System:
    broker: str
    binary: pathlib.Path = BINARY

    def __str__(self) -> str:
        return self.broker + ("" if self.binary == BINARY else ", before")


class Deployment(contextlib.ExitStack):
    """A system with an empty store, and the load program connected to it."""

    def start(self, system: System, load: Load) -> None:
        self.directory = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.broker_pid: int | None = None
        self.broker_calls: Callable[[], int] = lambda: 0
        if system.broker == "nats":
            self.nodes = [self.start_nats()]
            endpoints = f"nats://127.0.0.1:{self.nodes[0].port}"
        else:
            url = self.start_broker(system.broker)
            self.nodes = [self.start_node(system.binary, url) for _ in range(1 if system.broker == "embedded" else 2)]
            endpoints = ",".join(f"127.0.0.1:{node.port}" for node in self.nodes)
        flags = {"endpoints": endpoints, "topics": load.topics, "subscriptions": load.subscriptions, "feature": load.feature}
        command = [str(LOAD), *(f"-{name}={value}" for name, value in flags.items())]
        self.client = self.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        self.callback(self.client.kill)
        self.read_line()

    def start_nats(self) -> Process:
        config = self.directory / "nats.conf"
        config.write_text(f'jetstream {{\n store_dir: "{self.directory}"\n sync_interval: always\n}}\n')
        server = Process(["nats-server", "-a", "127.0.0.1", "-p", "PORT", "-c", str(config)])
        self.callback(server.kill)
        return server

    def start_broker(self, name: str) -> str:
        if name == "embedded":
            return f"embedded:{self.directory / 'data'}"
        if name == "redis":
            redis = Redis(self.directory / "redis", sync="always")
            self.callback(redis.kill)
            self.broker_pid, self.broker_calls = redis.pid, lambda: function_calls(redis)
            return f"redis://127.0.0.1:{redis.port}"
        postgres = Postgres(free_port(), self.directory / "postgres.log", ("shared_preload_libraries=pg_stat_statements",))
        self.callback(postgres.kill)
        postgres.sql("CREATE EXTENSION pg_stat_statements")
        self.broker_pid = postgres.process.pid
        self.broker_calls = lambda: int(postgres.sql("SELECT sum(calls) FROM pg_stat_statements(false)"))
        return postgres.url

    def start_node(self, binary: pathlib.Path, url: str) -> Process:
        settings = {"PORT": "PORT", "BIND": "127.0.0.1", "ADMIN_ADDRESS": "", "BROKER_URL": url}
        node = Process([str(binary), "serve"], {f"CONNECTORS_GCP_{name}": value for name, value in settings.items()})
        self.callback(node.kill)
        check, deadline = [str(binary), "healthcheck", f"--address=127.0.0.1:{node.port}"], time.monotonic() + 60
        while subprocess.run(check, capture_output=True, check=False).returncode:
            if time.monotonic() > deadline:
                raise Failed("the node did not become ready")
            time.sleep(0.1)
        return node

    def read_line(self) -> str:
        line = self.client.stdout.readline() if self.client.stdout else ""
        if not line:
            raise Failed("the load program failed")
        return line

    def cpu_seconds(self) -> Result:
        nodes, broker = sum(cpu_seconds(node.pid) for node in self.nodes), cpu_seconds(self.broker_pid)
        return {"nodes": nodes, "broker": broker, "servers": nodes + broker, "client": cpu_seconds(self.client.pid)}

    def run(self, rate: int, seconds: int) -> Result:
        """CPU time is in µs per delivery and broker calls are per publish. At rate 0, both are per second."""
        calls, before, start = self.broker_calls(), self.cpu_seconds(), time.monotonic()
        print(rate, seconds, file=self.client.stdin, flush=True)
        report = json.loads(self.read_line())
        elapsed, after = time.monotonic() - start, self.cpu_seconds()
        for text, count in report.pop("errors").items():
            print(f"{count} publishes failed: {text}", file=sys.stderr)
        times = {part: (after[part] - before[part]) * 1e6 / (report["delivered"] or elapsed) for part in after}
        return report | times | {"calls": (self.broker_calls() - calls) / (report["published"] or elapsed)}


def function_calls(redis: Redis) -> int:
    stats = subprocess.check_output(["redis-cli", "-p", str(redis.port), "info", "commandstats"], text=True)
    return sum(map(int, re.findall(r"^cmdstat_(?:fcall|eval)\w*:calls=(\d+)", stats, re.MULTILINE)))


@contextlib.contextmanager
def deploy(system: System, load: Load) -> Iterator[Deployment]:
    with Deployment() as deployment:
        deployment.start(system, load)
        yield deployment


@functools.cache
def measure(system: System, load: Load, seconds: int, rounds: int) -> Result:
    with deploy(system, load) as deployment:
        results = [deployment.run(load.rate, seconds) for _ in range(rounds)]
    medians = {name: statistics.median(result[name] for result in results) for name in results[0]}
    return medians | {"missing": sum(result["missing"] for result in results)}


def highest_rate(system: System, load: Load, seconds: int) -> tuple[int, str]:
    """Doubles the rate until a round fails, and then bisects to within 20%. Also describes the lowest rate that failed."""
    passed, failed, rate, limit = 0, 0, load.rate, ""
    with deploy(system, load) as deployment:
        while rate >= load.rate / 8 and not 0 < failed < passed * 1.2:
            result = deployment.run(rate, seconds)
            if result["missing"] == 0 and max(result["p99_ms"], result["late_p99_ms"]) < P99_LIMIT_MS:
                passed = rate
            else:
                share = result["client"] / (result["client"] + result["servers"])
                culprit = "client" if share > 0.5 or result["late_p99_ms"] > result["p99_ms"] else "server"
                failed, limit = rate, f"{culprit} | {rate} | {result['p99_ms']:.0f} ms | {share:.0%}"
            if result["missing"]:
                # The backlog would distort further rounds.
                break
            rate = round(math.sqrt(passed * failed)) if passed and failed else rate * 2 if passed else rate // 2
    return passed, limit


def cell(value: float, reference: float | None = None) -> str:
    text = f"{value:,.0f}" if value >= 100 else f"{value:.1f}"
    return f"{text} ({value / reference:.2f}x)" if reference else text


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_header(*titles: str) -> None:
    print_row("System", *titles)
    print("|---|" + "--:|" * len(titles))


def report_rates(systems: list[System], load: Load, seconds: int) -> None:
    print_header(f"Publishes/s with p99 under {P99_LIMIT_MS} ms", "Limit", "Failed at", "p99 there", "Client's share of CPU time")
    nats = None
    for system in systems:
        rate, limit = highest_rate(system, load, seconds)
        nats = rate if system.broker == "nats" else nats
        print_row(system, cell(rate, nats), limit)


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
        result = measure(system, BASE if load.feature and system.broker == "nats" else load, seconds, rounds)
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


def install_programs(systems: list[str]) -> None:
    os.environ["PATH"] = f"{TOOLS}:{os.environ['PATH']}"
    subprocess.run(["go", "build", "-buildvcs=false", "-o", LOAD, "./manytopics"], cwd=ROOT / "tests/clients/go", check=True)
    version = subprocess.run("nats-server -v", shell=True, capture_output=True, text=True, check=False).stdout
    if "nats" in systems and NATS_VERSION not in version:
        package = f"github.com/nats-io/nats-server/v2@{NATS_VERSION}"
        subprocess.run(["go", "install", package], env={**os.environ, "GOBIN": str(TOOLS), "CGO_ENABLED": "0"}, check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    parser.add_argument("--before", type=pathlib.Path, help="an older binary to measure as well")
    parser.add_argument("--seconds", type=int, default=3, help="length of a round")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    # The client library must not look for Google's metadata server.
    os.environ["GCE_METADATA_HOST"] = f"127.0.0.1:{free_port()}"
    install_programs(options.systems)
    systems = []
    for broker in (broker for broker in SYSTEMS if broker in options.systems):
        systems += [System(broker, options.before)] if options.before and broker != "nats" else []
        systems += [System(broker)]
    is_complete = True
    for name in options.scenarios:
        load = SCENARIOS[name]
        rate = "" if name == "max-rate" else f", {load.rate} publishes/s"
        print(f"\n{name}: {load.topics} topics, {load.topics * load.subscriptions} subscriptions{rate}\n")
        if name == "max-rate":
            report_rates(systems, load, options.seconds)
        else:
            is_complete &= report_costs(systems, load, options.seconds, options.rounds)
    sys.exit(0 if is_complete else 1)


if __name__ == "__main__":
    main()
