"""Several servers on one Redis, behind a balancer as deploy/balancers describes it."""

import os
import pathlib
import re
import signal
import subprocess
import urllib.request

from conftest import Server
from support import RedisProcess, free_port, http_status, wait_until

RECIPES = pathlib.Path(__file__).parents[3] / "deploy" / "balancers"


def configure(name: str, folder: pathlib.Path, nodes: list["Node"], changes: dict[str, str]) -> pathlib.Path:
    """Copies a shipped file, with the addresses of two nodes and these other replacements."""
    text = (RECIPES / name).read_text(encoding="utf-8")
    for old, new in {**changes, "node-a:8085": nodes[0].address, "node-b:8085": nodes[1].address}.items():
        assert old in text, old
        text = text.replace(old, new)

    (folder / name).write_text(text, encoding="utf-8")
    return folder / name


class Process:
    """A program that ends with the test."""

    def __init__(self, arguments: list[str], log: pathlib.Path):
        self.arguments, self.log = arguments, log
        self.launch()

    def launch(self) -> None:
        with open(self.log, "a", encoding="utf-8") as file:
            self.process = subprocess.Popen(self.arguments, stdout=file, stderr=file)

    def wait_until_ready(self) -> None:
        """For balancers: until an answer comes through."""
        try:
            wait_until(lambda: http_status(f"http://{self.rest}/") == 200 or self.process.poll() is not None, "the balancer")
            assert self.process.poll() is None, self.log.read_text(encoding="utf-8")
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


class Redis(RedisProcess):
    def __init__(self, folder: pathlib.Path):
        super().__init__(folder, [])

    def close(self) -> None:
        self.kill()


class Node(Server):
    """A server on an address of its own, so that all of them have the same ports, as on machines of their own."""

    def __init__(self, folder: pathlib.Path, host: str, port: int, admin_port: int, redis: Redis, settings: dict[str, str]):
        self.host = host
        own = {
            "CONNECTORS_GCP_BROKER_URL": f"redis://127.0.0.1:{redis.port}",
            "CONNECTORS_GCP_BIND": host,
            "CONNECTORS_GCP_PORT": str(port),
            "CONNECTORS_GCP_ADMIN_ADDRESS": f"{host}:{admin_port}",
            "CONNECTORS_GCP_NODE_ID": host,
        }
        folder.mkdir()
        super().__init__(folder, {**own, **settings})

    def sent_messages(self) -> float:
        """Messages this node has sent to clients."""
        with urllib.request.urlopen(f"{self.admin}/metrics", timeout=5) as answer:
            text = answer.read().decode()
        found = re.findall(r"^landline_subscription_sent_messages_total\{.*\} (\S+)$", text, re.MULTILINE)
        return sum(map(float, found))


class HAProxy(Process):
    """HAProxy with the recipe, its names and ports exchanged."""

    FILE = "haproxy.cfg"

    def __init__(self, folder: pathlib.Path, nodes: list[Node]):
        port = free_port()
        self.address = self.rest = f"127.0.0.1:{port}"
        text = (RECIPES / self.FILE).read_text(encoding="utf-8")
        assert text.count("bind :8085") == text.count("port 9090") == 1
        text = text.replace("bind :8085", f"bind {self.address}").replace("port 9090", f"port {nodes[0].admin.rsplit(':', 1)[1]}")
        servers = re.findall(r"(?m)^    server node-a .*\n|^    server node-b .*\n", text)
        assert len(servers) == 2
        for line in servers:
            text = text.replace(line, "")
        text += "".join(servers[0].replace("node-a:8085", node.address).replace("node-a", node.host) for node in nodes)
        config = folder / "haproxy.cfg"
        config.write_text(text, encoding="utf-8")
        super().__init__(["haproxy", "-db", "-f", str(config)], folder / "haproxy.log")
        self.wait_until_ready()


class StickyHAProxy(HAProxy):
    FILE = "haproxy-sticky.cfg"


