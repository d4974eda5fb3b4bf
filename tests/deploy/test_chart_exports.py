"""The `exports` values. tests/deploy/kubernetes runs a node with them."""

import re
import unittest

import helm
import yaml
from support import ROOT
from test_chart import one, render

SECTION = (ROOT / "docs/operating/kubernetes.md").read_text(encoding="utf-8").split("\n## Exports\n")[1]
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


class Exports(unittest.TestCase):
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
