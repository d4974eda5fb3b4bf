"""Kills and replaces pods that have a subscription each, under a small quota and on every broker. See README.md."""

import argparse
import math
import shutil
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_EXCEPTION, Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from pathlib import Path

from rules import LABELS, MIN_PUBLISHES, PERIOD, PUBLISH_INTERVAL, QUOTA_BYTES, QUOTA_MESSAGES, Restart
from service import Service
from support import Node, Postgres, RedisProcess, free_port, wait_until

BROKERS = ("embedded", "redis", "postgres")
# With three pods to replace, each lives for longer than the period.
KILL_INTERVAL = 30
DISCARD = "landline.DiscardUndo"


def start_nodes(broker: str, directory: Path, stack: ExitStack) -> list[Node]:
    if broker == "redis":
        redis = RedisProcess(directory, [])
        stack.callback(redis.kill)
        urls = [f"redis://127.0.0.1:{redis.port}"] * 2
    elif broker == "postgres":
        postgres = Postgres(free_port(), directory / "postgres.log")
        stack.callback(postgres.kill)
        urls = [postgres.url] * 2
    else:
        urls = [f"embedded:{directory / 'data'}"]

    nodes = []
    for number, url in enumerate(urls):
        admin = f"127.0.0.1:{free_port()}"
        settings = {"BROKER_URL": url, "ADMIN_ADDRESS": admin, "LIMIT_STORED_BYTES": QUOTA_BYTES, "UNDO_WINDOW": "1d"}
        node = stack.enter_context(Node(settings, directory / f"node-{number}.log"))
        wait_until(node.is_ready, "a node", node.output)
        nodes.append(node)
    return nodes


class Run:
    """One broker, with a project that has the labels and a twin that has none."""

    def __init__(self, broker: str, program: Path, directory: Path, stack: ExitStack) -> None:
        self.broker = broker
        self.nodes = start_nodes(broker, directory, stack)
        self.restart = Restart()
        self.labelled = Service("labelled", LABELS, self.nodes, self.restart, program, directory)
        self.twin = Service("twin", {}, self.nodes, self.restart, program, directory)
        self.services = (self.labelled, self.twin)
        self.tasks: list[Future[None]] = []

        for service in self.services:
            stack.callback(service.stop)
            service.start()

    def play(self, minutes: int) -> None:
        stop = threading.Event()
        loops: list[Callable[[threading.Event], None]] = []
        for service in self.services:
            loops += [service.keep_publishing, service.keep_listing]

        with ThreadPoolExecutor(len(loops)) as pool:
            self.tasks = [pool.submit(loop, stop) for loop in loops]
            try:
                self.replace_pods(minutes)
                while not self.is_finished():
                    self.sleep(1)
            finally:
                stop.set()

        self.sleep(0)
        for service in self.services:
            service.audit_live_pods()

    def sleep(self, seconds: float) -> None:
        """Raises the error of a background task that has failed."""
        for task in wait(self.tasks, max(seconds, 0), FIRST_EXCEPTION).done:
            task.result()

    def replace_pods(self, minutes: int) -> None:
        started = time.monotonic()
        kills = minutes * 60 // KILL_INTERVAL

        for kill in range(kills + 1):
            self.sleep(started + kill * KILL_INTERVAL - time.monotonic())
            for service in self.services:
                service.replace_pod()

            if self.broker == "embedded" and kill == kills // 2:
                self.restart_node()

    def restart_node(self) -> None:
        (node,) = self.nodes
        self.restart.began = time.monotonic()
        node.stop()
        node.start()
        wait_until(node.is_ready, "the restarted node", node.output)
        self.restart.ended = time.monotonic()

    def is_finished(self) -> bool:
        is_decided = all(life.missed < math.inf or life.is_overdue(self.restart) for life in self.labelled.leftovers)
        return is_decided and all(service.publishes >= MIN_PUBLISHES for service in self.services)

    def discards(self) -> int:
        return sum(node.output().count(DISCARD) for node in self.nodes)

    def faults(self, minutes: int) -> Iterator[str]:
        if rejections := self.labelled.rejections:
            yield f"{len(rejections)} publishes were rejected despite the labels, the first with {rejections[0]}"
        for pod in self.labelled.pods:
            if fault := pod.life.fault(self.restart):
                yield f"{pod.name} {fault}"
        # The backlogs that are kept for undo overlap, and together cover the time for which pods were replaced.
        if minutes * 60 / PUBLISH_INTERVAL > QUOTA_MESSAGES and not self.discards():
            yield "nothing that was kept for undo had to be discarded, so the run does not show that it makes way"

        if not any("LIMIT_STORED_BYTES" in rejection for rejection in self.twin.rejections):
            yield "the quota rejected no publish of the twin, so the run does not show that the labels help"
        for pod in self.twin.pods:
            if pod.life.missed < math.inf:
                yield f"the twin's {pod.name} was deleted without the labels"

    def figures(self) -> Iterator[str]:
        for service in self.services:
            yield (
                f"{service.project}: {len(service.leftovers)} pods killed, {len(service.rejections)} of {service.publishes} "
                f"publishes rejected, {service.counts['deliveries']} deliveries checked"
            )

        deleted = [life for life in self.labelled.leftovers if life.missed < math.inf]
        spared = [life for life in deleted if life.earliest_deletion(self.restart) > life.killed + PERIOD]
        if waits := [life.missed - life.killed for life in deleted if life not in spared]:
            yield f"{len(waits)} leftovers deleted {min(waits):.0f} to {max(waits):.0f} s after the kill"
        if waits := [life.missed - self.restart.ended for life in spared]:
            yield f"{len(waits)} leftovers deleted {min(waits):.0f} to {max(waits):.0f} s after the restart"
        if self.restart.ended < math.inf:
            repeats = self.labelled.counts["repeated POST"]
            yield f"the restart took {self.restart.ended - self.restart.began:.1f} s, with {repeats} retries of a publish"
        yield f"{self.discards()} deletions discarded from undo"


def passes(broker: str, program: Path, directory: Path, minutes: int) -> bool:
    directory.mkdir()
    try:
        with ExitStack() as stack:
            run = Run(broker, program, directory, stack)
            run.play(minutes)
        figures, faults = list(run.figures()), list(run.faults(minutes))
    except Exception:
        figures, faults = [], [traceback.format_exc()]

    print("\n  ".join([broker, *figures, *(f"FAILED: {fault}" for fault in faults)]), flush=True)
    return not faults


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the program built from tests/clients/go/pod")
    parser.add_argument("minutes", type=int, nargs="?", default=20, help="for how long pods are replaced")
    arguments = parser.parse_args()
    if arguments.minutes < 1:
        parser.error("minutes must be at least 1")

    directory = Path(tempfile.mkdtemp(prefix="landline-leftovers-"))
    print(f"LIMIT_STORED_BYTES is {QUOTA_BYTES}. The logs are in {directory}, and stay there after a failure.", flush=True)

    with ThreadPoolExecutor(len(BROKERS)) as pool:
        results = [pool.submit(passes, broker, arguments.program, directory / broker, arguments.minutes) for broker in BROKERS]
    if not all(result.result() for result in results):
        sys.exit(1)

    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
