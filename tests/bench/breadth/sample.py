"""One measurement on a new node: its resources, its load, and the time and CPU time that a step takes."""

import contextlib
import dataclasses
import json
import pathlib
import subprocess
import time
from collections.abc import Callable, Iterator
from typing import Any

from comparison import syncs
from comparison.systems import Systems
from comparison.target import Target, cpu_seconds
from programs import go_program
from servers import Failed, free_port

PROJECT = "projects/bench"
TOPIC = f"{PROJECT}/topics/events"
SUBSCRIPTION = f"{PROJECT}/subscriptions/worker"
PROFILE_LINES = 30


@dataclasses.dataclass(frozen=True)
class Sample:
    per_second: float
    # Microseconds for each unit of work.
    node_cpu: float = 0
    broker_cpu: float = 0
    # Of the whole disk, for each unit of work. 0 if the kernel does not count them.
    syncs: float = 0

    @property
    def cpu(self) -> float:
        return self.node_cpu + self.broker_cpu


@dataclasses.dataclass
class Run:
    """What a case gets. `scale` multiplies its size."""

    systems: Systems
    system: str
    binary: pathlib.Path
    scale: float
    profiles: bool

    def sized(self, count: int) -> int:
        return max(round(count * self.scale), 4)

    @contextlib.contextmanager
    def node(self, **settings: str) -> Iterator["Node"]:
        admin = f"127.0.0.1:{free_port()}"
        with self.systems.start(self.system, False, self.binary, ADMIN_ADDRESS=admin, **settings) as target:
            yield Node(self, target, admin)


@dataclasses.dataclass
class Node:
    run: Run
    target: Target
    admin: str

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.target.server.port}"

    def create(self, topic: dict[str, Any], subscription: dict[str, Any]) -> None:
        self.target.call("PUT", "topics/dead", {})
        self.target.call("PUT", "subscriptions/dead", {"topic": f"{PROJECT}/topics/dead"})
        self.target.call("PUT", "topics/events", topic)
        self.target.call("PUT", "subscriptions/worker", {"topic": TOPIC, "ackDeadlineSeconds": 600} | subscription)

    def load(self, action: str, messages: int, flags: str = "") -> float:
        """Runs tests/clients/go/features, and returns the seconds that it measured."""
        resource = TOPIC if action == "publish" else SUBSCRIPTION
        command = [str(go_program("tests/clients/go/features")), f"-address={self.address}", f"-resource={resource}"]
        return float(json.loads(output_of([*command, f"-messages={messages}", *flags.split(), action]))["seconds"])

    def measure(self, count: int, step: Callable[[], float | None]) -> Sample:
        """`step` does `count` units of work. It returns its own measure of the time, if it has one."""
        pids = (self.target.server.pid, self.target.broker_pid)
        with self.profiled() if self.run.profiles else contextlib.nullcontext():
            earlier_syncs = syncs.count()
            before = [cpu_seconds(pid) for pid in pids]
            started = time.monotonic()
            seconds = step() or time.monotonic() - started
            node, broker = ((cpu_seconds(pid) - earlier) * 1e6 / count for pid, earlier in zip(pids, before, strict=True))
            return Sample(count / seconds, node, broker, (syncs.count() - earlier_syncs) / count)

    @contextlib.contextmanager
    def profiled(self) -> Iterator[None]:
        """Prints the functions in which the whole machine spends its time."""
        data = self.target.directory / "perf.data"
        # perf ends with `cat`, which shows by its echo that the recording has begun.
        record = ["perf", "record", "--quiet", "--no-buildid", "--all-cpus", f"--output={data}", "--", "cat"]
        with subprocess.Popen(record, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as perf:
            assert perf.stdin and perf.stdout
            perf.stdin.write(b"\n")
            perf.stdout.readline()
            yield

        for order, count in (("comm", 6), ("comm,symbol", PROFILE_LINES)):
            lines = output_of(["perf", "report", "--stdio", "--quiet", f"--sort={order}", f"--input={data}"]).splitlines()
            print("\n".join(line[:160].rstrip() for line in lines[:count]), end="\n\n", flush=True)


def output_of(command: list[str], statuses: tuple[int, ...] = (0,)) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    if done.returncode not in statuses:
        raise Failed(f"{' '.join(command)}: {done.stderr.strip() or done.stdout}")
    return done.stdout
