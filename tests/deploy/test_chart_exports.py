"""The `exports` values, and what a node makes of the file that they become."""

import json
import re
import subprocess
import urllib.request

import helm
import yaml
from kubelet import Container
from local_release import LocalRelease
from node import ROOT, serving
from test_chart import one, render

SECTION = (ROOT / "docs/operating/kubernetes.md").read_text(encoding="utf-8").split("\n### Exports\n")[1]
EXAMPLE = yaml.safe_load(re.findall(r"```yaml\n(.*?)```", SECTION, re.DOTALL)[0])["exports"]
ARCHIVE = {"archive": EXAMPLE["buckets"]["archive"]}
WEB_IDENTITY = {
    "url": "s3://lake",
    "projects": ["shop"],
    "endpoint": "https://s3.example.com:9000",
    "web_identity_token_file": "/var/run/secrets/token",
    "role_arn": "arn:aws:iam::1:role/landline",
    "sts_endpoint": "https://sts.example.com",
}


def dataset(url: str) -> dict:
    return {"datasets": {"shop.sales": {"url": url, "projects": ["shop"]}}}


class Exports(LocalRelease):
    def node(self, exports: dict) -> Container:
        """The node's container, with the paths in EXPORTS_FILE moved like its mounts."""
        self.install({"exports": exports})
        node = self.container("statefulsets/landline")
        file = node.root / "etc/landline-exports/exports.json"
        file.write_text(re.sub("/etc/|/var/", rf"{node.root}\g<0>", file.read_text()))
        return node

    def test_a_node_accepts_the_example_only_with_its_credentials(self) -> None:
        self.secret("warehouse", {"password": "c"})
        for files, accepted in (({"id": "a", "secret": "b"}, True), ({"id": "a"}, False)):
            self.secret("lake-keys", files)
            # Checking the file contacts no destination.
            node = self.node(EXAMPLE)
            result = subprocess.run(
                [node.command[0], "check-config"], env=node.environment, capture_output=True, text=True, check=False
            )
            self.assertEqual(result.returncode == 0, accepted, result.stderr)

    def test_a_subscription_can_export_to_the_claim(self) -> None:
        node = self.node({"buckets": ARCHIVE, "existingClaim": "exports"})
        body = json.dumps({"topic": "projects/shop/topics/orders", "cloudStorageConfig": {"bucket": "archive"}}).encode()
        with serving([*node.command, "--set=PRELOAD=shop,orders"], node.environment) as (port, _):
            request = urllib.request.Request(f"http://127.0.0.1:{port}/v1/projects/shop/subscriptions/files", body, method="PUT")
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
                self.assertEqual(json.load(response)["cloudStorageConfig"]["state"], "ACTIVE")

    def test_a_change_of_destinations_does_not_restart_the_pods(self) -> None:
        first, second = (render({"exports": dataset(f"postgres://{host}/sales")}) for host in "ab")
        self.assertNotEqual(one(first, "ConfigMap", "-exports"), one(second, "ConfigMap", "-exports"))
        self.assertEqual(one(first, "StatefulSet"), one(second, "StatefulSet"))

    def test_the_network_policy_allows_the_destinations(self) -> None:
        for exports, ports in [
            (EXAMPLE, {9000, 5432}),
            (dataset("postgresql://user@a:6432,b/sales?sslmode=require"), {6432, 5432}),
            ({"buckets": ARCHIVE, "existingClaim": "exports"}, set()),
            ({"buckets": {"lake": WEB_IDENTITY}}, {9000, 443}),
            (EXAMPLE | {"ports": [8333]}, {8333}),
            (EXAMPLE | {"ports": []}, set()),
        ]:
            with self.subTest(exports):
                policy = one(render({"exports": exports, "networkPolicy": {"enabled": True, "pushPorts": []}}), "NetworkPolicy")
                # A rule without ports would allow everything.
                self.assertTrue(all(rule["ports"] for rule in policy["spec"]["egress"]))
                self.assertEqual({port["port"] for rule in policy["spec"]["egress"] for port in rule["ports"]} - {53}, ports)

    def test_mistakes_are_rejected_with_their_cause(self) -> None:
        outside = {"archive": {"url": "file:///var/exports/../exports-2", "projects": []}}
        for exports, cause in [
            ({"buckets": ARCHIVE}, "archive.url is not on a volume"),
            ({"buckets": outside, "existingClaim": "exports"}, "archive.url is not on a volume"),
            (EXAMPLE | {"secrets": []}, "add the Secret of /etc/landline-secrets/lake-keys/id"),
            (dataset("postgres://user:password@a/sales"), "contains a password"),
            (dataset("postgres://a/sales?user=a&password=b"), "contains a password"),
            ({"datasets": {"shop.sales": {"url": "postgres://a/sales"}}}, "projects"),
        ]:
            with self.subTest(cause):
                self.assertRaisesRegex(helm.HelmError, re.escape(cause), render, {"exports": exports})
        values = {"exports": EXAMPLE, "settings": {"EXPORTS_FILE": "/file"}}
        self.assertRaisesRegex(helm.HelmError, "EXPORTS_FILE: set one", render, values)
