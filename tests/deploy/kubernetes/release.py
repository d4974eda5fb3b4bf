"""The base of the chart's tests: a namespace on the test cluster, with a release named landline."""

import base64
import json
import os
import re
import subprocess
import tempfile
import unittest
import uuid
from collections.abc import Callable
from pathlib import Path

import requests
import yaml
from support import BINARY, ROOT, wait_until

CHART = ROOT / "deploy/helm"
RELEASES = {
    "0.1.0": "1943a84",
    "0.2.0": "41bf8db",
    "0.3.0": "234ea7e",
    "0.4.0": "891985a",
    "0.5.0": "bc45c2c3",
    "0.6.0": "030fdc63",
    "0.7.0": "04cef1aa",
    "0.8.0": "d0b27af6",
    "0.9.0": "1b7158c3",
    "0.10.0": "8ccb18fc",
}
# The tag of the image localhost/released.
LAST_RELEASE = list(RELEASES)[-1]
TIMEOUT_SECONDS = 300
# Small requests, so that two cores hold every pod.
BASE_VALUES = {"image": {"repository": "localhost/landline", "pullPolicy": "Never"}, "resources": {"requests": {"cpu": "50m"}}}
OPEN_VALUES = {"settings": {"AUTH": "off"}}

# Nothing in the caller's environment may select another cluster or Landline node, or a proxy.
for variable in list(os.environ):
    if re.match("HELM_|KUBERNETES_|CONNECTORS_GCP_|LANDLINE_(ENDPOINT|ADMIN|.*_FILE)$|.*_PROXY$", variable.upper()):
        del os.environ[variable]
os.environ["KUBECONFIG"] = str(Path(os.environ["LANDLINE_TEST_KUBECONFIG"]).resolve(strict=True))


def run(*command: str | Path, succeeds: bool = True, stdin: str = "", cwd: Path | None = None) -> str:
    """Returns the standard output, or the standard error of a command that is expected to fail."""
    result = subprocess.run(command, input=stdin, cwd=cwd, capture_output=True, text=True, timeout=2 * TIMEOUT_SECONDS)
    assert (result.returncode == 0) == succeeds, f"{command}: {result.stdout}{result.stderr}"
    assert "would violate PodSecurity" not in result.stderr, result.stderr
    return result.stdout if succeeds else result.stderr


def wait_for(what: str, condition: Callable[[], object]) -> None:
    """Polls slowly, because most conditions start kubectl."""
    wait_until(condition, what, seconds=TIMEOUT_SECONDS, interval=1)


def manual(page: str, heading: str, language: str = "sh") -> list[str]:
    """The code blocks that follow a heading on a page of the manual."""
    section = (ROOT / "docs" / page).read_text(encoding="utf-8").split(f"# {heading}\n")[1]
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)


def has_condition(resource: dict, name: str) -> bool:
    return any(item["type"] == name and item["status"] == "True" for item in resource["status"].get("conditions") or [])


def is_ready(pod: dict) -> bool:
    return has_condition(pod, "Ready")


