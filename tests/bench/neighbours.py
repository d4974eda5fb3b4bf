#!/usr/bin/env python3
"""Runs a well-behaved project alone and then beside bad neighbours, on a node that is limited to 512 MiB.

The node runs in a memory cgroup if this script may create one, and otherwise with MEMORY_LIMIT_BYTES. Exits with 1 if the node is
killed or uses over 80% of the limit, or if the good project loses a message or sees an error. Latency is only reported.
"""

import argparse
import collections
import contextlib
import json
import os
import pathlib
import resource
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from typing import Any

from servers import BINARY, ROOT, Process, Redis, free_port
from support import Postgres

BROKERS = ["embedded", "redis", "postgres"]
KINDS = ["push", "readers", "uploads", "looping", "greedy"]
LIMIT = 512 << 20
LOAD = ROOT / "target" / "bench" / "neighbours"
CGROUPS = pathlib.Path("/sys/fs/cgroup")


@contextlib.contextmanager
def memory_cgroup(limit_bytes: int = LIMIT) -> Iterator[pathlib.Path | None]:
    """A child of this process's group under cgroup v1, or a top-level group under v2."""
    lines = [line.split(":", 2) for line in pathlib.Path("/proc/self/cgroup").read_text().splitlines()]
    own = next((path for _, controllers, path in lines if controllers == "memory"), None)
    parent, limit = (CGROUPS, "memory.max") if own is None else (CGROUPS / f"memory{own}", "memory.limit_in_bytes")
    group = parent / f"landline-neighbours-{time.time_ns()}"
    try:
        group.mkdir()
        (group / limit).write_text(str(limit_bytes))
        is_usable = (group / "cgroup.procs").exists()
    except OSError:
        is_usable = False
    try:
        yield group if is_usable else None
    finally:
        with contextlib.suppress(OSError):
            # Transform workers outlive the node for a moment.
            deadline = time.monotonic() + 5
            while read(group / "cgroup.procs") and time.monotonic() < deadline:
                time.sleep(0.1)
            group.rmdir()


def memory_of(pid: int) -> int:
    """Resident bytes of a process and its children, counting the executable that they share once."""
    private, shared = 0, 0
    children = [child for path in pathlib.Path(f"/proc/{pid}/task").glob("*/children") for child in read(path).split()]
    # Until a new child has loaded its program, it reports its parent's memory.
    workers = [child for child in children if "transform-worker" in read(pathlib.Path(f"/proc/{child}/cmdline"))]
    for process in [pid, *workers]:
        pages = [int(number) for number in read(pathlib.Path(f"/proc/{process}/statm")).split()] or [0, 0, 0]
        private, shared = private + pages[1] - pages[2], max(shared, pages[2])
    return (private + shared) * resource.getpagesize()


def read(path: pathlib.Path) -> str:
    """Empty if the process has ended."""
    try:
        return path.read_text()
    except OSError:
        return ""


class Peak(threading.Thread):
    def __init__(self, pid: int) -> None:
        super().__init__(daemon=True)
        self.pid, self.bytes, self.done = pid, 0, threading.Event()
        self.start()

    def run(self) -> None:
        while not self.done.wait(0.025):
            with contextlib.suppress(OSError):
                self.bytes = max(self.bytes, memory_of(self.pid))


def start_broker(name: str, directory: pathlib.Path, cleanup: contextlib.ExitStack) -> str:
    if name == "embedded":
        return f"embedded:{directory / 'data'}"
    if name == "redis":
        redis = Redis(directory / "redis", sync="everysec")
        cleanup.callback(redis.kill)
        return redis.url
    postgres = Postgres(free_port(), directory / "postgres.log")
    cleanup.callback(postgres.kill)
    return postgres.url


