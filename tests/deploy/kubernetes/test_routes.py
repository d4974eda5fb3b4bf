"""The GRPCRoute and the Ingress, with Traefik as their controller."""

import contextlib
import subprocess
import tempfile
import unittest
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import requests
import yaml
from custom_resources import define_custom_resources
from external_brokers import Redis
from release import BINARY, Release, manual, wait_for
from support import free_port, http_status, wait_until
from traffic import Traffic

ROUTE = {"grpcRoute": {"enabled": True, "parentRefs": [{"name": "public"}], "hostnames": ["localhost"]}}
INGRESS = {"ingress": {"enabled": True, "hosts": ["localhost"]}}


@contextlib.contextmanager
def traefik(directory: Path, port: int, kubernetes: dict, more_providers: tuple[str, ...] = ()) -> Iterator[None]:
    """Runs Traefik with the manual's configuration and these options of its providers. Enters once its readiness probe passes."""
    install, routers = manual("operating/load-balancers.md", "Traefik on Kubernetes", "yaml")[:2]
    (directory / "routers.yaml").write_text(routers)
    probed = f"127.0.0.1:{free_port()}"

    config = yaml.safe_load(install)
    config["global"] = {"checkNewVersion": False, "sendAnonymousUsage": False}
    config["entryPoints"]["pubsub"]["address"] = f"127.0.0.1:{port}"
    config["entryPoints"]["traefik"] = {"address": probed}
    config["providers"] |= {name: {} for name in more_providers}
    for provider in config["providers"].values():
        provider.update(kubernetes)
    config["providers"]["file"] = {"filename": str(directory / "routers.yaml")}
    file = directory / "traefik.yaml"
    file.write_text(yaml.safe_dump(config))

    with subprocess.Popen(["traefik", f"--configfile={file}"], stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: http_status(f"http://{probed}/ping") == 200, "Traefik's readiness", seconds=60)
            yield
        finally:
            process.kill()


class StartingTraefik(unittest.TestCase):
    def test_a_ready_traefik_without_routes_returns_a_status_that_clients_retry(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch.dict("os.environ", KUBECONFIG=""))
        port = free_port()
        with traefik(directory, port, {"endpoint": f"http://127.0.0.1:{free_port()}"}):
            self.assertEqual(http_status(f"http://127.0.0.1:{port}/google.pubsub.v1.Subscriber/StreamingPull"), 503)


class Routes(Release):
    @classmethod
    def setUpClass(cls) -> None:
        define_custom_resources()

    def start_traefik(self) -> str:
        """Starts Traefik with the manual's configuration. Returns its address once it routes to a pod."""
        port = free_port()
        gateway = {"apiVersion": "gateway.networking.k8s.io/v1", "metadata": {"name": "public"}}
        listener = {"name": "pubsub", "port": port, "protocol": "HTTP"}
        self.apply(gateway | {"kind": "GatewayClass", "spec": {"controllerName": "traefik.io/gateway-controller"}})
        self.apply(gateway | {"kind": "Gateway", "spec": {"gatewayClassName": "public", "listeners": [listener]}})

        self.enterContext(traefik(self.directory, port, {"namespaces": [self.namespace]}))
        command = [BINARY, "topics", "list", "--project=shop", f"--endpoint=localhost:{port}"]
        wait_for("the route", lambda: subprocess.run(command, capture_output=True).returncode == 0)
        return f"localhost:{port}"

    def upgrade_behind_traefik(self, values: dict) -> None:
        self.deploy(values)
        with Traffic(self.start_traefik()):
            self.deploy(values | {"settings": {"LOG_FORMAT": "json"}})
            wait_for("publishes on every pod", lambda: all(self.requests_per_pod("Publish")))

    def test_the_grpcroute_carries_a_rolling_upgrade(self) -> None:
        self.upgrade_behind_traefik(Redis(self).values | ROUTE)

    def test_the_ingress_carries_a_rolling_upgrade(self) -> None:
        self.upgrade_behind_traefik(Redis(self).values | INGRESS)

    def test_clients_of_the_grpcroute_outlast_the_only_pod(self) -> None:
        self.upgrade_behind_traefik(ROUTE)

    def test_clients_of_the_ingress_outlast_the_only_pod(self) -> None:
        self.upgrade_behind_traefik(INGRESS)

    def test_traefik_verifies_nodes_with_tls_behind_both_ingresses(self) -> None:
        self.shell(f"landline init kubernetes --namespace {self.namespace}")
        self.shell("landline secrets print | kubectl create -f -; kubectl create -k .")
        values = yaml.safe_load(manual("operating/load-balancers.md", "Traefik on Kubernetes", "yaml")[2]) | INGRESS
        values["console"] = {"url": "http://console.example", "ingress": {"enabled": True}}
        (self.directory / "routes.yaml").write_text(yaml.safe_dump(values))
        self.deploy({}, *(f"--values={self.directory / name}" for name in ("values.yaml", "routes.yaml")))

        port = free_port()
        self.enterContext(traefik(self.directory, port, {"namespaces": [self.namespace]}, ("kubernetesCRD",)))
        command = [BINARY, "topics", "list", "--project=shop", f"--endpoint=localhost:{port}", "--key-file=admin.json"]
        wait_for("the API", lambda: subprocess.run(command, cwd=self.directory, capture_output=True).returncode == 0)

        login = f"http://localhost:{port}/login"
        wait_for("the console", lambda: requests.get(login, headers={"Host": "console.example"}, timeout=60).ok)
