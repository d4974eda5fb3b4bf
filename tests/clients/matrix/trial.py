"""Runs one cell: its subscription, its workers and the record of their jobs."""

import base64
import math
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial

from cell import ACK_DEADLINE_SECONDS, JOB_SECONDS, Cell, Result
from deployment import Deployment
from worker import Worker

PUBLISH_BATCH = 1000


class Trial:
    def __init__(self, cell: Cell, deployment: Deployment, stack: ExitStack) -> None:
        self.cell = cell
        self.deployment = deployment
        self.stack = stack
        self.runs: Counter[str] = Counter()
        self.runs_by_worker: Counter[int] = Counter()
        self.max_attempt = 0
        self.done: dict[str, float] = {}
        self.interrupted: set[str] = set()
        self.published_at = math.inf

        self.create_resources()
        self.workers = [self.start_worker(number) for number in range(cell.workers)]
        # Loaded in advance, so that a busy machine does not lengthen the restart.
        self.replacement = self.start_worker(cell.workers) if cell.event == "killed-worker" else None

    def call(self, method: str, path: str, body: dict) -> dict:
        return self.deployment.nodes[-1].call(method, path, body)

    def create_resources(self) -> None:
        name = self.cell.name
        settings = {
            "deadLetterPolicy": {"deadLetterTopic": f"projects/shop/topics/{name}.dead"},
            "enableMessageOrdering": self.cell.mode == "ordered",
            "enableExactlyOnceDelivery": self.cell.mode == "exactly-once",
        }
        for resource, fields in [(f"{name}.dead", {}), (name, settings)]:
            self.call("PUT", f"topics/{resource}", {})
            self.call("PUT", f"subscriptions/{resource}", {"topic": f"projects/shop/topics/{resource}", **fields})

    def start_worker(self, number: int) -> Worker:
        cell = self.cell
        arguments = [cell.client, cell.name, str(cell.limit), str(JOB_SECONDS)]
        log = self.deployment.folder / f"{cell.name}.log"
        worker = Worker(arguments, self.deployment.address, log, partial(self.observe, number))
        self.stack.callback(worker.kill)

        worker.wait_until_ready()
        return worker

    def observe(self, worker: int, words: list[str]) -> None:
        match words:
            case ["run", job, attempt]:
                self.runs[job] += 1
                self.runs_by_worker[worker] += 1
                self.max_attempt = max(self.max_attempt, int(attempt))
            case ["done", job]:
                self.done.setdefault(job, time.monotonic())

        with (self.deployment.folder / f"{self.cell.name}.log").open("a") as log:
            print(f"{time.monotonic() - self.published_at:.1f} worker-{worker}", *words, file=log)

    def subscribe(self) -> None:
        for worker in self.workers:
            worker.send("start")

    def publish(self) -> None:
        """With ordering, there are as many keys as jobs can run at once. A request has one key."""
        keys = self.cell.concurrency if self.cell.mode == "ordered" else 0
        size = 1 if keys else PUBLISH_BATCH
        attributes = {f"padding-{number}": "x" * 1000 for number in range(self.cell.padding_kb)}
        self.published_at = time.monotonic()

        for first in range(0, self.cell.jobs, size):
            jobs = range(first, min(first + size, self.cell.jobs))
            key = {"orderingKey": f"key-{first % keys}"} if keys else {}
            messages = [{"data": base64.b64encode(b"%d" % job).decode(), "attributes": attributes, **key} for job in jobs]
            self.call("POST", f"topics/{self.cell.name}:publish", {"messages": messages})

    def disturb(self) -> None:
        """Does this cell's part of its event. The nodes' part follows."""
        if self.cell.event == "killed-node":
            self.interrupted = {job for worker in self.workers for job in worker.running.copy()}
        elif self.cell.event == "resubscribe":
            self.workers[0].send("stop", "start")
        elif self.replacement:
            self.workers[0].kill()
            # On a busy machine, a library holds its acks for some seconds.
            recent = {job for job, at in self.done.copy().items() if at > time.monotonic() - ACK_DEADLINE_SECONDS}
            self.interrupted = self.workers[0].running | recent
            self.replacement.send("start")

    def is_done(self) -> bool:
        return len(self.done) == self.cell.jobs

    def result(self) -> Result:
        pull = {"maxMessages": 1000, "returnImmediately": True}
        dead_letters = 0
        while received := self.call("POST", f"subscriptions/{self.cell.name}.dead:pull", pull).get("receivedMessages"):
            dead_letters += len(received)
            self.call("POST", f"subscriptions/{self.cell.name}.dead:acknowledge", {"ackIds": [r["ackId"] for r in received]})

        runs = self.runs.copy()
        repeated = sum(count > 1 + (job in self.interrupted) for job, count in runs.items())
        seconds = max(self.done.values()) - self.published_at if self.is_done() else math.inf
        busiest = max(self.runs_by_worker.values(), default=0)
        return Result(self.cell, runs.total(), busiest, repeated, self.max_attempt, dead_letters, seconds)
