"""The systems of many_topics.py, each with the load program connected to it."""

import contextlib
import dataclasses
import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator

from programs import go_program
from relay import delaying_relay
from servers import BINARY, Failed, Process, Redis, free_port, landline
from support import Postgres, http_status, wait_until

from . import syncs
from .systems import secure_with_role, start_baseline, start_nats, wait_until_ready
from .target import Target, cpu_seconds

BROKERS = ["embedded", "redis", "postgres"]
LOCAL = ["nats", "nats-no-sync", *BROKERS]
SHARDS = {"cluster3": 3, "cluster6": 6}
# Each distant system, and the same system without the delay. The last has a local primary and a distant synchronous standby.
DISTANT = {"redis-far": "redis", "postgres-far": "postgres", "postgres-standby-far": "postgres"}
# Each system with TLS, authentication and quotas, and the same system without them.
SECURED = {f"{broker}-secured": broker for broker in BROKERS}
# These are also secured. They keep three copies, and confirm a write when two have it.
REPLICATED = ["nats-replicated", "postgres-replicated"]
SYSTEMS = [*LOCAL, "baseline", *SECURED, *REPLICATED, *SHARDS, *DISTANT]
ROUND_TRIP_MS = 2.5
Result = dict[str, float]


@dataclasses.dataclass(frozen=True)
class Load:
    topics: int = 200
    subscriptions: int = 3
    rate: int = 300
    feature: str = ""
    # The embedded broker always has one node.
    nodes: int = 2
    # Per subscription, each to another node.
    streams: int = 1
    # Replaces Google's client with a cheaper one that makes the same calls.
    lean: bool = False
    # If set, latency counts from a publish's scheduled time, and a round ends once its p99 must exceed this.
    p99_limit_ms: int = 0


@dataclasses.dataclass(frozen=True)
class System:
    broker: str
    binary: pathlib.Path = BINARY

    @property
    def is_nats(self) -> bool:
        return self.broker.startswith("nats")

    @property
    def is_secured(self) -> bool:
        return self.broker in (*SECURED, *REPLICATED)

    @property
    def is_before(self) -> bool:
        return self.binary != BINARY

    def __str__(self) -> str:
        return self.broker + (", before" if self.is_before else "")


def distant(port: int) -> int:
    return delaying_relay(port, ROUND_TRIP_MS / 1000)


def function_calls(redis: Redis) -> int:
    return sum(map(int, re.findall(r"cmdstat_(?:fcall|eval)\w*:calls=(\d+)", redis.ask("INFO", "commandstats"))))


