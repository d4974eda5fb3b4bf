"""From Redis servers with default settings to two secured nodes behind HAProxy, with the commands of the production guide."""

import json
import os
import re
import ssl
import subprocess
import tempfile
import unittest
from http.client import HTTPSConnection
from pathlib import Path

from pages import code_blocks
from support import BINARY, free_port, wait_until
from traffic import TrafficWithBacklog

GUIDE = "docs/operating/production.md"
[SETUP] = code_blocks(GUIDE, "sh", "Redis for several nodes")
[HAPROXY] = code_blocks(GUIDE, "text", "Adding hosts")
ROTATE = 'landline secrets rotate redis --admin-url "$REDIS_ADMIN_URLS"'
# The certificate lacks the addresses that Sentinel and Cluster announce.
CERTIFICATES = """
new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
$new -subj /CN=redis-ca -keyout ../ca.key -out ../ca.crt
$new -subj /CN=redis -keyout ../redis.key -out ../redis.crt -CA ../ca.crt -CAkey ../ca.key \\
    -addext subjectAltName=DNS:redis.example -addext basicConstraints=CA:FALSE
"""
SERVER = """port 0
bind 127.0.0.1
tls-port {port}
tls-cert-file {root}/redis.crt
tls-key-file {root}/redis.key
tls-ca-cert-file {root}/ca.crt
tls-auth-clients no
tls-replication yes
dir {directory}
requirepass admin
"""
DATA = "masterauth admin\nrepl-diskless-sync-delay 0\n"
SENTINEL = """sentinel monitor main 127.0.0.1 {primary} 2
sentinel auth-pass main admin
sentinel down-after-milliseconds main 2000
sentinel failover-timeout main 5000
"""


