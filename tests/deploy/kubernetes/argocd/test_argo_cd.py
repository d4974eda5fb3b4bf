"""Argo CD runs installations with the Application of docs/operating/git.md. Every change is a commit."""

import contextlib
import json
import os
import re
import shutil
import tempfile
import uuid
from pathlib import Path

import controller
import yaml
from custom_resources import define_custom_resources
from guide import GIT, GUIDE, OPERATIONS, PUSH, Guide, kubernetes_steps, report
from orders import Orders
from release import CHART, LAST_RELEASE, RELEASES, manual, run, wait_for
from support import ROOT
from traffic import Traffic, connect

CREATE_DATABASE, CREATE_SECRETS = manual(GIT, "Argo CD")[1].splitlines()
CHECK = manual(GIT, "Check a change")[1]
CURRENT = "current"


class ArgoCD(Guide):
    def setUp(self) -> None:
        super().setUp()
        define_custom_resources()

        # Argo CD's own files are here too, because the test's directory is committed.
        self.served = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.repository = self.served / "queues.git"
        run("git", "init", "--bare", self.repository)
        self.publish_charts()

        stack = self.enterContext(contextlib.ExitStack())
        self.url = controller.serve_repositories(stack, self.served)
        controller.start_argo_cd(stack, self.served)
        self.kept: set[tuple[str, str]] = set()

    def test_an_installation_of_the_last_release_on_postgres(self) -> None:
        guide = run("git", "show", f"{RELEASES[LAST_RELEASE]}:docs/{GUIDE}", cwd=ROOT)
        init, resources = re.findall(r"```sh\n(.*?)```", kubernetes_steps(guide), re.DOTALL)[:2]
        self.follow(init, resources, IMAGE="localhost/released", LANDLINE_BINARY=os.environ["LANDLINE_RELEASED_BINARY"])
        self.share()
        self.follow(CREATE_DATABASE, CREATE_SECRETS)

        self.create_application(LAST_RELEASE)
        wait_for("the nodes", self.pods)
        self.wait_for_rollout()
        self.assertIn("Saved", self.follow(manual(GUIDE, "4. Take the first backup")[0]))
        self.settle(f"installed {LAST_RELEASE}")

        with self.traffic() as traffic:
            self.change_keys()
            traffic.wait_for_progress()
            self.upgrade()
            traffic.wait_for_progress()
            self.exceed_an_annotation()
            traffic.wait_for_progress()
            self.move_backups()

        self.restore_site(CREATE_DATABASE)

    def test_a_new_installation_on_the_embedded_broker(self) -> None:
        init, resources = manual(GUIDE, "Generate the files")[:2]
        self.follow(re.sub(r'--postgres\S* "\S+"', "", init), resources)
        self.share()
        self.follow(CREATE_SECRETS)
        self.create_application(CURRENT)
        self.settle("installed")

        with self.traffic() as traffic:
            self.change_keys()
            traffic.wait_for_progress()
            self.move_backups()

        self.restore_site(manual(GIT, "Restoring a lost site")[1])

    def traffic(self) -> Traffic:
        return Traffic(f"{self.service_ip}:443", self.directory / "admin.json")

    def publish_charts(self) -> None:
        """Creates the copy of Landline's repository, with a tag for the last release and one for this tree."""
        copy = self.served / "landline.git"
        run("git", "init", copy)
        for tag, chart in {LAST_RELEASE: self.released_chart(LAST_RELEASE), CURRENT: CHART}.items():
            shutil.rmtree(copy / "deploy", ignore_errors=True)
            shutil.copytree(chart, copy / "deploy/helm")
            self.follow(f"cd {copy}; git add .; git commit --allow-empty --message {tag}; git tag {tag}")

    def share(self) -> None:
        """Commits the directory, without the files of the test's own servers."""
        with (self.directory / ".gitignore").open("a") as patterns:
            patterns.write(f"/{LAST_RELEASE}/\n/chart.tar\n/postgres.log\n/s3/\n/s3.yaml\n")
        self.follow(manual(GIT, "Create the repository")[0])

    def create_application(self, tag: str) -> None:
        text = manual(GIT, "Argo CD", "yaml")[0].replace("https://git.shop.example", self.url).replace("TAG", tag)
        controller.kubectl("apply", "--filename=-", stdin=text.replace("namespace: queues", f"namespace: {self.namespace}"))
        self.tag = tag

    def settle(self, step: str) -> None:
        """Waits until the Application has synced the last commit and is healthy. No volume or Secret may have been deleted."""
        revisions = [
            run("git", "rev-parse", "main", cwd=self.repository).strip(),
            run("git", "rev-parse", self.tag, cwd=self.served / "landline.git").strip(),
        ]
        status: dict = {}

        def has_settled() -> bool:
            nonlocal status
            status = json.loads(controller.kubectl("get", "application/landline", "--output=json")).get("status", {})
            sync, operation = status.get("sync", {}), status.get("operationState", {})
            assert operation.get("phase") not in ("Failed", "Error") and not operation.get("retryCount"), "the sync failed"

            found = [sync.get("revisions"), sync.get("status"), status.get("health", {}).get("status"), operation.get("phase")]
            return found == [revisions, "Synced", "Healthy", "Succeeded"]

        # This is what a Git server's webhook does.
        controller.kubectl("annotate", "application/landline", "argocd.argoproj.io/refresh=normal", "--overwrite")
        try:
            wait_for(step, has_settled)
        except AssertionError as error:
            error.add_note(yaml.safe_dump(status) + self.kubectl("get", "pods,events"))
            error.add_note((self.served / "argocd.log").read_text()[-5000:])
            raise
        self.wait_for_rollout()

        items = [item["metadata"] for item in self.get("persistentvolumeclaims,secrets")["items"]]
        present = {(item["name"], item["uid"]) for item in items if "deletionTimestamp" not in item}
        self.assertEqual(self.kept - present, set())
        self.kept = present
        report(f"{step}: synced and healthy, with {len(present)} volumes and Secrets")

    def change_keys(self) -> None:
        containers = self.containers()
        _add_on_a_host, add, commit = manual(GIT, "1. Add the team")[:3]
        self.follow(add, CHECK, commit)
        self.settle("added a team")
        self.wait_until_accepted(self.directory / "billing-team.json", True)

        key = self.directory / "shop-app.json"
        self.wait_until_accepted(key, True)
        self.follow(manual(GIT, "Revoke a key")[0], KEY_ID=json.loads(key.read_text())["private_key_id"])
        self.settle("revoked a key")
        self.wait_until_accepted(key, False)
        self.assertEqual(self.containers(), containers)

    def upgrade(self) -> None:
        self.create_application(CURRENT)
        self.follow("sed -i s,localhost/released,localhost/landline, values.yaml", CHECK, PUSH)
        self.settle("upgraded")
        self.assertEqual({pod["spec"]["containers"][0]["image"].split(":")[0] for pod in self.pods()}, {"localhost/landline"})

    def exceed_an_annotation(self) -> None:
        file = self.directory / "keys.json"
        keys = json.loads(file.read_text())
        keys["keys"] += [keys["keys"][0] | {"id": uuid.uuid4().hex} for _ in range(1500)]
        file.write_text(json.dumps(keys))

        labels = {f"label-{number:057}": "x" * 63 for number in range(64)}
        topics = [{"name": f"projects/shop/topics/labeled-{number}", "labels": labels} for number in range(118)]
        declared = yaml.safe_load((self.directory / "values.yaml").read_text())["preload"]["topics"]
        self.add_values(json.dumps({"preload": {"topics": declared + topics}}))
        self.follow(CHECK, PUSH)

        self.settle(f"applied {file.stat().st_size >> 10} KiB of keys and a preload of 1 MB")
        self.assertGreater(len(self.get("secret/landline-keys")["data"]["keys.json"]), 1_000_000)
        self.assertGreater(len(self.get("configmap/landline-preload")["data"]["preload.json"]), 1_000_000)

    def move_backups(self) -> None:
        self.send_backups_to_s3()
        self.follow(CHECK, PUSH)
        self.settle("moved the backups to S3")
        self.assertIn("landline-backup", dict(self.kept))

    def restore_site(self, create_broker: str) -> None:
        publisher, subscriber = connect(f"{self.service_ip}:443", self.directory / "admin.json")
        orders = Orders()
        with publisher, subscriber:
            orders.publish(publisher, 200)
        _upgrade, back_up = manual(OPERATIONS, "Backups in S3")[1].split("\n", 1)
        [archive] = re.findall(r"s3://\S+\.age", self.follow(back_up))

        controller.kubectl("delete", "application/landline")
        self.replace_site()
        self.kept = set()

        create_secrets, _create_claim, begin, end = manual(GIT, "Restoring a lost site")[:4]
        self.follow(create_broker, CREATE_SECRETS, create_secrets, begin, ARCHIVE=archive)
        self.create_application(CURRENT)
        self.settle("restored the lost site")

        containers = self.containers()
        with self.traffic():
            self.follow(end)
            self.kept = {item for item in self.kept if item[0] != "landline-backup-key"}
            self.settle("ended the restore")
        self.assertEqual((self.containers(), self.get("jobs")["items"]), (containers, []))

        with self.port_forward():
            self.assertCountEqual(self.drain("shop/billing"), orders.published.items())
        report(f"received each of the {len(orders.published)} messages in the archive, with its ID")
