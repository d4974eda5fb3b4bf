"""A service that broadcasts to its pods, in a project of its own."""

import base64
import http.client
import itertools
import math
import os
import subprocess
import threading
import time
from collections import Counter, deque
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote

from rules import LEASE, MESSAGE_BYTES, PUBLISH_INTERVAL, Life, Restart
from support import Node, wait_until

REPLACED_PODS = 3
LIST_INTERVAL = 2


class Pod:
    """A process with Google's Go client, and the subscription that it has created."""

    def __init__(self, program: Path, node: Node, project: str, topic: str, name: str, log: Path) -> None:
        self.name = name
        self.topic = topic
        self.log = log

        environment = {**os.environ, "PUBSUB_EMULATOR_HOST": node.address}
        command = [str(program), project, topic, name, f"{LEASE}s"]
        with log.open("w", encoding="utf-8") as file:
            self.process = subprocess.Popen(command, env=environment, stdout=file, stderr=file)

        try:
            self.wait_for({"created"})
        except AssertionError:
            self.kill()
            raise
        self.life = Life(created=time.monotonic())

    def wait_for(self, lines: set[str]) -> None:
        def has_printed() -> bool:
            assert self.process.poll() is None, f"{self.name} has stopped; see {self.log}"
            return not missing()

        def missing() -> list[str]:
            return sorted(lines - set(self.log.read_text(encoding="utf-8").splitlines()))

        wait_until(has_printed, f"these lines in {self.log}:", missing, interval=0.2)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Service:
    """The topic `events` has the traffic. The topic `quiet` has an idle stream on each node, and one leftover."""

    def __init__(
        self, project: str, labels: dict[str, str], nodes: list[Node], restart: Restart, program: Path, directory: Path
    ) -> None:
        self.project = project
        self.labels = labels
        self.nodes = nodes
        self.restart = restart
        self.program = program
        self.directory = directory

        self.pods: list[Pod] = []
        self.next_victims: deque[Pod] = deque()
        # For each topic, the number of each accepted message and the time at which its publish began.
        self.accepted: dict[str, list[tuple[int, float]]] = {"events": [], "quiet": []}
        self.rejections: list[str] = []
        self.counts = Counter[str]()

    def call(self, node: Node, method: str, path: str, body: dict | None = None) -> dict[str, Any]:
        """Repeats a request only if the restart made it fail."""
        while True:
            started = time.monotonic()
            try:
                return node.call(method, f"/v1/projects/{self.project}/{path}", body)
            except (OSError, http.client.HTTPException) as error:
                is_unavailable = not isinstance(error, HTTPError) or error.code == http.HTTPStatus.SERVICE_UNAVAILABLE
                if not (is_unavailable and self.restart.overlaps(started, time.monotonic())):
                    raise

            self.counts[f"repeated {method}"] += 1
            time.sleep(0.2)

    def start(self) -> None:
        for topic in self.accepted:
            self.call(self.nodes[0], "PUT", f"topics/{topic}", {"labels": self.labels})

        # Successive pods connect to different nodes.
        if self.labels:
            for _ in self.nodes:
                self.start_pod("quiet")
            self.kill_pod(self.start_pod("quiet"))

        # The first pod lasts for the whole run.
        self.start_pod("events")
        self.next_victims.extend(self.start_pod("events") for _ in range(REPLACED_PODS))

    def start_pod(self, topic: str) -> Pod:
        number = len(self.pods)
        name = f"pod-{topic}-{number}"
        node = self.nodes[number % len(self.nodes)]

        pod = Pod(self.program, node, self.project, topic, name, self.directory / f"{self.project}-{name}.log")
        self.pods.append(pod)
        return pod

    def audit_pod(self, pod: Pod) -> None:
        """Waits until the pod has every message that was published since it created its subscription."""
        expected = {f"received {number}" for number, began in self.accepted[pod.topic] if began > pod.life.created}
        pod.wait_for(expected)
        self.counts["deliveries"] += len(expected)

    def kill_pod(self, pod: Pod) -> None:
        self.audit_pod(pod)
        pod.life.killed = time.monotonic()
        pod.kill()

    def replace_pod(self) -> None:
        self.kill_pod(self.next_victims.popleft())
        self.next_victims.append(self.start_pod("events"))

    def audit_live_pods(self) -> None:
        """A last message shows that the idle streams are still open."""
        if self.labels:
            self.publish(self.nodes[0], "quiet", 0)

        for pod in self.pods:
            if pod.life.killed == math.inf:
                self.audit_pod(pod)

    def publish(self, node: Node, topic: str, number: int) -> None:
        """Uses REST, because Google's libraries would hide a rejection by retrying."""
        data = base64.b64encode(str(number).ljust(MESSAGE_BYTES).encode()).decode()
        began = time.monotonic()

        try:
            self.call(node, "POST", f"topics/{topic}:publish", {"messages": [{"data": data}]})
        except HTTPError as error:
            if error.code != http.HTTPStatus.TOO_MANY_REQUESTS:
                raise
            self.rejections.append(" ".join(error.read().decode().split()))
        else:
            self.accepted[topic].append((number, began))

    @property
    def publishes(self) -> int:
        return len(self.accepted["events"]) + len(self.rejections)

    def keep_publishing(self, stop: threading.Event) -> None:
        due = time.monotonic()
        for number, node in enumerate(itertools.cycle(self.nodes)):
            self.publish(node, "events", number)

            due = max(due + PUBLISH_INTERVAL, time.monotonic())
            if stop.wait(due - time.monotonic()):
                return

    def keep_listing(self, stop: threading.Event) -> None:
        """Notes when each subscription disappears. Unlike a get, a listing does not count as use."""
        while not stop.wait(LIST_INTERVAL):
            remaining = [pod for pod in self.pods if pod.life.missed == math.inf]
            began = time.monotonic()
            listed = self.list_subscriptions()

            for pod in remaining:
                if pod.name in listed:
                    pod.life.last_listed = began
                else:
                    pod.life.missed = time.monotonic()

    def list_subscriptions(self) -> set[str]:
        names: set[str] = set()
        token = ""
        while True:
            page = self.call(self.nodes[0], "GET", f"subscriptions?pageToken={quote(token)}")
            names.update(subscription["name"].rpartition("/")[2] for subscription in page.get("subscriptions", []))
            if not (token := page.get("nextPageToken", "")):
                return names

    @property
    def leftovers(self) -> list[Life]:
        return [pod.life for pod in self.pods if pod.life.killed < math.inf]

    def stop(self) -> None:
        for pod in self.pods:
            pod.kill()
