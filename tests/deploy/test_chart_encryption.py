"""The `encryption` values."""

import json
import unittest

import helm
from test_chart import one, render

VALUES = {"encryption": {"keysSecret": "my-keys"}}
SETTING = "CONNECTORS_GCP_ENCRYPTION_KEYS_FILE"


class Encryption(unittest.TestCase):
    def test_it_is_off_by_default(self) -> None:
        for values in [{}, {"encryption": None}]:
            self.assertNotIn("encryption", json.dumps(render(values)).lower())

    def test_the_nodes_read_the_secret_from_a_mount_that_receives_updates(self) -> None:
        objects = render(VALUES)
        pod = one(objects, "StatefulSet")["spec"]["template"]["spec"]
        [volume] = [volume for volume in pod["volumes"] if volume.get("secret", {}).get("secretName") == "my-keys"]
        [mount] = [mount for mount in pod["containers"][0]["volumeMounts"] if mount["name"] == volume["name"]]
        [item] = volume["secret"]["items"]

        self.assertEqual((item["key"], volume["secret"]["defaultMode"]), ("encryption-keys.yaml", 0o440))
        self.assertNotIn("subPath", mount)
        self.assertEqual(one(objects, "ConfigMap")["data"][SETTING], f"{mount['mountPath']}/{item['path']}")

    def test_the_jobs_get_no_keys(self) -> None:
        jobs = {"backup": {"enabled": True}, "console": {"passwordSecret": "console"}, "restore": {"archive": "a.backup"}}
        objects = render(VALUES | jobs)

        self.assertLessEqual({"Job", "CronJob"}, {item["kind"] for item in objects})
        self.assertEqual([item["kind"] for item in objects if "my-keys" in json.dumps(item)], ["StatefulSet"])

    def test_a_second_source_of_the_setting_is_rejected(self) -> None:
        values = VALUES | {"settings": {"AUTH": "off", "ENCRYPTION_KEYS_FILE": "/etc/keys.yaml"}}
        self.assertRaisesRegex(helm.HelmError, "encryption.keysSecret and settings", render, values)
