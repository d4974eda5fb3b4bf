"""Upgrades from the released charts, and rollbacks."""

from external_brokers import PostgreSQL, Redis
from release import LAST_RELEASE, RELEASES, Release, manual, wait_for
from traffic import Traffic

RELEASED_IMAGE = {"image": {"repository": "localhost/released", "tag": LAST_RELEASE}}
WRONG_TAG = {"image": {"tag": "typo"}}
WRONG_SETTING = {"settings": {"ADVERTISED_ENDPOINT": "not an address"}}


class Upgrades(Release):
    def break_and_roll_back(self, values: dict, symptom: str) -> None:
        self.submit(values)
        wait_for(symptom, lambda: symptom in self.kubectl("get", "pods"))
        self.roll_back()

    def upgrade_and_roll_back(self, values: dict) -> None:
        self.deploy(values | RELEASED_IMAGE, chart=self.released_chart(LAST_RELEASE))
        with Traffic(self.address()) as traffic:
            # A release that pins its image gets the new chart first.
            for image in (RELEASED_IMAGE, {}):
                self.deploy(values | image)
                traffic.wait_for_progress()
            self.roll_back("1")

    def test_the_last_release_upgrades_on_the_embedded_broker(self) -> None:
        self.upgrade_and_roll_back({})

    def test_the_last_release_upgrades_on_redis(self) -> None:
        self.upgrade_and_roll_back(Redis(self).values)

    def test_the_last_release_upgrades_on_postgres(self) -> None:
        self.upgrade_and_roll_back(PostgreSQL(self).values)

    def test_every_released_chart_upgrades_without_lookup(self) -> None:
        for version in RELEASES:
            with self.subTest(version):
                self.render_and_apply(RELEASED_IMAGE, self.released_chart(version))
                self.render_and_apply({})
                self.kubectl("delete", "statefulset/landline", "--cascade=foreground")

    def test_a_rollback_repairs_a_wrong_tag_or_setting(self) -> None:
        self.assertNotIn("WARNING", self.deploy({}))
        with Traffic(self.address()) as traffic:
            self.break_and_roll_back(WRONG_TAG, "ErrImageNeverPull")
            traffic.wait_for_progress()
            self.break_and_roll_back(WRONG_SETTING, "CrashLoopBackOff")

    def test_a_wrong_setting_leaves_the_pods_of_a_deployment_running(self) -> None:
        values = Redis(self).values
        self.deploy(values)
        before = self.containers()
        with Traffic(self.address()):
            self.break_and_roll_back(values | WRONG_SETTING, "CrashLoopBackOff")
        self.assertEqual(self.containers(), before)

    def test_the_one_time_step_gives_an_older_release_working_rollbacks(self) -> None:
        values = {"persistence": {"whenDeleted": "Delete"}}
        self.deploy(values | RELEASED_IMAGE, chart=self.released_chart("0.4.0"))
        self.assertIn("--cascade=orphan", self.submit({"podManagementPolicy": "Parallel"}, succeeds=False))
        self.assertIn("`helm rollback` cannot replace", self.deploy(values))

        before = self.containers()
        with Traffic(self.address()) as traffic:
            self.assertNotIn("WARNING", self.shell(manual("reference/upgrade-notes.md", "Older Helm releases")[0]))
            traffic.wait_for_progress()
            self.assertEqual(self.containers(), before)
            self.break_and_roll_back(values | WRONG_TAG, "ErrImageNeverPull")

            self.kubectl("delete", "statefulset/landline", "--cascade=orphan")
            self.roll_back("2")

    def test_clients_outlast_restarts_of_the_embedded_pod(self) -> None:
        self.deploy({})
        with Traffic(self.address()) as traffic:
            for _ in range(3):
                self.kubectl("rollout", "restart", "statefulset/landline")
                self.wait_for_rollout()
                traffic.wait_for_progress()
