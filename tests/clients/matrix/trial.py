"""One run of a cell: its subscription, its workers and the record of their jobs."""

import base64
import itertools
import threading
import time
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from cell import Cell, Job
from deployment import Deployment
from clients import CLIENTS
from record import Outcome, Record
from worker import Worker

PUBLISH_BATCH = 1000
# A repeated job can start after the last one is done.
QUIET_SECONDS = 4

numbers = itertools.count()


class Trial:
    def __init__(
        self, cell: Cell, labels: dict[str, str], deployment: Deployment, addresses: list[str], log: Path, stack: ExitStack
    ) -> None:
        self.cell = cell
        self.deployment = deployment
        self.log = log
        self.name = f"{cell.name}.{next(numbers)}"
        self.lock = threading.Lock()
        self.record = Record(len(cell.jobs))
        self.published: set[int] = set()
        self.started = time.monotonic()

        log.write_text(f"{cell.source()}\nsubscription {self.name}, labels {labels}, nodes in {deployment.folder}\n")
        self.create_resources(labels, stack)

        # A killed worker's replacement is loaded in advance, so that a busy machine does not lengthen the restart.
        count = cell.workers + (cell.event == "killed-worker")
        places = [number % cell.workers % len(addresses) for number in range(count)]
        self.workers = [self.start_worker(number, addresses[place], stack) for number, place in enumerate(places)]
        self.killed: Worker | None = None

    def call(self, method: str, path: str, body: dict | None = None) -> dict:
        return self.deployment.nodes[-1].call(method, path, body)

    def create_resources(self, labels: dict, stack: ExitStack) -> None:
        settings = {
            "labels": labels,
            "deadLetterPolicy": {"deadLetterTopic": f"projects/shop/topics/{self.name}.dead"},
            "enableMessageOrdering": self.cell.ordering_keys > 0,
            "enableExactlyOnceDelivery": self.cell.is_exactly_once,
        }
        for resource, fields in [(f"{self.name}.dead", {}), (self.name, settings)]:
            self.call("PUT", f"topics/{resource}", {})
            stack.callback(self.call, "DELETE", f"topics/{resource}")
            self.call("PUT", f"subscriptions/{resource}", {"topic": f"projects/shop/topics/{resource}", **fields})
            stack.callback(self.call, "DELETE", f"subscriptions/{resource}")

    def start_worker(self, number: int, address: str, stack: ExitStack) -> Worker:
        cell = self.cell
        arguments = [cell.client, self.name, str(cell.limit), str(cell.streams), str(cell.deadline)]
        worker = Worker(arguments, address, self.log, partial(self.observe, number))
        stack.callback(worker.close)

        worker.wait_until_ready()
        return worker

    def now(self) -> float:
        return time.monotonic() - self.started

    def note(self, *words: object) -> None:
        with self.log.open("a") as log:
            log.write(f"{self.now():.1f} {' '.join(map(str, words))}\n")

    def observe(self, worker: int, words: list[str]) -> None:
        with self.lock:
            self.record.observe(worker, words, self.now())
        self.note(f"worker-{worker}", *words)

    def prepare(self) -> None:
        if self.cell.has_backlog:
            self.publish(0)
        else:
            self.subscribe()

    def begin(self) -> None:
        self.started = time.monotonic()
        self.note("begins at", datetime.now(UTC).isoformat())
        if self.cell.has_backlog:
            self.subscribe()
        else:
            self.publish(0)

    def subscribe(self) -> None:
        for worker in self.workers[: self.cell.workers]:
            worker.send("start")

    def publish(self, at: float) -> None:
        """Publishes the jobs of this moment, in their order. A request has one ordering key."""
        due = (job for job in self.cell.jobs if job.at == at)
        for _, group in itertools.groupby(due, key=lambda job: job.key):
            jobs = list(group)
            for first in range(0, len(jobs), PUBLISH_BATCH):
                messages = [message(job) for job in jobs[first : first + PUBLISH_BATCH]]
                self.call("POST", f"topics/{self.name}:publish", {"messages": messages})
            self.published |= {job.number for job in jobs}
            self.note("published", len(jobs), "from job", jobs[0].number)

    def disturb(self) -> None:
        """Does this cell's part of its event. The nodes' part follows."""
        with self.lock:
            victim = self.record.owner_of_oldest_job()
        self.note("event", self.cell.event, f"(worker-{victim} has the oldest job)")

        match self.cell.event:
            case "killed-node":
                with self.lock:
                    for number in range(self.cell.workers):
                        self.record.interrupt(number, self.now())
            case "killed-worker":
                self.killed = self.workers[victim]
                self.killed.kill()
                self.lose(victim)
                self.workers[-1].send("start")
            case "hung-worker":
                self.workers[victim].hang()
                # What it printed until then is still being read.
                time.sleep(0.5)
                self.lose(victim)
            case "resubscribe":
                self.workers[victim].send("stop", "start")
            case "purge":
                self.call("POST", f"subscriptions/{self.name}:seek", {"time": datetime.now(UTC).isoformat()})
                with self.lock:
                    self.record.purge(self.published)

    def end_event(self) -> None:
        self.note("the event is over")
        if self.cell.has_outage and not CLIENTS[self.cell.client].retries_acks:
            with self.lock:
                self.record.lose_acks(self.cell.event_at)

    def lose(self, worker: int) -> None:
        with self.lock:
            self.record.lose(worker, self.now())

    def is_finished(self) -> bool:
        """Whether every job is done or dead-lettered and the workers are quiet, or the time is up."""
        with self.lock:
            is_quiet = not self.record.is_busy() and self.now() > self.record.last_report + QUIET_SECONDS
        if not is_quiet:
            return self.now() > self.cell.timeout_seconds

        self.collect_dead_letters()
        with self.lock:
            return not self.record.unfinished() or self.now() > self.cell.timeout_seconds

    def collect_dead_letters(self) -> None:
        pull = {"maxMessages": 1000, "returnImmediately": True}
        while received := self.call("POST", f"subscriptions/{self.name}.dead:pull", pull).get("receivedMessages"):
            self.call("POST", f"subscriptions/{self.name}.dead:acknowledge", {"ackIds": [each["ackId"] for each in received]})
            jobs = [int(each["message"]["attributes"]["job"]) for each in received]
            self.record.dead_letters += jobs
            self.note("dead letters", *jobs)

    def outcome(self) -> Outcome:
        for worker in self.workers:
            assert worker is self.killed or worker.process.poll() is None, f"a worker has exited; see {self.log}"

        self.collect_dead_letters()
        with self.lock:
            return self.record.outcome()


def message(job: Job) -> dict:
    attributes = {"job": str(job.number), "seconds": str(job.seconds)} | ({"fails": "once"} if job.fails else {})
    return {"data": base64.b64encode(b"x" * job.size).decode(), "attributes": attributes, "orderingKey": job.key}
