"""What the API server accepts, and what the chart concludes from the installed objects. No pod runs."""

import os

from custom_resources import define_custom_resources
from release import CHART, LAST_RELEASE, RELEASES, Release

REDIS = {"mode": "redis", "redis": {"url": "redis://redis"}}
POSTGRES = {"mode": "postgres", "postgres": {"urlSecret": {"name": "database"}}}
BACKUP = {"backup": {"enabled": True}, "console": {"passwordSecret": {"name": "console"}}}


class Values(Release):
    def setUp(self) -> None:
        super().setUp()
        # The example values name registries and servers that must not be contacted.
        self.kubectl("create", "quota", "no-pods", "--hard=pods=0")

    def test_every_example_is_admitted(self) -> None:
        define_custom_resources()
        for example in sorted([*CHART.glob("ci/*"), *CHART.glob("examples/*")]):
            with self.subTest(example.name):
                self.submit({}, "-f", example, f"--set=fullnameOverride={'n' * 60}")
                self.helm("uninstall", "landline")

    def test_every_released_chart_upgrades_and_rolls_back(self) -> None:
        define_custom_resources()
        for version in RELEASES:
            chart = self.released_chart(version)
            for example in [os.devnull, *map(str, sorted(chart.glob("ci/*-full.yaml")))]:
                with self.subTest(version=version, example=example):
                    self.helm("uninstall", "landline", "--ignore-not-found")
                    self.submit({}, "-f", example, chart=chart)
                    for flags in (["--reset-then-reuse-values"], ["-f", example]):
                        self.assertNotIn("no longer served", self.submit({}, *flags))
                        self.helm("rollback", "landline", "1")

    def test_an_upgrade_without_the_choice_of_auth_changes_nothing(self) -> None:
        secured = {"settings": {"AUTH": "enforce"}, "auth": {"admins": ["user:ann@shop.example"]}}
        self.submit(secured, chart=self.released_chart(LAST_RELEASE))
        installed = self.get("configmap/landline")

        upgrade = ["upgrade", "landline", str(CHART), "--set=image.tag=next"]
        self.assertIn("settings.AUTH is required", self.helm(*upgrade, succeeds=False))
        self.assertEqual(self.get("configmap/landline"), installed)

        self.helm(*upgrade, "--reset-then-reuse-values")
        self.assertEqual(self.get("configmap/landline")["data"]["CONNECTORS_GCP_AUTH"], "enforce")

    def test_an_install_into_a_new_namespace_can_be_rolled_back_later(self) -> None:
        notes = self.submit({}, f"--namespace={self.namespace}-new", "--create-namespace", "--dry-run=server")
        self.assertIn("podManagementPolicy: Parallel", notes)

    def test_the_reused_values_of_an_older_chart_are_complete_or_rejected(self) -> None:
        for version in RELEASES:
            with self.subTest(version):
                self.helm("uninstall", "landline", "--ignore-not-found")
                self.submit({}, chart=self.released_chart(version))
                if version in list(RELEASES)[:5]:
                    self.assertIn("use --reset-then-reuse-values", self.submit(BACKUP, "--reuse-values", succeeds=False))
                else:
                    self.submit(BACKUP, "--reuse-values")
                    self.assertEqual(self.get("cronjobs/landline-backup")["spec"]["schedule"], "0 3 * * *")

    def test_new_values_can_be_added_to_earlier_ones(self) -> None:
        self.submit({"redis": REDIS["redis"], "replicas": 3}, chart=self.released_chart("0.1.0"))
        self.assertIn("WARNING: mode is embedded", self.submit(BACKUP, "--reset-then-reuse-values"))
        self.assertEqual(self.get("cronjobs/landline-backup")["spec"]["schedule"], "0 3 * * *")

    def test_every_change_of_mode_warns(self) -> None:
        self.submit(REDIS, chart=self.released_chart("0.1.0"))
        self.assertIn("WARNING: mode changes from redis to postgres", self.submit(POSTGRES, "--reset-then-reuse-values"))
        self.assertNotIn("WARNING", self.submit(POSTGRES))
        self.assertIn("WARNING: mode changes from postgres to embedded", self.submit({"mode": "embedded"}))
        self.assertIn("claim data-landline-0 behind", self.submit(REDIS, "--dry-run=server", succeeds=False))

    def test_a_change_of_mode_never_deletes_the_volume(self) -> None:
        self.submit({"persistence": {"whenDeleted": "Delete"}}, chart=self.released_chart("0.1.0"))
        self.assertIn("would delete the volume claim data-landline-0", self.submit(REDIS, succeeds=False))
        self.submit({"persistence": {"whenDeleted": "Retain"}})
        self.kubectl("delete", "statefulset/landline")
        self.assertIn("WARNING: mode changes from embedded to redis", self.submit(REDIS))

    def test_a_change_of_claim_is_explained(self) -> None:
        self.submit({}, chart=self.released_chart("0.1.0"))
        values = {"persistence": {"existingClaim": "restored"}}
        self.assertIn("kubectl delete statefulset landline", self.submit(values, succeeds=False))
        self.kubectl("delete", "statefulset/landline", "--cascade=orphan")
        self.assertIn("remain in the volume claim data-landline-0", self.submit(values))
        self.assertNotIn("WARNING", self.submit(values))
