"""The values with which a release leaves the embedded broker, and the directories that `landline init --postgres` converts."""

import subprocess
import tempfile
import unittest
from pathlib import Path

import helm
import yaml
from support import ROOT
from test_chart import CHART, one, render
from test_production_guide import DATABASE_CA, load, shell
from test_recorded_init import changed, contents

VALUES = {"mode": "postgres", "postgres": {"urlSecret": "database"}, "moveFromEmbedded": True}
DATABASE = '--postgres "$DB_HOSTS" --postgres-ca-file "$DB_CA"'


def pod(workload: dict) -> dict:
    return workload["spec"]["template"]["spec"]


class Move(unittest.TestCase):
    def new_directory(self) -> Path:
        return Path(self.enterContext(tempfile.TemporaryDirectory()))

    def test_the_nodes_wait_for_a_job_that_has_the_old_claim_and_their_broker(self) -> None:
        for values, claim in ({}, "data-release-landline-0"), ({"persistence": {"existingClaim": "mine"}}, "mine"):
            objects = render(VALUES | values)
            job, node = pod(one(objects, "Job")), pod(one(objects, "Deployment"))["containers"][0]

            self.assertEqual(job["volumes"], [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}])
            annotations = one(objects, "Deployment")["metadata"]["annotations"]
            self.assertEqual(annotations["landline/move"], one(objects, "Job")["metadata"]["name"])

            [broker] = [item for item in node["env"] if item["name"] == "CONNECTORS_GCP_BROKER_URL"]
            [mount] = job["containers"][0]["volumeMounts"]
            self.assertRegex(mount["mountPath"], f"^/volumes/[^/]+/{claim}$")
            for container in node, job["containers"][0]:
                self.assertIn({"name": "CONNECTORS_GCP_MOVE_FROM", "value": mount["mountPath"]}, container["env"])
                self.assertIn(broker, container["env"])

    def test_a_declaration_reaches_the_job_and_the_new_pods_but_no_older_pod(self) -> None:
        objects = render(VALUES | {"settings": {"DURABILITY_DECLARATIONS": "managed-storage"}})
        variable = {"name": "CONNECTORS_GCP_DURABILITY_DECLARATIONS", "value": "managed-storage"}

        for kind in ("Job", "Deployment"):
            self.assertIn(variable, pod(one(objects, kind))["containers"][0]["env"])
        self.assertNotIn(variable["name"], one(objects, "ConfigMap")["data"])

    def test_a_changed_job_has_another_name(self) -> None:
        names = {one(render(VALUES | {"image": {"tag": tag}}), "Job")["metadata"]["name"] for tag in ("a", "a", "b")}
        self.assertEqual(len(names), 2)

    def test_the_value_has_no_effect_on_the_embedded_broker_and_excludes_a_restore(self) -> None:
        self.assertEqual(render({"moveFromEmbedded": True}), render({}))
        with self.assertRaisesRegex(helm.HelmError, "not both"):
            render(VALUES | {"restore": {"archive": "monday.backup"}})

    def test_a_converted_directory_has_the_values_of_a_new_one(self) -> None:
        new, converted = self.new_directory(), self.new_directory()
        shell(new, f"{DATABASE_CA} landline init kubernetes --namespace queues {DATABASE}")
        shell(converted, f"{DATABASE_CA} landline init kubernetes --namespace queues; landline init kubernetes {DATABASE}")

        for name in "values.yaml", "kustomization.yaml", "init.json":
            expected, found = load(new / name), load(converted / name)
            for key in found.keys() - {"persistence", "podManagementPolicy", "moveFromEmbedded"} | expected.keys():
                if isinstance(expected[key], list):
                    self.assertCountEqual(found[key], expected[key])
                else:
                    self.assertEqual(found[key], expected[key])

    def test_a_recorded_directory_is_converted_in_any_layout_and_keeps_its_secrets(self) -> None:
        edited = {"host": {"landline.yaml"}, "kubernetes": {"values.yaml", "kustomization.yaml"}}
        archives = [*ROOT.glob("tests/formats/*/init-host.tar.gz"), *ROOT.glob("tests/formats/*/init-kubernetes-embedded.tar.gz")]
        self.assertGreater(len(archives), 2)

        for archive in archives:
            for is_reformatted in False, True:
                directory, platform = self.new_directory(), "host" if "host" in archive.name else "kubernetes"
                subprocess.run(["tar", "--no-same-owner", "-xpzf", archive, "-C", directory], check=True)
                for name in edited[platform] if is_reformatted else ():
                    (directory / name).write_text(yaml.safe_dump(load(directory / name)), encoding="utf-8", newline="\r\n")

                before = contents(directory)
                shell(directory, f"{DATABASE_CA} landline init {platform} {DATABASE}")
                self.assertEqual(changed(before, contents(directory)) - {".gitignore"}, edited[platform] | {"init.json"})

                chart = f"--chart {CHART}" if platform == "kubernetes" else ""
                self.assertIn("No errors", shell(directory, f"landline check-config --directory . {chart}"))
