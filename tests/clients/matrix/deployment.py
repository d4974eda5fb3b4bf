"""The nodes of a run: one on the embedded broker, or two on Redis or PostgreSQL behind a load balancer."""

import re
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

from support import ROOT, Node, Postgres, RedisProcess, accepts, free_port, wait_until

BROKERS = ["redis", "postgres", "embedded"]
BALANCERS = ["haproxy", "nginx", "traefik"]


class Deployment:
    def __init__(self, stack: ExitStack, folder: Path, broker: str, balancer: str, binaries: list[str], settings: dict) -> None:
        self.stack = stack
        self.folder = folder
        folder.mkdir(parents=True)

        settings = {"BROKER_URL": self.start_broker(broker), **settings}
        if broker == "embedded":
            self.nodes = [self.start_node(binaries[0], "127.0.0.1", settings)]
            self.address = self.nodes[0].address
            return

        # The shipped files expect the same ports on each node.
        settings |= {"PORT": free_port(), "ADMIN_PORT": free_port()}
        if balancer == "traefik":
            settings["DRAIN_DELAY_SECONDS"] = 3
        self.nodes = [self.start_node(binary, f"127.0.0.{2 + number}", settings) for number, binary in enumerate(binaries)]
        self.address = f"127.0.0.1:{(port := free_port())}"
        match balancer:
            case "haproxy":
                self.start_haproxy(settings["ADMIN_PORT"])
            case "nginx":
                self.start_nginx()
            case "traefik":
                self.start_traefik()
        wait_until(lambda: accepts(port), balancer)

    def start_broker(self, broker: str) -> str:
        if broker == "redis":
            redis = RedisProcess(self.folder, [])
            self.stack.callback(redis.kill)
            return f"redis://127.0.0.1:{redis.port}"

        if broker == "postgres":
            postgres = Postgres(free_port(), self.folder / "postgres.log")
            self.stack.callback(postgres.kill)
            return postgres.url

        return f"embedded:{self.folder / 'data'}"

    def start_node(self, binary: str, host: str, settings: dict) -> Node:
        own = settings | {"BIND": host}
        own["ADMIN_ADDRESS"] = f"{host}:{own.pop('ADMIN_PORT', None) or free_port()}"

        node = self.stack.enter_context(Node(own, self.folder / f"node-{host}.log", [binary]))
        wait_until(node.is_ready, "a node", node.output)
        return node

    def configure(self, name: str, changes: dict[str, str]) -> Path:
        """Copies a shipped file, with these patterns replaced."""
        text = (ROOT / "deploy/balancers" / name).read_text()
        changes = changes | {"node-a:8085": self.nodes[0].address, "node-b:8085": self.nodes[1].address}
        for old, new in changes.items():
            text, count = re.subn(old, new, text)
            assert count > 0, old

        path = self.folder / name
        path.write_text(text)
        return path

    def start_haproxy(self, admin_port: int) -> None:
        """Each connection goes to the next node."""
        changes = {"bind :8085": f"bind {self.address}", "port 9090": f"port {admin_port}"}
        changes["(?s)balance source.*track-sc0 src"] = "balance roundrobin"
        self.start_balancer(["haproxy", "-db", "-f", self.configure("haproxy.cfg", changes)])

    def start_nginx(self) -> None:
        """Each request goes to the next node, so half of the receipts miss the node of their stream."""
        kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        changes = {
            "listen 8085": f"listen {self.address}",
            "listen 8086": f"listen 127.0.0.1:{free_port()}",
            r"hash \$remote_addr consistent;": "",
            "worker_rlimit_nofile.*": "daemon off; master_process off; pid nginx.pid;",
            "access_log off;": "access_log off;" + "".join(f" {kind}_temp_path {kind};" for kind in kinds),
        }
        self.start_balancer(["nginx", "-p", self.folder, "-e", "stderr", "-c", self.configure("nginx.conf", changes)])

    def start_traefik(self) -> None:
        """Each request goes to the next node, and each stream ends after a minute."""
        changes = {
            '":8085"': self.address,
            "127.0.0.1:8084": f"127.0.0.1:{free_port()}",
            "/etc/traefik/traefik.yaml": str(self.folder / "traefik.yaml"),
            "strategy: hrw": "",
        }
        self.start_balancer(["traefik", "--configFile", self.configure("traefik.yaml", changes)])

    def start_balancer(self, command: list[str | Path]) -> None:
        with (self.folder / "balancer.log").open("w") as log:
            process = self.stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
        self.stack.callback(process.kill)

    def restart_each_node(self) -> None:
        for node in self.nodes:
            assert node.stop() == 0, node.output()
            node.start()
            wait_until(node.is_ready, "a restarted node", node.output)
            # Longer than the load balancers take to use a node again.
            time.sleep(6)

    def kill_a_node(self) -> None:
        self.nodes[0].kill()
        self.nodes[0].start()
