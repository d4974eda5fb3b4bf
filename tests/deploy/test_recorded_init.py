"""Directories that the `landline init` of a release wrote keep working. tests/formats/record.py recorded them.

Their certificates expire, so only the renewal depends on them. It needs a valid CA, which lasts ten years.
"""

import json
import os
import re
import subprocess
import tempfile
import unittest
import urllib.parse
from collections.abc import Iterator
from pathlib import Path

import yaml
from support import BINARY, ROOT, Node, free_port
from test_production_guide import is_valid, load, render, shell

PLATFORMS = ["host", "kubernetes"]
PREFIX = "CONNECTORS_GCP_"


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


def changed(before: dict[str, bytes], after: dict[str, bytes]) -> set[str]:
    return {name for name in before if after.get(name) != before[name]}


def host_settings(directory: Path) -> dict[str, str]:
    """The variables of a node whose files are in the directory instead of where they are installed."""
    text = (directory / "landline.yaml").read_text(encoding="utf-8")
    for installed in ("/etc/landline", "/var/lib/landline"):
        text = text.replace(f"{installed}/", f"{directory}/")

    (directory / "moved.yaml").write_text(text, encoding="utf-8")
    return {"LANDLINE_CONFIG": str(directory / "moved.yaml")}


def pod_settings(directory: Path) -> dict[str, str]:
    """The variables of a pod of the current chart, with the directory's files in place of its volumes."""
    objects = yaml.safe_load_all(render(directory))
    [settings] = [item["data"] for item in objects if item["kind"] == "ConfigMap" and f"{PREFIX}AUTH" in item["data"]]

    generated = load(directory / "kustomization.yaml")
    entries = [entry for item in generated["secretGenerator"] + generated["configMapGenerator"] for entry in item["files"]]
    files = {name: directory / name for name in contents(directory)}
    files |= {entry.split("=")[0]: directory / entry.split("=")[-1] for entry in entries}
    settings = {name: str(files[Path(value).name]) if name.endswith("_FILE") else value for name, value in settings.items()}

    # check-config tries to connect, and accepts a broker that is unreachable.
    url = re.sub(r"@[^/]+", f"@127.0.0.1:{free_port()}", files["broker-url"].read_text(encoding="utf-8"))
    parameters = urllib.parse.urlencode(load(directory / "values.yaml")["postgres"]["parameters"])
    return settings | {f"{PREFIX}BROKER_URL": f"{url}?{parameters}"}


class RecordedInit(unittest.TestCase):
    def new_directory(self) -> Path:
        return Path(self.enterContext(tempfile.TemporaryDirectory()))

    def recordings(self, platform: str) -> Iterator[Path]:
        """Unpacks the directories of each release."""
        names = f"init-{platform}", f"init-{platform}-encrypted"
        archives = sorted(archive for name in names for archive in ROOT.glob(f"tests/formats/*/{name}.tar.gz"))
        self.assertTrue(archives)

        for archive in archives:
            directory = self.new_directory()
            subprocess.run(["tar", "--no-same-owner", "-xpzf", archive, "-C", directory], check=True)
            yield directory

    def replace_certificate(self, directory: Path) -> None:
        fresh = self.new_directory()
        shell(fresh, f"landline init host --name pubsub.shop.example; cp ca.crt tls.crt tls.key {directory}")

    def test_adding_an_account_keeps_the_keys_roles_and_passwords(self) -> None:
        for platform in PLATFORMS:
            for directory in self.recordings(platform):
                before = contents(directory)
                shell(directory, f"landline init {platform} --app shop/app --app shop/worker")
                after = contents(directory)

                self.assertEqual(changed(before, after) - {".gitignore"}, {"keys.json", "policy.yaml"})
                self.assertIn(b"*.json*", after[".gitignore"].splitlines())
                self.assertTrue(after["policy.yaml"].startswith(before["policy.yaml"]))
                self.assertIn(b"serviceAccount:worker@shop.landline.local", after["policy.yaml"])

                added, *kept = json.loads(after["keys.json"])["keys"]
                key = json.loads(after["shop-worker.json"])
                self.assertEqual(kept, json.loads(before["keys.json"])["keys"])
                self.assertIn(key["private_key_id"], added.values())
                self.assertEqual(key["token_uri"], json.loads(before["shop-app.json"])["token_uri"])

    def test_a_renewed_certificate_is_trusted_by_the_recorded_ca(self) -> None:
        for platform in PLATFORMS:
            for directory in self.recordings(platform):
                expiry = ["openssl", "x509", "-checkend", "3600", "-in", str(directory / "ca.crt")]
                if "will expire" in subprocess.run(expiry, capture_output=True, text=True, check=False).stdout:
                    with self.subTest(platform):
                        self.skipTest("the recorded CA has expired")
                    continue

                before = contents(directory)
                shell(directory, f"landline init {platform}")

                self.assertEqual(changed(before, contents(directory)) - {".gitignore"}, {"tls.crt"})
                self.assertTrue(is_valid(directory, "pubsub.googleapis.com"))

    def test_check_config_accepts_the_settings(self) -> None:
        for platform, settings in (("host", host_settings), ("kubernetes", pod_settings)):
            for directory in self.recordings(platform):
                self.replace_certificate(directory)
                command = [BINARY, "check-config"]
                result = subprocess.run(command, env=settings(directory), capture_output=True, text=True, check=False)

                self.assertEqual(result.returncode, 0, result.stderr)
                self.assertIn(str(directory / "policy.yaml"), result.stdout)

    def test_a_node_accepts_the_recorded_keys_with_their_roles(self) -> None:
        for directory in self.recordings("host"):
            self.replace_certificate(directory)
            shell(directory, "landline init host --app shop/worker")

            with Node({"CONSOLE_ADDRESS": ""}, directory / "log", environment=os.environ | host_settings(directory)) as node:
                connection = f"--endpoint https://localhost:{node.port} --ca-file ca.crt"
                shell(directory, f"landline topics create orders --project shop {connection} --key-file admin.json")
                shell(directory, f"landline topics create invoices --project billing {connection} --key-file billing-team.json")

                publish = f"landline topics publish orders --message m --project shop {connection}"
                for key in ("shop-app.json", "shop-worker.json"):
                    shell(directory, f"{publish} --key-file {key}")
                self.assertIn("PERMISSION_DENIED", shell(directory, f"! {publish} --key-file billing-team.json 2>&1"))
