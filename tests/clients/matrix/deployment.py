"""The nodes of a cell, one on the embedded broker or two on Redis or PostgreSQL, and the load balancers in front of them."""

import itertools
import re
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from cell import OUTAGE_SECONDS
from support import ROOT, Node, Postgres, RedisProcess, fetch, free_port, http_status, wait_until

CLOSE_SECONDS = 20
# Traefik notices a stopping node only by its health check.
TRAEFIK_DRAIN_DELAY_SECONDS = 3
HAVE_A_STICKY_FILE = ("haproxy", "nginx-tcp")


@dataclass(frozen=True)
class Layout:
    broker: str
    # The binary of each node. The embedded broker has only the first, and workers connect only to the first two.
    binaries: tuple[str, ...]
    closes_streams: bool = False
    drain_delay: int = 0


class Deployments:
    """Starts deployments, and keeps those that cells can share. All use one PostgreSQL server, each with its own database."""

    def __init__(self, folder: Path) -> None:
        self.stack = ExitStack()
        self.folder = folder
        self.lock = threading.RLock()
        self.postgres: Postgres | None = None
        self.databases = itertools.count()
        self.running: dict[Layout, Deployment] = {}

    def shared(self, layout: Layout) -> "Deployment":
        with self.lock:
            if layout not in self.running:
                folder = self.folder / f"shared-{len(self.running)}-{layout.broker}"
                self.running[layout] = self.start(layout, self.stack, folder)
            return self.running[layout]

    def start(self, layout: Layout, stack: ExitStack, folder: Path) -> "Deployment":
        folder.mkdir(parents=True)
        own = stack.enter_context(ExitStack())
        return Deployment(own, folder, layout, self.start_broker(layout.broker, own, folder))

    def start_broker(self, broker: str, stack: ExitStack, folder: Path) -> str:
        if broker == "embedded":
            return f"embedded:{folder / 'data'}"

        if broker == "redis":
            redis = RedisProcess(folder, [])
            stack.callback(redis.kill)
            return f"redis://127.0.0.1:{redis.port}"

        postgres = self.start_postgres()
        database = f"cells_{next(self.databases)}"
        postgres.sql(f"CREATE DATABASE {database}")
        stack.callback(postgres.sql, f"DROP DATABASE {database} WITH (FORCE)")
        return f"{postgres.url.rpartition('/')[0]}/{database}"

    def start_postgres(self) -> Postgres:
        with self.lock:
            if not self.postgres:
                self.postgres = Postgres(free_port(), self.folder / "postgres.log", ("max_connections=1000",))
            return self.postgres

    def close(self) -> None:
        self.stack.close()
        if self.postgres:
            self.postgres.kill()


