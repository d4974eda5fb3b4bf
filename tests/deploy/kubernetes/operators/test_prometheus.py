"""The Prometheus Operator runs a Prometheus that has only the chart's ServiceMonitor and PrometheusRule."""

import json
from collections.abc import Callable
from typing import TypeVar
from urllib.parse import quote

import yaml
from guide import report
from installation import BUILT, PROMETHEUS_OPERATOR, Installation
from release import CHART, TIMEOUT_SECONDS, run, wait_for
from support import fetch, wait_until
from traffic import connect

T = TypeVar("T")
# The namespace and the label that `landline init` assumes.
NAMESPACE = "monitoring"
SELECTOR = {"matchLabels": {"release": "prometheus"}}


class Prometheus(Installation):
    def test_prometheus_scrapes_the_nodes_and_fires_an_alert(self) -> None:
        self.generate_files()
        self.install_chart()
        self.start_prometheus()

        pods = {pod["metadata"]["name"] for pod in self.pods()}
        self.wait_for_prometheus("both nodes", lambda: {labels["pod"] for labels in self.query("landline_ready == 1")} == pods)
        self.assertEqual(
            [target["scrapeUrl"].partition(":")[0] for target in self.api("targets")["activeTargets"]], ["https"] * 2
        )
        report("scraped both nodes")

        publisher, _ = connect(f"{self.service_ip}:443", self.directory / "admin.json")
        with publisher:
            publisher.delete_topic(topic="projects/shop/topics/orders")
        [alert] = self.wait_for_prometheus("an alert", lambda: self.query('ALERTS{alertstate="firing"}'))
        expected = {"alertname": "LandlineTopicDeleted", "namespace": self.namespace, "subscription_id": "billing"}
        self.assertLessEqual(expected.items(), alert.items())

        shipped = yaml.safe_load((CHART / "files/rules.yaml").read_text(encoding="utf-8"))["groups"]
        health = [rule["health"] for group in self.api("rules")["groups"] for rule in group["rules"]]
        self.assertEqual(health, ["ok" for group in shipped for _ in group["rules"]])
        self.assertTrue(self.query('pubsub_googleapis_com:subscription_num_undelivered_messages{subscription_id="billing"}'))
        report(f"evaluated {len(health)} rules, and fired {alert['alertname']}")

    def start_prometheus(self) -> None:
        run("kubectl", "create", "namespace", NAMESPACE)
        self.addCleanup(run, "kubectl", "delete", "namespace", NAMESPACE, "--wait=false")

        for name in ("service-account", "cluster-role", "cluster-role-binding"):
            text = (PROMETHEUS_OPERATOR / f"rbac/prometheus/prometheus-{name}.yaml").read_text(encoding="utf-8")
            run("kubectl", "apply", f"--namespace={NAMESPACE}", "--filename=-", stdin=text.replace("default", NAMESPACE))

        spec = {
            "image": "localhost/prometheus:test",
            "version": (BUILT / "prometheus-source/VERSION").read_text(encoding="utf-8").strip(),
            "serviceAccountName": "prometheus",
            "serviceMonitorNamespaceSelector": {},
            "serviceMonitorSelector": SELECTOR,
            "ruleNamespaceSelector": {},
            "ruleSelector": SELECTOR,
        }
        item = {"apiVersion": "monitoring.coreos.com/v1", "kind": "Prometheus", "metadata": {"name": "main"}, "spec": spec}
        run("kubectl", "apply", f"--namespace={NAMESPACE}", "--filename=-", stdin=json.dumps(item))

        reloader = ["--prometheus-config-reloader=localhost/prometheus-config-reloader:test", "--config-reloader-cpu-limit=0"]
        self.start_controller("operator", "--web.listen-address=127.0.0.1:0", *reloader)
        wait_for("Prometheus's address", self.prometheus_address)

    def prometheus_address(self) -> str:
        return run("kubectl", "get", "pods", f"--namespace={NAMESPACE}", "--output=jsonpath={.items[*].status.podIP}")

    def api(self, path: str) -> dict:
        return json.loads(fetch(f"http://{self.prometheus_address()}:9090/api/v1/{path}"))["data"]

    def query(self, expression: str) -> list[dict[str, str]]:
        """The labels of each resulting series."""
        return [series["metric"] for series in self.api(f"query?query={quote(expression)}")["result"]]

    def wait_for_prometheus(self, what: str, condition: Callable[[], T]) -> T:
        def state() -> str:
            logs = run("kubectl", "logs", f"--namespace={NAMESPACE}", "prometheus-main-0", "--all-containers", "--tail=20")
            return (self.directory / "operator.log").read_text() + logs

        return wait_until(condition, what, state, seconds=TIMEOUT_SECONDS, interval=5, ignoring=OSError)
