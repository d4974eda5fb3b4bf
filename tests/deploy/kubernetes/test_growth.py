"""An installation moves from the embedded broker to PostgreSQL under audited traffic, with the commands of the manual."""

import os

from custom_resources import define_custom_resources
from guide import Guide
from release import is_ready, manual, wait_for
from traffic import TrafficWithBacklog

CONVERT, APPLY, CLEAN_UP = manual("operating/postgresql.md", "Moving on Kubernetes")[:3]
UPGRADE = 'helm upgrade landline "$CHART" -f values.yaml'


class Growth(Guide):
    def install_with_files_of_the_last_release(self) -> None:
        define_custom_resources()
        flags = '--namespace "$NAMESPACE" --image "$IMAGE" --service-ip "$SERVICE_IP"'
        self.follow(f"{os.environ['LANDLINE_RELEASED_BINARY']} init kubernetes {flags}")
        self.add_values("{resources: {requests: {cpu: 50m}}, preload: {topics: [{name: projects/shop/topics/orders}]}}")
        self.follow(
            "landline secrets print | kubectl create -f -; kubectl create -k .",
            'helm install landline "$CHART" -f values.yaml',
        )
        self.wait_for_rollout()

    def test_a_move_to_postgres_loses_nothing_in_any_order(self) -> None:
        self.install_with_files_of_the_last_release()
        old = self.get("statefulset/landline")

        with TrafficWithBacklog(f"{self.service_ip}:443", self.directory / "admin.json", ordered=True) as traffic:
            self.follow(CONVERT)
            self.assertIn("behind", self.follow(f"! {UPGRADE} --set moveFromEmbedded=false 2>&1"))
            self.check_that_a_failed_move_can_be_rolled_back()
            traffic.wait_for_progress()

            self.assertIn("Moved ", self.follow(APPLY))
            traffic.wait_for_progress()

            self.check_that_the_old_pod_stays_out(old)
            self.assertNotIn("WARNING", self.follow(CLEAN_UP))

    def check_that_a_failed_move_can_be_rolled_back(self) -> None:
        self.follow(APPLY.splitlines()[0], f"{UPGRADE} --set postgres.parameters.max_size=nonsense")
        self.assertIn("has not finished", self.follow(f"! {UPGRADE} --set moveFromEmbedded=false 2>&1"))
        self.roll_back()

    def check_that_the_old_pod_stays_out(self, old: dict) -> None:
        """A controller that does not prune, or a rollback, brings the StatefulSet back."""
        old["spec"]["template"]["spec"]["containers"][0]["env"] += [
            {"name": "CONNECTORS_GCP_BROKER_URL", "value": "embedded:/data"},
            {"name": "CONNECTORS_GCP_DURABILITY", "value": "fsync"},
        ]
        self.apply({key: old[key] for key in ("apiVersion", "kind", "spec")} | {"metadata": {"name": "landline"}})

        wait_for("the old pod to exit", lambda: "has moved this directory" in self.shell("kubectl logs landline-0 || true"))
        self.assertFalse(is_ready(self.get("pod/landline-0")))
        self.kubectl("delete", "statefulset/landline", "--cascade=foreground")