class Release(unittest.TestCase):
    """Every test runs under the restricted Pod Security Standard."""

    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.base = self.directory / "base.json"
        self.base.write_text(json.dumps(BASE_VALUES))
        self.open = self.directory / "open.json"
        self.open.write_text(json.dumps(OPEN_VALUES))

        self.namespace = f"test-{uuid.uuid4().hex[:8]}"
        self.create_namespace()

    def create_namespace(self) -> None:
        labels = {f"pod-security.kubernetes.io/{action}": "restricted" for action in ("enforce", "warn")}
        self.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.namespace, "labels": labels}})

    def tearDown(self) -> None:
        self.kubectl("delete", "namespace", self.namespace, "--wait=false")

    def kubectl(self, *arguments: str, stdin: str = "", succeeds: bool = True) -> str:
        return run("kubectl", f"--namespace={self.namespace}", *arguments, stdin=stdin, succeeds=succeeds)

    def helm(self, *arguments: str | Path, stdin: str = "", succeeds: bool = True) -> str:
        return run("helm", f"--namespace={self.namespace}", *arguments, stdin=stdin, succeeds=succeeds)

    def shell(self, script: str, helm_flags: str = "", **variables: str) -> str:
        """Runs commands of the manual, with this test's namespace in place of `default`."""
        functions = f"""
        landline() {{ "$LANDLINE_BINARY" "$@"; }}
        kubectl() {{ command kubectl --namespace={self.namespace} "$@"; }}
        helm() {{ command helm --namespace={self.namespace} "$@" {helm_flags}; }}
        """
        script = script.replace("landline.default", f"landline.{self.namespace}")
        environment = [f"{name}={value}" for name, value in {"CHART": CHART, **variables}.items()]
        return run("env", *environment, "bash", "-euc", functions + script, cwd=self.directory)

    def get(self, *arguments: str) -> dict:
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def apply(self, item: dict) -> None:
        self.kubectl("apply", "--filename=-", stdin=json.dumps(item))

    def secret(self, name: str, files: dict[str, str]) -> None:
        self.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": files})

    def released_chart(self, version: str) -> Path:
        archive = self.directory / "chart.tar"
        run("git", "archive", f"--prefix={version}/", f"--output={archive}", RELEASES[version], "deploy/helm", cwd=ROOT)
        run("tar", "--no-same-owner", "-xf", archive, cwd=self.directory)
        return self.directory / version / "deploy/helm"

    def submit(self, values: dict, *flags: str | Path, chart: Path = CHART, succeeds: bool = True) -> str:
        """Installs or upgrades the release without waiting for its pods. Returns the notes or the error, on one line."""
        auth = [] if {"--reuse-values", "--reset-then-reuse-values"} & set(flags) else [f"--values={self.open}"]
        command = ["upgrade", "--install", "landline", str(chart), f"--values={self.base}", *auth, "--values=-"]
        return " ".join(self.helm(*command, *flags, stdin=yaml.safe_dump(values), succeeds=succeeds).split())

    def deploy(self, values: dict, *flags: str, chart: Path = CHART) -> str:
        notes = self.submit(values, *flags, chart=chart)
        self.wait_for_rollout()
        return notes

    def render_and_apply(self, values: dict, chart: Path = CHART) -> None:
        """Deploys as Argo CD does by default: the chart is rendered without access to the cluster."""
        flags = ["--skip-tests", f"--values={self.base}", f"--values={self.open}", "--values=-"]
        self.kubectl("apply", "--filename=-", stdin=self.helm("template", "landline", chart, *flags, stdin=json.dumps(values)))
        self.wait_for_rollout()

    def roll_back(self, *arguments: str) -> None:
        self.helm("rollback", "landline", *arguments)
        self.wait_for_rollout()

    def wait_for_rollout(self) -> None:
        """Waits until only the current revision's pods exist, and they are ready."""
        try:
            self.kubectl("rollout", "status", "statefulsets,deployments", f"--timeout={TIMEOUT_SECONDS}s")
            wait_for("the pods", lambda: all(is_ready(pod) and "deletionTimestamp" not in pod["metadata"] for pod in self.pods()))
        except AssertionError as error:
            error.add_note(self.kubectl("get", "pods,events"))
            raise

    def pods(self) -> list[dict]:
        return self.get("pods", "--selector=app.kubernetes.io/name=landline")["items"]

    def containers(self) -> set[str]:
        """The IDs of the nodes' containers, except those of pods that are stopping. A restart changes the ID."""
        pods = [pod for pod in self.pods() if "deletionTimestamp" not in pod["metadata"]]
        return {status.get("containerID", "") for pod in pods for status in pod["status"].get("containerStatuses", [])}

    def address(self) -> str:
        """The Service's address, once kube-proxy forwards it."""
        address = self.get("service/landline")["spec"]["clusterIP"] + ":8085"
        command = [BINARY, "healthcheck", f"--address={address}"]
        wait_for("the Service", lambda: subprocess.run(command, capture_output=True).returncode == 0)
        return address

    def forward(self, port: int) -> str:
        """An address on localhost for a pod's port. The test certificate has that name, and no network policy applies."""
        pod = self.pods()[0]["metadata"]["name"]
        command = ["kubectl", f"--namespace={self.namespace}", "port-forward", pod, f":{port}"]
        process = self.enterContext(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True))
        self.addCleanup(process.kill)
        assert process.stdout
        return "localhost:" + re.findall(r":(\d+) ->", process.stdout.readline())[0]

    def run_job(self, cronjob: str) -> str:
        """Runs a CronJob now. Returns its log."""
        name = f"run-{uuid.uuid4().hex[:8]}"
        self.kubectl("create", "job", name, f"--from=cronjob/{cronjob}")
        wait_for(cronjob, lambda: self.get("job", name)["status"].get("conditions"))
        log = self.kubectl("logs", f"--selector=job-name={name}")
        self.assertIn(self.get("job", name)["status"]["conditions"][0]["type"], ("SuccessCriteriaMet", "Complete"), log)
        return log

    def pull(self, subscription: str, *options: str) -> list[tuple[bytes, dict]]:
        """The data and attributes of the available messages."""
        command = [BINARY, "subscriptions", "pull", subscription, "--limit=100", "--auto-ack", "--format=json"]
        output = run(*command, *(options or [f"--endpoint={self.address()}"]), cwd=self.directory)
        messages = [item["message"] for item in json.loads(output)]
        return [(base64.b64decode(message.get("data", "")), message.get("attributes", {})) for message in messages]

    def requests_per_pod(self, method: str) -> list[int]:
        pages = [requests.get(f"http://{pod['status']['podIP']}:9090/metrics", timeout=60).text for pod in self.pods()]
        return [sum(map(int, re.findall(rf'landline_requests_total{{.*method="{method}".*}} (\d+)', page))) for page in pages]