class Deployment(contextlib.ExitStack):
    """A system with an empty store, and the load program connected to it."""

    def start(self, system: System, load: Load) -> None:
        self.directory = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
        # A database's primary and its local standbys, or each shard.
        self.broker_pids: list[int] = []
        self.broker_calls: Callable[[], int] = lambda: 0
        self.nodes: list[Process] = []
        settings = secure_with_role(self.directory, "many") if system.is_secured else {}
        if load.lean:
            # The lean client does not reconnect.
            settings |= {"MAX_CONNECTION_AGE_SECONDS": "0"}
        flags = self.start_nats(system, settings) if system.is_nats else self.start_landline(system, settings, load.nodes)

        flags |= {"topics": load.topics, "subscriptions": load.subscriptions, "feature": load.feature, "streams": load.streams}
        flags |= {"lean": load.lean, "p99-limit": f"{load.p99_limit_ms}ms"}
        command = [str(go_program("tests/clients/go/manytopics")), *(f"-{name}={value}" for name, value in flags.items())]
        # The client library must not look for Google's metadata server.
        environment = os.environ | {"GCE_METADATA_HOST": f"127.0.0.1:{free_port()}"}
        environment["SSL_CERT_FILE"] = settings.get("TLS_CERT_FILE", "")
        client = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.client = self.enter_context(client)
        self.callback(self.client.kill)
        self.read_line()

    def add_node(self, node: Process) -> None:
        self.callback(node.kill)
        self.nodes.append(node)

    def start_nats(self, system: System, settings: dict[str, str]) -> dict[str, object]:
        """Returns the flags of the load program."""
        if system.broker not in REPLICATED:
            self.add_node(start_nats(self.directory, fsync=system.broker == "nats"))
            return {"endpoints": f"nats://127.0.0.1:{self.nodes[0].port}"}

        routes = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        monitors = [f"127.0.0.1:{free_port()}" for _ in routes]
        for number, route in enumerate(routes):
            config = f"""
                server_name: server-{number}
                http: "{monitors[number]}"
                tls {{ cert_file: "{settings["TLS_CERT_FILE"]}", key_file: "{settings["TLS_KEY_FILE"]}" }}
                authorization {{ user: bench, password: bench }}
                cluster {{ name: bench, listen: "{route}", routes: {json.dumps([f"nats://{peer}" for peer in routes])} }}
            """
            self.add_node(start_nats(self.directory / str(number), fsync=True, settings=config))

        wait_until(lambda: all(http_status(f"http://{monitor}/healthz") == 200 for monitor in monitors), "the NATS cluster")
        return {"endpoints": ",".join(f"nats://bench:bench@127.0.0.1:{node.port}" for node in self.nodes), "replicas": 3}

    def start_landline(self, system: System, settings: dict[str, str], nodes: int) -> dict[str, object]:
        """Returns the flags of the load program."""
        broker = SECURED.get(system.broker, system.broker)
        if broker == "baseline":
            self.add_node(start_baseline(system.binary))
        else:
            url = self.start_broker(broker)
            durability = {"DURABILITY": "replicas:1"} if broker in REPLICATED else {}
            for _ in range(1 if broker == "embedded" else nodes):
                self.add_node(landline(url, settings | durability, binary=system.binary))
                wait_until_ready(Target(self.nodes[-1], self.directory, tls=system.is_secured))

        endpoints = ",".join(f"127.0.0.1:{node.port}" for node in self.nodes)
        key_file = self.directory / "key.json" if system.is_secured else ""
        return {"endpoints": endpoints, "key-file": key_file, "volatile": broker == "baseline"}

    def start_broker(self, name: str) -> str:
        """Returns the broker's URL."""
        if name == "embedded":
            return f"embedded:{self.directory / 'data'}"
        if name in SHARDS:
            return f"redis+cluster://127.0.0.1:{self.start_cluster(SHARDS[name])}"
        if name.startswith("redis"):
            port = self.start_redis([[]])[0].port
            return f"redis://127.0.0.1:{distant(port) if name == 'redis-far' else port}"
        primary = self.start_postgres()
        if name == "postgres-standby-far":
            self.start_standbys(primary, distant(primary.port), 1)
        elif name in REPLICATED:
            self.broker_pids += self.start_standbys(primary, primary.port, 2)
        return f"postgres://postgres@127.0.0.1:{distant(primary.port) if name == 'postgres-far' else primary.port}/postgres"

    def start_redis(self, options_by_server: list[list[str]]) -> list[Redis]:
        servers = []
        for options in options_by_server:
            servers.append(Redis(self.directory, "always", options))
            self.callback(servers[-1].kill)
        self.broker_pids = [server.pid for server in servers]
        self.broker_calls = lambda: sum(map(function_calls, servers))
        return servers

    def start_cluster(self, count: int) -> int:
        """Returns the port of one shard."""
        shards = self.start_redis([["--cluster-enabled", "yes", "--cluster-port", str(free_port())] for _ in range(count)])
        addresses = [f"127.0.0.1:{shard.port}" for shard in shards]
        subprocess.run(["redis-cli", "--cluster-yes", "--cluster", "create", *addresses], check=True, stdout=subprocess.DEVNULL)
        wait_until(lambda: all("cluster_state:ok" in shard.ask("CLUSTER", "INFO") for shard in shards), "the cluster")
        return shards[0].port

    def start_postgres(self) -> Postgres:
        postgres = Postgres(free_port(), self.directory / "postgres.log", ("shared_preload_libraries=pg_stat_statements",))
        self.callback(postgres.kill)
        postgres.sql("CREATE EXTENSION pg_stat_statements")
        self.broker_pids = [postgres.process.pid]
        self.broker_calls = lambda: int(postgres.sql("SELECT sum(calls) FROM pg_stat_statements(false)"))
        return postgres

    def start_standbys(self, primary: Postgres, port: int, count: int) -> list[int]:
        """Starts standbys that reach the primary at `port`, and returns their process IDs."""
        pids = []
        for _ in range(count):
            standby = Postgres(free_port(), self.directory / "standby.log", primary_port=port)
            self.callback(standby.kill)
            pids.append(standby.process.pid)

        primary.sql("ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'")
        primary.sql("SELECT pg_reload_conf()")
        wait_until(lambda: primary.sql("SELECT sync_state FROM pg_stat_replication").count("quorum") == count, "the standbys")
        return pids

    def read_line(self) -> str:
        line = self.client.stdout.readline() if self.client.stdout else ""
        if not line:
            raise Failed("the load program failed")
        return line

    def run(self, rate: int, seconds: int) -> Result:
        """CPU time in µs and syncs are per delivery, and broker calls per publish. At rate 0, all are per second."""
        node_pids = [node.pid for node in self.nodes]
        calls, start = self.broker_calls(), time.monotonic()
        synced = syncs.count()
        before = {pid: cpu_seconds(pid) for pid in (*node_pids, *self.broker_pids, self.client.pid)}
        print(rate, seconds, file=self.client.stdin, flush=True)
        report = json.loads(self.read_line())
        elapsed = time.monotonic() - start
        cost = {pid: (cpu_seconds(pid) - before[pid]) * 1e6 / (report["delivered"] or elapsed) for pid in before}
        errors = report.pop("errors")
        for text, count in errors.items():
            print(f"{count} calls failed: {text}", file=sys.stderr)
        nodes, shards = sum(cost[pid] for pid in node_pids), [cost[pid] for pid in self.broker_pids]
        return report | {
            "failed_calls": sum(errors.values()),
            "nodes": nodes,
            "broker": sum(shards),
            "servers": nodes + sum(shards),
            "busiest_shard": max(shards, default=0),
            "client": cost[self.client.pid],
            "syncs": (syncs.count() - synced) / (report["delivered"] or elapsed),
            "calls": (self.broker_calls() - calls) / (report["published"] or elapsed),
        }


@contextlib.contextmanager
def deploy(system: System, load: Load) -> Iterator[Deployment]:
    with Deployment() as deployment:
        deployment.start(system, load)
        yield deployment
