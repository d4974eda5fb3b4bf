"""Adding and evicting pods."""

import json

from external_brokers import Redis
from release import Release, is_ready, manual, wait_for
from traffic import Traffic

AUTOSCALING = {"autoscaling": {"enabled": True, "minReplicas": 2}}


class Scaling(Release):
    def setUp(self) -> None:
        super().setUp()
        self.redis = Redis(self)

    def evict(self, pod: dict, succeeds: bool = True) -> str:
        name = pod["metadata"]["name"]
        body = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}})
        path = f"/api/v1/namespaces/{self.namespace}/pods/{name}/eviction"
        return self.kubectl("create", f"--raw={path}", "--filename=-", stdin=body, succeeds=succeeds)

    def wait_for_budget(self, healthy: int) -> None:
        wait_for("the disruption budget", lambda: self.get("pdb/landline")["status"]["currentHealthy"] == healthy)

    def test_a_running_client_reaches_added_pods(self) -> None:
        # This also limits the age of connections.
        values = self.redis.values | {"settings": {"STREAM_CLOSE_SECONDS": 2}}
        self.deploy(values)
        with Traffic(self.address()) as traffic:
            self.deploy(values | {"replicas": 4})
            before = self.requests_per_pod("Publish")
            traffic.wait_for_progress(500)
            added = [now - then for now, then in zip(self.requests_per_pod("Publish"), before, strict=True)]
            print(f"[publishes per pod: {added}]", end=" ", flush=True)

            wait_for("publishes on every pod", lambda: all(self.requests_per_pod("Publish")))
            wait_for("streams on every pod", lambda: all(self.requests_per_pod("StreamingPull")))
        self.assertEqual(traffic.failed_acks, [])

    def test_session_affinity_keeps_acks_on_the_delivering_pod(self) -> None:
        settings = {"EXACTLY_ONCE_SCOPE": "node", "STREAM_CLOSE_SECONDS": 2}
        values = self.redis.values | {"settings": settings, "service": {"sessionAffinity": "ClientIP"}}
        self.deploy(values)
        with Traffic(self.address()) as traffic:
            self.deploy(values | {"replicas": 4})
            traffic.wait_for_progress(100)
        self.assertEqual(traffic.failed_acks, [])
        self.assertEqual(self.requests_per_pod("StreamingPull").count(0), 3)

    def turn_autoscaling_on(self, *flags: str) -> None:
        self.deploy(self.redis.values | {"replicas": 3}, *flags)
        before = self.containers()
        with Traffic(self.address()):
            for _ in range(2):
                self.deploy(self.redis.values | AUTOSCALING)
                self.assertEqual(self.containers(), before)

            # There is no metrics server, but the autoscaler enforces its minimum.
            self.deploy(self.redis.values | {"autoscaling": {"enabled": True, "minReplicas": 4}})
            wait_for("the autoscaler", lambda: sum(map(is_ready, self.pods())) == 4)
            before = self.containers()
            for _ in range(2):
                self.deploy(self.redis.values | AUTOSCALING)
                self.assertEqual(self.containers(), before)

            self.roll_back()
            self.assertEqual(self.containers(), before)

    def test_autoscaling_keeps_the_pods_with_server_side_apply(self) -> None:
        self.turn_autoscaling_on()
        self.roll_back("1", "--force-conflicts")
        self.assertEqual(len(self.pods()), 3)

    def test_autoscaling_keeps_the_pods_with_client_side_apply(self) -> None:
        self.turn_autoscaling_on("--server-side=false")
        self.roll_back("1")
        self.assertEqual(len(self.pods()), 3)

    def test_autoscaling_keeps_the_pods_without_lookup_after_the_manuals_step(self) -> None:
        self.render_and_apply(self.redis.values | {"replicas": 3})
        before = self.containers()
        self.shell(manual("operating/git.md", "Argo CD and helm template")[0])
        self.render_and_apply(self.redis.values | AUTOSCALING)
        self.assertEqual(self.containers(), before)

    def test_the_budget_protects_only_ready_pods(self) -> None:
        self.deploy(self.redis.values)
        self.wait_for_budget(2)
        with Traffic(self.address()):
            # The evicted pod cannot be replaced without its ServiceAccount, so the budget stays used up.
            self.kubectl("delete", "serviceaccount/landline")
            first, second = self.pods()
            self.evict(first)
            self.assertIn("disruption budget", self.evict(second, succeeds=False))

        self.redis.server.kill()
        self.wait_for_budget(0)
        self.evict(second)