class RedisHosts(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.directory = self.root / "installation"
        self.directory.mkdir()
        (self.root / "landline").symlink_to(BINARY)

        self.servers: dict[int, subprocess.Popen[bytes]] = {}
        self.follow(CERTIFICATES)

    def follow(self, script: str, ports: list[int] | None = None, status: int = 0) -> str:
        urls = " ".join(f"rediss://default:admin@127.0.0.1:{port}" for port in ports or self.servers)
        variables = {"PATH": f"{self.root}:{os.environ['PATH']}", "REDIS_ADMIN_URLS": urls}
        result = subprocess.run(
            ["bash", "-ec", script], cwd=self.directory, env=variables, capture_output=True, text=True, timeout=180, check=False
        )
        self.assertEqual(result.returncode, status, result.stdout + result.stderr)
        return result.stdout + result.stderr

    def launch(self, name: str, *command: str | Path) -> subprocess.Popen[bytes]:
        with (self.root / f"{name}.log").open("a", encoding="utf-8") as log:
            process = subprocess.Popen(command, cwd=self.root, stdout=log, stderr=log)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def logs(self) -> str:
        return "".join(path.read_text(encoding="utf-8") for path in self.root.glob("node-*.log"))

    def ask(self, port: int, command: str) -> str:
        return self.follow(f"redis-cli --no-auth-warning --tls --cacert ../ca.crt -a admin -p {port} {command} || true")

    def add_server(self, settings: str) -> int:
        port = free_port()
        directory = self.root / str(port)
        directory.mkdir()
        text = SERVER.format(port=port, root=self.root, directory=directory) + settings
        (directory / "redis.conf").write_text(text, encoding="utf-8")
        self.start_server(port)
        return port

    def start_server(self, port: int) -> None:
        file = self.root / str(port) / "redis.conf"
        mode = ["--sentinel"] if "sentinel monitor" in file.read_text(encoding="utf-8") else []
        self.servers[port] = self.launch(str(port), os.environ.get("LANDLINE_TEST_REDIS", "redis-server"), file, *mode)
        wait_until(lambda: "PONG" in self.ask(port, "PING"), "Redis")

    def kill_server(self, port: int) -> None:
        self.servers[port].kill()
        self.servers[port].wait()

    def init(self, ports: list[int], flags: str = "") -> None:
        hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
        flags += " --redis-ca-file ../ca.crt --redis-server-name redis.example"
        self.assertIn(SETUP, self.follow(f"landline init host --name localhost --redis {hosts} {flags}"))

    def start_node(self, name: str) -> dict[str, int]:
        """Returns the port that replaces each of the guide's."""
        ports = {port: free_port() for port in ("8085", "9090", "9091")}
        text = (self.directory / "landline.yaml").read_text(encoding="utf-8") + "proxy_protocol_from: 127.0.0.1\n"
        text = re.sub(r"\b(8085|909[01])\b", lambda port: str(ports[port[0]]), text)
        file = self.root / f"{name}.yaml"
        file.write_text(text.replace("/etc/landline", str(self.directory)).replace("0.0.0.0", "127.0.0.1"), encoding="utf-8")

        self.launch(name, BINARY, "serve", "--config", file)
        check = f"landline healthcheck --config {file} || true"
        wait_until(lambda: ": SERVING" in self.follow(check), name, self.logs)
        return ports

    def start_haproxy(self, nodes: dict[str, dict[str, int]]) -> tuple[int, int]:
        """Returns the ports of the API and the console."""
        front = {"8085": free_port(), "9091": free_port()}

        def server(found: re.Match[str]) -> str:
            return f"127.0.0.1:{nodes[found[1]][found[2]]} port {nodes[found[1]]['9090']}"

        text = re.sub(r"(node-.)\.example\.com:(\d+)", server, HAPROXY)
        text = re.sub(r"bind :(\d+)", lambda found: f"bind 127.0.0.1:{front[found[1]]}", text)
        text = text.replace("user haproxy", "").replace("/etc/haproxy/landline-ca.crt", str(self.directory / "ca.crt"))
        (self.root / "haproxy.cfg").write_text(text, encoding="utf-8")
        self.launch("node-haproxy", "haproxy", "-db", "-f", "haproxy.cfg")
        return front["8085"], front["9091"]

    def activity(self, port: int, source: str, password: str) -> tuple[int, str]:
        context = ssl.create_default_context(cafile=self.directory / "ca.crt")
        connection = HTTPSConnection("localhost", port, source_address=(source, 0), context=context)
        self.addCleanup(connection.close)
        connection.request("GET", "/api/v1/activity", headers={"Authorization": f"Bearer {password}"})
        response = connection.getresponse()
        return response.status, response.read().decode()

    def test_two_nodes_on_sentinel_lose_nothing_in_a_failover_after_a_rotation(self) -> None:
        primary = self.add_server(DATA)
        replicas = [self.add_server(f"{DATA}replicaof 127.0.0.1 {primary}\n") for _ in range(2)]
        wait_until(lambda: self.ask(primary, "INFO replication").count("state=online") == 2, "the replicas")
        sentinels = [self.add_server(SENTINEL.format(primary=primary)) for _ in range(3)]
        wait_until(lambda: all("slaves=2,sentinels=3" in self.ask(port, "INFO") for port in sentinels), "the Sentinels")

        self.init(sentinels, "--redis-sentinel main")
        for ports in ([primary, *replicas], [primary, replicas[0], *sentinels], [primary, *replicas, *sentinels[:1] * 3]):
            self.assertIn("of at least", self.follow(SETUP, ports, status=1))
        self.assertNotIn("landline", self.ask(primary, "ACL USERS"))
        self.follow(SETUP)

        api, console = self.start_haproxy({name: self.start_node(name) for name in ("node-a", "node-b")})
        with TrafficWithBacklog(f"127.0.0.1:{api}", self.directory / "admin.json", ordered=True) as traffic:
            self.follow(ROTATE)
            self.follow(SETUP)
            self.kill_server(primary)
            traffic.wait_for_progress()

        self.assertEqual(self.activity(console, "127.0.0.7", "not the password")[0], 401)
        wait_until(lambda: "127.0.0.7" in self.logs(), "the client's address in the audit log", self.logs)

    def test_a_node_starts_on_a_cluster(self) -> None:
        settings = "cluster-enabled yes\ntls-cluster yes\ncluster-port {}\n"
        ports = [self.add_server(DATA + settings.format(free_port())) for _ in range(3)]
        self.ask(ports[0], f"--cluster create {' '.join(f'127.0.0.1:{port}' for port in ports)} --cluster-yes")
        wait_until(lambda: all("cluster_state:ok" in self.ask(port, "CLUSTER INFO") for port in ports), "the Cluster")

        self.init(ports[:1], "--redis-cluster")
        self.assertIn("name 2 servers of at least 3", self.follow(SETUP, ports[:2], status=1))
        self.follow(SETUP)
        with TrafficWithBacklog(f"127.0.0.1:{self.start_node('node-a')['8085']}", self.directory / "admin.json"):
            pass

    def test_the_user_and_the_settings_survive_a_restart(self) -> None:
        (self.root / "users.acl").write_text("user default on >admin ~* &* +@all\n", encoding="utf-8")
        ports = [self.add_server(DATA), self.add_server(f"{DATA}aclfile {self.root}/users.acl\n")]
        self.init(ports[:1])
        self.follow(SETUP)

        for port in ports:
            self.kill_server(port)
            self.start_server(port)
            self.assertIn("landline", self.ask(port, "ACL USERS"))
            settings = json.loads(self.ask(port, "--json CONFIG GET 'append*'"))
            self.assertEqual([settings["appendonly"], settings["appendfsync"]], ["yes", "always"])
        self.start_node("node-a")

    def test_the_old_password_works_until_the_script_runs_again(self) -> None:
        port = self.add_server(DATA)
        self.init([port])
        self.follow(f"{SETUP}cp broker-url ../old-url\n{ROTATE}")

        login = 'redis-cli --no-auth-warning --cacert ../ca.crt -u "$(cut -d? -f1 {})" PING'
        self.assertEqual([self.follow(login.format(file)) for file in ("broker-url", "../old-url")], ["PONG\n"] * 2)
        self.follow(SETUP)
        self.assertIn("WRONGPASS", self.follow(login.format("../old-url")))

        self.follow("cp ../old-url broker-url")
        for command in (SETUP, ROTATE):
            self.assertIn("has another password", self.follow(command, status=1))
        self.follow(f"cmp broker-url ../old-url; {ROTATE} --force")
        self.assertEqual(self.follow(login.format("broker-url")), "PONG\n")

    def test_a_cache_is_not_changed_and_neither_is_another_server(self) -> None:
        ports = [self.add_server(DATA), self.add_server("maxmemory 100mb\nmaxmemory-policy allkeys-lru\n")]
        self.init(ports[:1])

        self.assertIn("it evicts keys", self.follow(SETUP, status=1))
        self.assertTrue(all("aof_enabled:0" in self.ask(port, "INFO persistence") for port in ports))
