"""Runs the examples of docs/operating/kubernetes.md from their text, and then the pods that they describe.

There is no cluster: kubectl and Helm print the objects instead of creating them.
"""

import contextlib
import os
import re
import shutil
import ssl
import subprocess
import sys
import tempfile
import unittest
import urllib.error
import urllib.request
from pathlib import Path

import yaml
from kubelet import Container
from node import BINARY, ROOT, free_port, serving

sys.path.append(str(ROOT / "tests/clients"))
from postgres_server import Postgres  # noqa: E402
from redis_server import RedisProcess  # noqa: E402

CHART = ROOT / "deploy/helm"
WITHOUT_CLUSTER = """
landline() { "$BINARY" "$@"; }
kubectl() { echo --- && command kubectl "$@" --dry-run=client --output=yaml; } >>objects.yaml
helm() { [ "$1" = install ] && command helm template "${@:2}"; } >>objects.yaml
"""


def commands(heading: str) -> str:
    section = (ROOT / "docs/operating/kubernetes.md").read_text(encoding="utf-8").split(f"\n#### {heading}\n")[1]
    return re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[0]


def shell(script: str, directory: Path, **variables: str) -> str:
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "KUBECONFIG": os.devnull, "BINARY": BINARY, **variables}
    result = subprocess.run(
        ["bash", "-euc", WITHOUT_CLUSTER + script], cwd=directory, env=environment, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout + result.stderr


class Examples(unittest.TestCase):
    credentials: Path

    @classmethod
    def setUpClass(cls) -> None:
        cls.credentials = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        shell(commands("Credentials"), cls.credentials)

    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(self.credentials, self.directory, dirs_exist_ok=True)

    def install_and_use(self, heading: str, workload: str, pods: int, url: str = "") -> None:
        output = shell(commands(heading), self.directory, CHART=str(CHART), IMAGE="registry.example/landline", URL=url)
        text = (self.directory / "objects.yaml").read_text(encoding="utf-8")
        self.assertNotIn("warning", (output + text).lower())
        objects = {f"{item['kind'].lower()}s/{item['metadata']['name']}": item for item in yaml.safe_load_all(text) if item}
        spec = objects[f"{workload}/landline"]["spec"]
        self.assertEqual(spec["replicas"], pods)

        (self.directory / "topic.yaml").write_text("topics: [{name: projects/shop/topics/orders}]")
        with contextlib.ExitStack() as stack:
            for number in range(pods):
                container = Container(spec["template"], BINARY, objects.__getitem__, self.directory)
                port, admin = stack.enter_context(serving(container.command, container.environment))
                apply = f"landline apply -f topic.yaml --endpoint https://localhost:{port} --ca-file ca.crt --key-file admin.json"
                # The second pod finds the topic that the first one created.
                self.assertEqual("1 created" in shell(apply, self.directory), number == 0)
                self.assertEqual(self.status(f"https://localhost:{port}/v1/projects/shop/topics"), 401)
                password = (self.directory / "password").read_text().strip()
                for token, status in ((password, 200), ("wrong", 401)):
                    self.assertEqual(self.status(f"http://localhost:{admin}/topics", Authorization=f"Bearer {token}"), status)

    def status(self, url: str, **headers: str) -> int:
        context = ssl.create_default_context(cafile=self.directory / "ca.crt")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
        try:
            with opener.open(urllib.request.Request(url, headers=headers)) as response:
                return response.status
        except urllib.error.HTTPError as error:
            return error.code

    def test_embedded(self) -> None:
        self.install_and_use("Embedded broker", "statefulsets", pods=1)

    def test_redis(self) -> None:
        redis = RedisProcess(self.directory, [])
        self.addCleanup(redis.kill)
        self.install_and_use("Redis or Valkey", "deployments", pods=2, url=f"redis://127.0.0.1:{redis.port}")

    def test_postgres(self) -> None:
        postgres = Postgres(free_port(), self.directory / "postgres.log")
        self.addCleanup(postgres.kill)
        self.install_and_use("PostgreSQL", "deployments", pods=2, url=postgres.url)