def measure(broker: str, projects: int, kinds: list[str], seconds: int, short: bool) -> bool:
    """Prints one row, and returns whether it is acceptable."""
    with contextlib.ExitStack() as cleanup:
        directory = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        settings = {"PORT": "PORT", "ADMIN_ADDRESS": "", "BROKER_URL": start_broker(broker, directory, cleanup)}
        group, command = cleanup.enter_context(memory_cgroup()), [str(BINARY), "serve"]
        if group is None:
            settings["MEMORY_LIMIT_BYTES"] = str(LIMIT)
        else:
            command = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(group / "cgroup.procs"), *command]
        node = Process(command, {f"CONNECTORS_GCP_{key}": value for key, value in settings.items()})
        cleanup.callback(node.stop, 2)
        peak = Peak(node.pid)
        cleanup.callback(peak.done.set)
        load = [str(LOAD), f"-address=127.0.0.1:{node.port}"]

        def behave(project: str) -> dict[str, Any]:
            report = subprocess.check_output([*load, f"-good={project}", f"-duration={seconds}s"], timeout=seconds + 180)
            return json.loads(report)

        alone = behave("alone")
        flags = [f"-bad={projects}", f"-kinds={','.join(kinds)}", f"-short={short}"]
        bad = subprocess.Popen([*load, *flags], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        cleanup.enter_context(bad)
        cleanup.callback(bad.kill)
        try:
            is_ready = bad.stdout is not None and bad.stdout.readline() == b"ready\n"
            beside = behave("beside") if is_ready else None
        except subprocess.SubprocessError:
            beside = None
        memory = f"{peak.bytes >> 20} MiB ({peak.bytes / LIMIT:.0%})"
        row = f"| {broker} | {projects} | {'cgroup' if group else 'setting'} | {memory} |"
        if beside is None or node.process.poll() is not None or bad.poll() is not None:
            print(row, "the node was killed |" if node.process.poll() is not None else "the load failed |", flush=True)
            return False
        lost, failed = (alone[key] + beside[key] for key in ("lost", "failed"))
        errors = collections.Counter(alone["errors"]) + collections.Counter(beside["errors"])
        pairs = [(alone[key], beside[key]) for key in ("p50", "p99")]
        latencies = " | ".join(f"{before:.1f} / {after:.1f} ms ({after / before:.1f}x)" for before, after in pairs)
        routes = ", ".join(f"{route} {p99:.1f} ms" for route, p99 in beside["route_p99"].items())
        print(row, f"{lost} | {failed} | {errors.total()} | {latencies} | {beside['late_p99']:.1f} ms | {routes} |", flush=True)
        for text, count in errors.most_common():
            print(f"{count} x {text}", file=sys.stderr)
        return lost == 0 and failed == 0 and not errors and peak.bytes < 0.8 * LIMIT


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--brokers", nargs="+", choices=BROKERS, default=BROKERS)
    parser.add_argument("--projects", nargs="+", type=int, default=[1, 10], help="numbers of bad projects")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, help="what the bad projects do")
    parser.add_argument("--seconds", type=int, default=40, help="length of each phase")
    parser.add_argument("--short", action="store_true", help="one small round on the embedded broker")
    options = parser.parse_args()
    if options.short:
        options.brokers, options.projects, options.seconds = ["embedded"], [1], 5
    # The client library must not look for Google's metadata server.
    os.environ["GCE_METADATA_HOST"] = f"127.0.0.1:{free_port()}"
    subprocess.run(["go", "build", "-buildvcs=false", "-o", LOAD, "./neighbours"], cwd=ROOT / "tests/clients/go", check=True)
    print("| Broker | Bad projects | Limit | Peak memory | Confirmed and lost | Failed publishes | Errors |", end=" ")
    print("p50 alone / beside | p99 alone / beside | p99 beside, second half | p99 beside, by topic |")
    print("|---|--:|---|--:|--:|--:|--:|--:|--:|--:|---|")
    cases = [(broker, count) for broker in options.brokers for count in options.projects]
    rows = [measure(broker, count, options.kinds, options.seconds, options.short) for broker, count in cases]
    sys.exit(0 if all(rows) else 1)


if __name__ == "__main__":
    main()
