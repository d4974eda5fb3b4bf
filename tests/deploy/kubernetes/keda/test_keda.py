"""KEDA scales two Deployments with the triggers of deploy/keda, and the client certificate of the manual."""

import contextlib
import json
import signal
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import yaml
from custom_resources import define_custom_resources
from external_brokers import own_address
from guide import Guide, report
from release import TIMEOUT_SECONDS, manual, run, wait_for
from support import ROOT
from traffic import connect

PAGE = "operating/autoscaling.md"
MANIFESTS = ROOT / "target/tools/keda/config/default"
METRICS_API = "apiservice/v1beta1.external.metrics.k8s.io"
WORKER = Path(__file__).resolve().with_name("worker.py")
# The ScaledObjects of the types external and external-push. Each has a Deployment and a subscription of the same name.
NAMES = ("billing", "invoices")
COOLDOWN_SECONDS = 15
POLLING_SECONDS = 5


def install_keda() -> None:
    """Applies KEDA's manifests with the local images, and without its admission webhooks."""
    manifests = run("kubectl", "kustomize", MANIFESTS.resolve())
    items = [item for item in yaml.load_all(manifests, yaml.CSafeLoader) if "admission" not in item["metadata"]["name"]]

    for item in items:
        if item["kind"] == "Deployment":
            name = item["metadata"]["name"]
            [container] = item["spec"]["template"]["spec"]["containers"]
            container |= {"image": f"localhost/{name}:test", "imagePullPolicy": "Never"}
            # An unoptimized build starts too slowly for this probe.
            del container["livenessProbe"]
            if name == "keda-operator":
                container["args"].append("--enable-webhook-patching=false")

    run(
        "kubectl",
        "apply",
        "--server-side",
        "--filename=-",
        stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": items}),
    )


class Results(HTTPServer):
    """Receives the workers' jobs. Until `is_open`, the workers must try again, so the backlog stays."""

    def __init__(self) -> None:
        super().__init__((own_address(), 0), ResultHandler)
        self.is_open = False
        self.started: set[bytes] = set()
        self.done: set[bytes] = set()


