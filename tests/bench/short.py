#!/usr/bin/env python3
"""Runs the benchmarks at a small size, to show that they still work. Their results mean nothing at that size.

A benchmark passes if it succeeds, or if it ends by reporting only that it missed a target for its speed. `tests/run scheduled`
starts the others itself: neighbours.py has a step, and emulator.py and hotspots.py need tools that a machine may lack.
"""

import argparse
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

from servers import BINARY

# BINARY stands for the binary under test, which is also its own baseline.
ARGUMENTS = {
    "backlog": "0.001",
    "backup": "--messages 1000",
    "blocked_key": "--messages 2000 --drain-seconds 1",
    "capacity": "--scale 0.01",
    "churn": "--jobs 5 10 --settle-seconds 0",
    "compare": "--rounds 1 --seconds 0.1",
    "console": "--subscriptions 10 --seconds 1",
    "crowds": "--crowds small-node quiet-exports --seconds 3",
    "deduplication": "--keys 1000 --messages 1000 --rounds 1",
    "encryption": "--messages 2000 --rounds 1",
    "delay": "--messages 2000 --seconds 0.5",
    "delivery_counts": "--brokers embedded --seconds 1",
    "distant_monitoring": "--subscriptions 10 --queries 2",
    "exports": "--messages 40000 --rounds 1",
    "features": "--scale 0.01 --rounds 1",
    "growth": "--dimensions nodes --systems redis --seconds 1 --rounds 1",
    "instructions": "BINARY --requests 10 --batches 2 --rounds 1",
    "many_topics": "--scenarios replicated quiet max-rate --rates 50 100 --seconds 1 --rounds 1",
    "monitoring": "--subscriptions 10 --seconds 1",
    "pauses": "--rate 100 --seconds 2",
    "postgres": "--messages 2000 --rounds 1 --backlog 1000 --subscriptions 10 --seconds 1 --pause 0",
    "publish_cpu": "BINARY BINARY --rounds 2",
    "push": "--requests 1000 --rounds 1",
    "recovery": "--megabytes 1 --messages 1000",
    "undo": "--messages 1000",
    "redis_fan_out": "--baseline BINARY --rounds 1 --messages 100",
    "soak": "0.1 --rate 200",
    "stragglers": "--messages 8000 --baseline-messages 4000",
    "sustained": "--seconds 1",
    "team_lists": "--subscriptions 100 --rounds 1",
    "training": "--seconds 1",
}
MISSED_TARGET = re.compile(r"a (ratio|difference) is (above|below) [\d.]+( µs)?")


def passes(script: Path, arguments: list[str]) -> bool:
    last_line = ""
    # On Ctrl-C, subprocess.run would kill the script before it has stopped its servers.
    with subprocess.Popen([sys.executable, "-B", script, *arguments], stderr=subprocess.PIPE, text=True) as process:
        for line in process.stderr or ():
            print(line, end="", file=sys.stderr, flush=True)
            last_line = line.rstrip()

    return process.returncode == 0 or MISSED_TARGET.fullmatch(last_line) is not None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=ARGUMENTS, default=list(ARGUMENTS))

    failed = []
    for name in parser.parse_args().only:
        arguments = [str(BINARY.resolve()) if word == "BINARY" else word for word in ARGUMENTS[name].split()]
        print(f"\n== {name}.py {shlex.join(arguments)}", flush=True)

        started = time.monotonic()
        passed = passes(Path(__file__).with_name(f"{name}.py"), arguments)
        print(f"{name}.py {'passed' if passed else 'FAILED'} in {time.monotonic() - started:.0f} s", flush=True)
        if not passed:
            failed.append(name)

    if failed:
        sys.exit(f"failed: {' '.join(failed)}")


if __name__ == "__main__":
    main()
