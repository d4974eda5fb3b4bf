"""The signing secret in the chart."""

import base64
import json
import shutil
import tempfile
import unittest
from pathlib import Path

import helm
import yaml
from support import ROOT
from test_chart import one, render

VALUES = {"auth": {"signingSecret": "my-secret"}}


def mounted(objects: list[dict]) -> tuple[str, str]:
    """The Secret and the key of the file that the nodes read."""
    pod = one(objects, "StatefulSet")["spec"]["template"]["spec"]
    [node] = pod["containers"]
    [path] = [Path(item["value"]) for item in node["env"] if item["name"] == "LANDLINE_SIGNING_SECRET_FILE"]
    [mount] = [mount for mount in node["volumeMounts"] if mount["mountPath"] == str(path.parent)]
    [secret] = [volume["secret"] for volume in pod["volumes"] if volume["name"] == mount["name"]]
    [key] = [item["key"] for item in secret["items"] if item["path"] == path.name]
    return secret["secretName"], key


class Signing(unittest.TestCase):
    def render_as_if_connected(self, values: dict) -> list[dict]:
        chart = shutil.copytree(ROOT / "deploy/helm", Path(self.enterContext(tempfile.TemporaryDirectory())) / "chart")
        file = chart / "templates/_signing.tpl"
        file.write_text(file.read_text(encoding="utf-8").replace('include "landline.connected" .', "true"), encoding="utf-8")
        return [item for item in yaml.safe_load_all(helm.run("template", str(chart), values=values)) if item]

    def test_nothing_is_generated_without_a_cluster(self) -> None:
        self.assertNotIn("signing", json.dumps(render({})).lower())

    def test_a_cluster_gets_a_random_secret(self) -> None:
        first, second = (self.render_as_if_connected({}) for _ in range(2))
        name, key = mounted(first)

        self.assertEqual(one(first, "Secret")["metadata"]["name"], name)
        self.assertGreaterEqual(len(base64.b64decode(one(first, "Secret")["data"][key])), 32)
        self.assertNotEqual(one(first, "Secret")["data"], one(second, "Secret")["data"])

    def test_a_named_secret_replaces_the_generated_one(self) -> None:
        objects = self.render_as_if_connected(VALUES)
        self.assertEqual(mounted(objects), ("my-secret", "signing-secret.key"))
        self.assertNotIn("Secret", [item["kind"] for item in objects])

    def test_the_jobs_do_not_get_it(self) -> None:
        jobs = {"backup": {"enabled": True}, "console": {"passwordSecret": "console"}, "restore": {"archive": "a.backup"}}
        self.assertEqual([item["kind"] for item in render(VALUES | jobs) if "my-secret" in json.dumps(item)], ["StatefulSet"])

    def test_a_second_source_is_rejected(self) -> None:
        values = VALUES | {"settings": {"SIGNING_SECRET_FILE": "/etc/secret.key"}}
        self.assertRaisesRegex(helm.HelmError, "auth.signingSecret and settings", render, values)
