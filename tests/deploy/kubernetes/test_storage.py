"""Backups, restores and the size of the volume."""

import json
import re

from external_brokers import PostgreSQL, Redis
from release import BINARY, OPEN_VALUES, Release, manual, run, wait_for
from traffic import Traffic

BACKUP = {"backup": {"enabled": True}, "console": {"passwordSecret": "console"}}
SAVED = (b"saved", dict[str, str]())
LATER = (b"later", dict[str, str]())


class Storage(Release):
    def publish(self, text: str) -> None:
        run(BINARY, "topics", "publish", "shop/orders", f"--message={text}", f"--endpoint={self.address()}")

    def back_up(self, values: dict) -> str:
        """Installs a release, and publishes one message before a backup and one after it. Returns the archive's name."""
        self.secret("console", {"password": "a password for the test"})
        self.deploy(values | BACKUP | {"settings": {"PRELOAD": "shop,orders:billing"}})
        self.publish("saved")
        [archive] = re.findall(r"/backups/(\S+)", self.run_job("landline-backup"))
        self.publish("later")
        return archive

    def uninstall(self) -> None:
        """Helm's `--wait` can return while the StatefulSet still exists."""
        self.helm("uninstall", "landline", "--cascade=foreground")
        wait_for("the release's objects to be deleted", lambda: not self.get("statefulsets,services,cronjobs")["items"])

    def test_an_install_restores_only_into_an_empty_volume(self) -> None:
        restore = BACKUP | {"restore": {"archive": self.back_up({})}}
        self.assertIn("data-landline-0 is in use", self.submit(restore, succeeds=False))
        self.uninstall()

        self.assertIn("pre-install", self.submit(restore, succeeds=False))
        self.assertIn("the broker is not empty", self.kubectl("logs", "job/landline-restore"))
        self.deploy({})
        self.assertEqual(self.pull("shop/billing"), [SAVED, LATER])

        self.uninstall()
        self.kubectl("delete", "job/landline-restore", "pvc/data-landline-0")
        self.deploy(restore)
        before = self.containers()
        self.assertIn("has already restored", self.deploy(restore))
        self.deploy(BACKUP)
        self.roll_back("1")
        self.assertEqual(self.containers(), before)
        self.assertEqual(self.pull("shop/billing"), [SAVED])

    def test_the_manuals_restore_into_a_new_claim_keeps_the_old_one(self) -> None:
        archive = self.back_up({})
        self.shell(manual("operating/kubernetes.md", "Restoring a backup")[1], ARCHIVE=archive)
        self.wait_for_rollout()
        self.assertEqual(self.pull("shop/billing"), [SAVED])

        self.kubectl("delete", "statefulset/landline", "--cascade=orphan")
        self.kubectl("delete", "pod/landline-0")
        self.roll_back("1")
        self.assertEqual(self.pull("shop/billing"), [SAVED, LATER])

    def test_rendered_manifests_restore_once(self) -> None:
        values = Redis(self).values | {"restore": {"archive": self.back_up({})}}
        self.uninstall()
        (self.directory / "values.yaml").write_text(json.dumps(OPEN_VALUES | values))
        self.shell(manual("operating/git.md", "Restoring without Helm's hooks")[0], f"--values={self.base}")

        self.render_and_apply(values)
        self.publish("later")
        self.render_and_apply(values | {"replicas": 1})
        self.assertEqual(self.pull("shop/billing"), [SAVED, LATER])

    def test_a_restore_that_cannot_get_its_volume_fails(self) -> None:
        restore = {"archive": "monday.backup", "existingClaim": "missing", "activeDeadlineSeconds": 2}
        self.submit({"restore": restore}, succeeds=False)
        self.assertEqual(self.get("job/landline-restore")["status"]["conditions"][0]["reason"], "DeadlineExceeded")

    def restore_by_upgrade(self, source: dict, target: dict) -> None:
        restore = {"restore": {"archive": self.back_up(source)}}
        before = self.containers()
        self.submit(source | restore, succeeds=False)
        self.assertIn("the broker is not empty", self.kubectl("logs", "job/landline-restore"))
        self.assertEqual(self.containers(), before)

        self.deploy(target | BACKUP | restore)

        mode = target["mode"]
        self.apply(self.get("secret", target[mode]["urlSecret"]) | {"metadata": {"name": "renamed"}})
        self.assertIn("has already restored", self.deploy({mode: {"urlSecret": "renamed"}}, "--reuse-values"))
        self.assertEqual(self.pull("shop/billing"), [SAVED])
        self.roll_back("1")
        self.assertEqual(self.pull("shop/billing"), [SAVED, LATER])

    def test_an_upgrade_restores_from_redis_into_postgres(self) -> None:
        self.restore_by_upgrade(Redis(self).values, PostgreSQL(self).values)

    def test_an_upgrade_restores_from_postgres_into_redis(self) -> None:
        self.restore_by_upgrade(PostgreSQL(self).values, Redis(self).values)

    def test_the_volume_grows_with_the_command_in_the_error(self) -> None:
        small = {"persistence": {"size": "1.5Gi"}}
        large = {"persistence": {"size": "30Gi"}}
        self.deploy(small)
        before = self.containers()
        with Traffic(self.address()):
            self.deploy(small)
            self.assertIn("cannot shrink", self.submit({"persistence": {"size": "1600M"}}, succeeds=False))
            self.assertIn("cannot change its class", self.submit({"persistence": {"storageClass": "other"}}, succeeds=False))

            [command] = re.findall("persistence.size: .*`(.*)`", self.submit(large, succeeds=False))
            self.shell(command)
            self.deploy(large)
            self.roll_back("1")
        self.assertEqual(self.get("pvc/data-landline-0")["spec"]["resources"]["requests"]["storage"], "30Gi")
        self.assertEqual(self.containers(), before)
