"""Secrets that change while the pods run."""

import http.server
import threading
import uuid

import requests
from external_brokers import PostgreSQL, Redis, own_address
from release import Release, wait_for
from support import http_status
from traffic import Traffic


class Secrets(Release):
    def refresh_volumes(self) -> None:
        """A change to a pod makes the kubelet update its volumes now instead of in a minute or two."""
        self.kubectl("annotate", "pods", "--all", "--overwrite", f"refresh={uuid.uuid4()}")

    def readiness(self) -> set[int]:
        return {http_status(f"http://{pod['status']['podIP']}:9090/readyz") for pod in self.pods()}

    def has_recovered(self) -> bool:
        self.refresh_volumes()
        return self.readiness() == {200}

    def wait_for_writes(self, pod: dict) -> None:
        url = f"http://{pod['status']['podIP']}:8085/v1/projects/shop/topics/topic"
        wait_for("a write to the broker", lambda: requests.put(f"{url}-{uuid.uuid4()}", json={}, timeout=120).ok)

    def rotate(self, broker: Redis | PostgreSQL) -> None:
        """The nodes lose their connections before they have the new password, so the broker rejects their logins."""
        self.deploy(broker.values)
        before = self.containers()
        with Traffic(self.address()):
            broker.change_password()
            self.assertGreaterEqual(broker.close_connections(), 2)
            wait_for("the rejected logins", lambda: self.readiness() == {503})

            broker.update_secret()
            wait_for("the new password", self.has_recovered)
            for pod in self.pods():
                self.wait_for_writes(pod)
        self.wait_for_rollout()
        self.assertEqual(self.containers(), before)

    def test_the_password_of_redis_rotates(self) -> None:
        self.rotate(Redis(self))

    def test_the_password_of_postgres_rotates(self) -> None:
        broker = PostgreSQL(self)
        self.rotate(broker)
        self.assertEqual(broker.server.sql("SELECT nspname FROM pg_namespace WHERE nspowner = 'landline'::regrole"), "pubsub")

    def test_the_headers_of_the_collector_rotate(self) -> None:
        keys = []

        class Collector(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                self.rfile.read(int(self.headers["content-length"]))
                keys.append(self.headers["api-key"])
                self.send_response_only(200)
                self.end_headers()

        server = self.enterContext(http.server.ThreadingHTTPServer((own_address(), 0), Collector))
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)

        self.secret("otlp", {"headers": "api-key=first"})
        endpoint = f"http://{own_address()}:{server.server_port}"
        self.deploy({"otlp": {"endpoint": endpoint, "protocol": "http", "metricsSeconds": 1, "headersSecret": "otlp"}})
        before = self.containers()
        wait_for("the first key", lambda: "first" in keys)

        self.secret("otlp", {"headers": "api-key=second\n"})
        self.refresh_volumes()
        wait_for("the second key", lambda: "second" in keys)
        self.assertEqual(self.containers(), before)
