#!/usr/bin/env python3
"""Counts a node's instructions and system calls per delivery at a fixed rate, for LANDLINE_BINARY and other binaries.

The load is that of `many_topics.py --scenarios max-rate`, at a rate that a node under Callgrind can serve. The counts of an idle
node are subtracted, and the broker's own work is not counted. Needs Valgrind and strace.
"""

import argparse
import os
import pathlib
import re
import shlex
import subprocess
import tempfile
from collections.abc import Callable

from comparison import callgrind
from comparison.deployment import BROKERS, Deployment, Load, System, deploy
from comparison.markdown import table
from servers import BINARY, Failed

LOAD = Load(topics=40, nodes=1, lean=True)


def under_callgrind(binary: pathlib.Path, directory: pathlib.Path) -> pathlib.Path:
    """Writes a script that runs the binary. Callgrind then leaves its counts in the same directory."""
    script = directory / "landline"
    script.write_text(f'#!/bin/sh\nexec {shlex.join(callgrind.command(binary, directory))} "$@"\n', "utf-8")
    script.chmod(0o755)
    return script


def run(deployment: Deployment, rate: int, seconds: int) -> None:
    if deployment.run(rate, seconds)["missing"]:
        raise Failed("messages were not delivered, so the counts are not comparable")


def per_delivery(count: Callable[[int], int], rate: int, seconds: int) -> float:
    """`count` runs the load at a rate."""
    # The first round fills the caches, and makes Valgrind translate the code.
    count(rate)
    return (count(rate) - count(0)) / (rate * seconds * LOAD.subscriptions)


def instructions(system: System, rate: int, seconds: int) -> float:
    with tempfile.TemporaryDirectory() as name:
        directory = pathlib.Path(name)
        with deploy(System(system.broker, under_callgrind(system.binary, directory)), LOAD) as deployment:
            pid = deployment.nodes[0].pid
            callgrind.instrument(pid)

            def count(rate: int) -> int:
                return callgrind.count(pid, directory, lambda: run(deployment, rate, seconds))

            return per_delivery(count, rate, seconds)


def system_calls(system: System, rate: int, seconds: int) -> float:
    """Uses strace, because under Valgrind each reading of the clock is a system call."""

    def count(rate: int) -> int:
        summary = deployment.directory / "strace.txt"
        command = ["strace", "-f", "-c", "-U", "calls,name", "-o", str(summary), "-p", str(deployment.nodes[0].pid)]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as strace:
            try:
                if "attached" not in (notice := strace.stderr.readline() if strace.stderr else ""):
                    raise Failed(f"cannot trace the node: {notice.strip()}")
                run(deployment, rate, seconds)
            finally:
                strace.terminate()
                strace.communicate()

        [total] = re.findall(r"(\d+) total", summary.read_text("utf-8"))
        return int(total)

    with deploy(system, LOAD) as deployment:
        return per_delivery(count, rate, seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("others", nargs="*", type=pathlib.Path, help="binaries of the same Cargo profile")
    parser.add_argument("--brokers", nargs="+", choices=BROKERS, default=BROKERS)
    parser.add_argument("--rate", type=int, default=20, help="publishes per second")
    parser.add_argument("--seconds", type=int, default=5)
    options = parser.parse_args()

    binaries = [*options.others, BINARY]
    if missing := [binary for binary in binaries if not (binary.is_file() and os.access(binary, os.X_OK))]:
        parser.error(f"{missing[0]} is not an executable file")
    if min(options.rate, options.seconds) < 1:
        parser.error("--rate and --seconds must be positive")

    rows = []
    for broker in options.brokers:
        for binary in binaries:
            load = (System(broker, binary), options.rate, options.seconds)
            rows.append([broker, str(binary), f"{instructions(*load):,.0f}", f"{system_calls(*load):.1f}"])
    print(table(["Broker", "Binary", "Instructions per delivery", "System calls per delivery"], rows))


if __name__ == "__main__":
    main()