class ResultHandler(BaseHTTPRequestHandler):
    server: Results

    def do_POST(self) -> None:
        job = self.rfile.read(int(self.headers["content-length"]))
        is_open = self.server.is_open
        (self.server.done if is_open else self.server.started).add(job)
        self.send_response(HTTPStatus.OK if is_open else HTTPStatus.ACCEPTED)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class Keda(Guide):
    def test_deployments_follow_their_backlogs_and_outlast_outages(self) -> None:
        install_keda()
        self.install_with_client_certificates()
        self.create_workers()
        self.create_scaled_objects()

        # The stream of external-push must move to a new node.
        self.kubectl("rollout", "restart", "deployment/landline")
        self.wait_for_rollout()

        self.assertEqual(self.replicas(), {"billing": 0, "invoices": 0})
        self.publish("billing", 50)
        self.publish("invoices", 50)
        self.wait_for_workers()
        self.assertEqual(self.replicas()["billing"], 1)
        self.set_polling("invoices", POLLING_SECONDS)
        report("scaled from zero")

        # One replica for each 100 messages, and one for each minute of the oldest message's age.
        self.publish("billing", 200)
        self.wait_for_replicas(billing=3, invoices=2)
        report(f"grew to {self.replicas()}")

        for outage in (self.broker_stopped, self.nodes_stopped):
            with outage():
                self.check_replicas_stay(billing=3, invoices=2)
            self.wait_for_triggers("True")
            report(f"{outage.__name__}: kept {self.replicas()}")

        self.results.is_open = True
        self.wait_for_replicas(billing=0, invoices=0)
        self.assertEqual(self.results.done, self.jobs)
        report(f"returned to zero after {len(self.jobs)} jobs")

    def install_with_client_certificates(self) -> None:
        define_custom_resources()
        self.generate_files()
        self.install_chart()

        create_certificate, upgrade = manual(PAGE, "Authentication")
        self.follow(create_certificate)
        self.add_values(manual(PAGE, "Authentication", "yaml")[0])
        self.follow(upgrade)
        self.wait_for_rollout()

    def create_workers(self) -> None:
        self.jobs: set[bytes] = set()
        self.results = self.enterContext(Results())
        threading.Thread(target=self.results.serve_forever).start()
        self.addCleanup(self.results.shutdown)

        publisher, subscriber = connect(f"{self.service_ip}:443", self.directory / "admin.json")
        self.publisher = self.enterContext(publisher)
        with subscriber:
            topic = publisher.create_topic(name="projects/shop/topics/invoices").name
            subscriber.create_subscription(name="projects/shop/subscriptions/invoices", topic=topic)

        self.shell(f"kubectl create secret generic worker --from-file ca.crt --from-file shop-app.json --from-file {WORKER}")
        for name in NAMES:
            self.apply(self.deployment(name))

    def deployment(self, name: str) -> dict:
        node = self.pods()[0]["spec"]
        environment = {"GOOGLE_APPLICATION_CREDENTIALS": "shop-app.json", "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH": "ca.crt"}
        container = {
            "name": "worker",
            "image": "localhost/python:3",
            "args": ["worker.py", f"projects/shop/subscriptions/{name}", f"http://{own_address()}:{self.results.server_port}"],
            "env": [{"name": variable, "value": value} for variable, value in environment.items()],
            "workingDir": "/worker",
            "volumeMounts": [{"name": "worker", "mountPath": "/worker"}],
            "securityContext": node["containers"][0]["securityContext"],
        }
        pod = {
            "containers": [container],
            "hostAliases": [{"ip": self.service_ip, "hostnames": ["pubsub.googleapis.com"]}],
            "securityContext": node["securityContext"],
            "terminationGracePeriodSeconds": 1,
            "volumes": [{"name": "worker", "secret": {"secretName": "worker"}}],
        }
        labels = {"app": name}
        spec = {"replicas": 0, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
        return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}

    def create_scaled_objects(self) -> None:
        self.kubectl("wait", "--for=condition=Available", METRICS_API, f"--timeout={TIMEOUT_SECONDS}s")

        text = (ROOT / "deploy/keda/scaledobject.yaml").read_text(encoding="utf-8")
        text = text.replace("messaging.svc:8085", f"{self.namespace}.svc:443").replace(
            "namespace: shop", f"namespace: {self.namespace}"
        )
        billing, authentication, invoices = yaml.safe_load_all(text)

        billing["spec"]["triggers"][0]["authenticationRef"] = {"name": authentication["metadata"]["name"]}
        billing["spec"] |= {"cooldownPeriod": COOLDOWN_SECONDS, "pollingInterval": POLLING_SECONDS}
        # Without polling, only the stream can start the first pod.
        invoices["spec"] |= {"cooldownPeriod": COOLDOWN_SECONDS, "pollingInterval": 3600, "maxReplicaCount": 2}

        for item in (authentication, billing, invoices):
            self.apply(item)
        self.wait_for_triggers("True")

    def set_polling(self, name: str, seconds: int) -> None:
        self.kubectl("patch", f"scaledobject/{name}", "--type=merge", f'--patch={{"spec": {{"pollingInterval": {seconds}}}}}')

    def publish(self, name: str, count: int) -> None:
        topic = {"billing": "orders", "invoices": "invoices"}[name]
        jobs = [f"{name} {uuid.uuid4()}".encode() for _ in range(count)]
        for future in [self.publisher.publish(f"projects/shop/topics/{topic}", job) for job in jobs]:
            future.result(TIMEOUT_SECONDS)
        self.jobs.update(jobs)

    def replicas(self) -> dict[str, int]:
        return {item["metadata"]["name"]: item["spec"]["replicas"] for item in self.get("deployments", *NAMES)["items"]}

    def wait_for_replicas(self, **expected: int) -> None:
        self.wait_for_keda(f"the replicas {expected}", lambda: self.replicas() == expected)

    def wait_for_workers(self) -> None:
        self.wait_for_keda(
            "a worker of each kind", lambda: {job.split()[0].decode() for job in self.results.started.copy()} == set(NAMES)
        )

    def wait_for_triggers(self, ready: str) -> None:
        query = '--output=jsonpath={.items[*].status.conditions[?(@.type=="Ready")].status}'
        self.wait_for_keda(f"Ready={ready}", lambda: self.kubectl("get", "scaledobjects", query).split() == [ready] * len(NAMES))

    def wait_for_keda(self, what: str, condition: Callable[[], bool]) -> None:
        try:
            wait_for(what, condition)
        except AssertionError as error:
            error.add_note(self.kubectl("get", "scaledobjects,horizontalpodautoscalers,pods,events"))
            error.add_note(run("kubectl", "logs", "--namespace=keda", "deployment/keda-operator", "--tail=60"))
            raise

    def check_replicas_stay(self, **expected: int) -> None:
        """KEDA reports the outage, and leaves the replicas unchanged for several cooldown periods."""
        self.wait_for_triggers("False")

        end = time.monotonic() + 3 * COOLDOWN_SECONDS
        while time.monotonic() < end:
            self.assertEqual(self.replicas(), expected)
            time.sleep(POLLING_SECONDS)

    @contextlib.contextmanager
    def broker_stopped(self) -> Iterator[None]:
        primary = self.database[0]
        primary.process.send_signal(signal.SIGINT)
        primary.process.wait()
        yield
        primary.process = subprocess.Popen(primary.process.args, stderr=subprocess.DEVNULL)

    @contextlib.contextmanager
    def nodes_stopped(self) -> Iterator[None]:
        self.kubectl("scale", "deployment/landline", "--replicas=0")
        wait_for("the nodes to stop", lambda: not self.pods())
        yield
        self.kubectl("scale", "deployment/landline", "--replicas=2")