class Deployment:
    def __init__(self, stack: ExitStack, folder: Path, layout: Layout, broker_url: str) -> None:
        self.stack = stack
        self.folder = folder
        self.lock = threading.Lock()
        self.balancers: dict[str, str] = {}

        # The shipped files expect the same ports on each node.
        self.admin_port = free_port()
        settings = {"BROKER_URL": broker_url, "PORT": free_port(), "DRAIN_DELAY_SECONDS": layout.drain_delay}
        if layout.closes_streams:
            settings["STREAM_CLOSE_SECONDS"] = CLOSE_SECONDS

        binaries = layout.binaries[:1] if layout.broker == "embedded" else layout.binaries
        self.nodes = [self.start_node(binary, f"127.0.0.{2 + number}", settings) for number, binary in enumerate(binaries)]

    def start_node(self, binary: str, host: str, settings: dict) -> Node:
        own = settings | {"BIND": host, "ADMIN_ADDRESS": f"{host}:{self.admin_port}"}
        node = self.stack.enter_context(Node(own, self.folder / f"node-{host}.log", [binary]))
        wait_until(node.is_ready, "a node", node.output)
        return node

    def addresses(self, balancer: str, is_sticky: bool) -> list[str]:
        """Where workers connect. A balancer starts when it is first needed."""
        nodes = [node.address for node in self.nodes[:2]]
        if balancer == "none":
            return nodes

        is_sticky = is_sticky or len(nodes) == 1
        name = f"{balancer}-{'sticky' if is_sticky else 'in-turn'}"
        with self.lock:
            if name not in self.balancers:
                self.balancers[name] = self.start_balancer(balancer, is_sticky, nodes, self.folder / name)
            return [self.balancers[name]]

    def start_balancer(self, balancer: str, is_sticky: bool, nodes: list[str], folder: Path) -> str:
        folder.mkdir()
        address, rest_address = (f"127.0.0.1:{free_port()}" for _ in range(2))
        command, changes, in_turn = self.recipe(balancer, is_sticky, folder, address, rest_address)

        changes |= {"node-a:8085": nodes[0], "node-b:8085": nodes[-1]} | ({} if is_sticky else in_turn)
        configure(Path(command[-1]), changes)
        log_file = folder / "log"
        with log_file.open("w") as log:
            process = self.stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
        self.stack.callback(process.kill)

        url = f"http://{rest_address if balancer == 'nginx' else address}/"
        wait_until(lambda: http_status(url) == 200, balancer, log_file.read_text, interval=0.2)
        return address

    def recipe(self, balancer: str, is_sticky: bool, folder: Path, address: str, rest_address: str) -> tuple[list, dict, dict]:
        """The command, which ends with the file; the patterns to replace in it; and those that make it use the nodes in turn."""
        name = f"{balancer}-sticky" if is_sticky and balancer in HAVE_A_STICKY_FILE else balancer
        if balancer == "haproxy":
            changes = {"bind :8085": f"bind {address}", "port 9090": f"port {self.admin_port}"}
            return ["haproxy", "-db", "-f", folder / f"{name}.cfg"], changes, {"balance leastconn": "balance roundrobin"}

        if balancer.startswith("nginx"):
            changes = {"listen 8085": f"listen {address}", "worker_rlimit_nofile.*": "daemon off; master_process off; pid pid;"}
            if balancer == "nginx":
                paths = "".join(f" {kind}_temp_path {kind};" for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
                changes |= {"listen 8086": f"listen {rest_address}", "access_log off;": f"access_log off;{paths}"}
            in_turn = {r"hash \$remote_addr consistent;" if balancer == "nginx" else "least_conn;": ""}
            return ["nginx", "-p", folder, "-e", "stderr", "-c", folder / f"{name}.conf"], changes, in_turn

        file = folder / f"{balancer}.yaml"
        changes = {'":8085"': address, "/etc/traefik/traefik.yaml": str(file)}
        if balancer == "traefik":
            return ["traefik", "--configFile", file], changes | {"127.0.0.1:8084": rest_address}, {"strategy: hrw": ""}
        return ["traefik", "--configFile", file], changes | {"port: 9090": f"port: {self.admin_port}"}, {}

    def restart_each_node(self) -> None:
        for node in self.nodes:
            assert node.stop() == 0, node.output()
            node.start()
            wait_until(node.is_ready, "a restarted node", node.output)
            # Longer than the load balancers take to use a node again.
            time.sleep(6)

    def restart_all_nodes(self) -> None:
        with ThreadPoolExecutor() as threads:
            for node, status in zip(self.nodes, threads.map(Node.stop, self.nodes), strict=True):
                assert status == 0, node.output()

            time.sleep(OUTAGE_SECONDS)
            list(threads.map(Node.start, self.nodes))

        for node in self.nodes:
            wait_until(node.is_ready, "a restarted node", node.output)

    def kill_a_node(self) -> None:
        """Kills the node with the most streams: a sticky balancer can leave the other without any."""
        node = max(self.nodes, key=open_streams)
        node.kill()
        node.start()
        wait_until(node.is_ready, "a restarted node", node.output)


def open_streams(node: Node) -> float:
    metrics = fetch(f"{node.admin}/metrics").decode()
    return sum(map(float, re.findall(r"(?m)^landline_subscription_open_streaming_pulls\{.*\} (\S+)$", metrics)))


def configure(path: Path, changes: dict[str, str]) -> None:
    """Copies the shipped file of this name, with these patterns replaced."""
    text = (ROOT / "deploy/balancers" / path.name).read_text()
    for old, new in changes.items():
        text, count = re.subn(old, new, text)
        assert count > 0, old
    path.write_text(text)