class Nginx(Process):
    """nginx with the recipe, its names and ports exchanged."""

    def __init__(self, folder: pathlib.Path, nodes: list[Node]):
        self.address, self.rest = (f"127.0.0.1:{free_port()}" for _ in range(2))
        text = (RECIPES / "nginx.conf").read_text(encoding="utf-8")
        assert text.count("listen 8085 http2") == text.count("listen 8086") == 1
        text = text.replace("listen 8085 http2", f"listen {self.address} http2").replace("listen 8086", f"listen {self.rest}")
        servers = re.findall(r"(?m)^        server node-a:8085 .*\n|^        server node-b:8085 .*\n", text)
        assert len(servers) == 4
        own = "".join(servers[0].replace("node-a:8085", node.address) for node in nodes)
        text = text.replace(servers[0], own).replace(servers[1], "")
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        folders = "".join(f"    {kind}_temp_path {folder / kind};\n" for kind in kinds)
        text = text.replace("http {\n", "http {\n" + folders, 1)
        config = folder / "nginx.conf"
        config.write_text(f"daemon off;\npid {folder / 'nginx.pid'};\nerror_log stderr;\n{text}", encoding="utf-8")
        super().__init__(["nginx", "-c", str(config), "-p", str(folder)], folder / "nginx.log")
        self.wait_until_ready()

    def close(self) -> None:
        # Its workers end with the master only when it is asked.
        self.process.send_signal(signal.SIGTERM)
        self.process.wait(timeout=30)


class NginxTcp(Nginx):
    """nginx with the shipped file that passes TCP through, in front of two nodes."""

    FILE = "nginx-tcp.conf"

    def __init__(self, folder: pathlib.Path, nodes: list[Node]):
        self.address = self.rest = f"127.0.0.1:{free_port()}"
        config = configure(self.FILE, folder, nodes, {"listen 8085": f"listen {self.address}"})

        command = ["nginx", "-c", str(config), "-p", str(folder), "-g", "daemon off; pid nginx.pid; error_log stderr;"]
        Process.__init__(self, command, folder / "nginx.log")
        self.wait_until_ready()


class StickyNginxTcp(NginxTcp):
    FILE = "nginx-tcp-sticky.conf"


class Traefik(Process):
    """Traefik with the shipped file, in front of two nodes."""

    FILE = "traefik.yaml"

    def __init__(self, folder: pathlib.Path, nodes: list[Node]):
        self.address = self.rest = f"127.0.0.1:{free_port()}"
        self.config = folder / self.FILE
        changes = {'":8085"': self.address, "/etc/traefik/traefik.yaml": str(self.config), **self.ports(nodes)}
        configure(self.FILE, folder, nodes, changes)

        super().__init__(["traefik", "--configFile", str(self.config)], folder / "traefik.log")
        self.wait_until_ready()

    def ports(self, nodes: list[Node]) -> dict[str, str]:
        """Replacements for the file's other ports."""
        return {"127.0.0.1:8084": f"127.0.0.1:{free_port()}"}


class TraefikTcp(Traefik):
    """Traefik with the shipped file that passes TCP through."""

    FILE = "traefik-tcp.yaml"

    def ports(self, nodes: list[Node]) -> dict[str, str]:
        return {"port: 9090": f"port: {nodes[0].admin.rsplit(':', 1)[1]}"}


PLAIN = {"haproxy": HAProxy, "nginx-tcp": NginxTcp, "traefik-tcp": TraefikTcp}
# These choose the node by the client's address.
STICKY = {"haproxy-sticky": StickyHAProxy, "nginx-tcp-sticky": StickyNginxTcp, "nginx": Nginx, "traefik": Traefik}
BALANCERS = PLAIN | STICKY


class Cluster:
    """Servers on one Redis."""

    def __init__(self, folder: pathlib.Path, count: int, settings: dict[str, str]):
        self.folder, self.count, self.settings = folder, count, settings
        self.redis = self.balancer = None
        self.nodes = []

    def __enter__(self):
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_):
        self.close()

    def start(self) -> None:
        self.redis = Redis(self.folder)
        port, admin_port = free_port(), free_port()
        # The loopback network is of one machine alone, and the process id keeps runs on it apart.
        third = os.getpid() % 250 + 1
        for number in range(1, self.count + 1):
            host = f"127.0.{third}.{number}"
            self.nodes.append(Node(self.folder / f"node-{number}", host, port, admin_port, self.redis, self.settings))

    def behind(self, balancer):
        self.balancer = balancer(self.folder, self.nodes)
        return self.balancer

    def close(self) -> None:
        if self.balancer:
            self.balancer.close()
        for node in self.nodes:
            node.kill()
        if self.redis:
            self.redis.close()
