#!/usr/bin/env python3
"""Measures what encryption costs: 1 KB messages, 100 per request, are published, delivered and acknowledged on each broker.

An installation with a default key and one without take turns. The CPU time is that of the node and its broker. The target for the
median of the rounds' differences is 3 µs per message. Prints lines of JSON, and fails above the target.

LANDLINE_BINARY names an optimized binary. Needs redis-server and PostgreSQL.
"""

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import tempfile

import servers
from comparison.target import cpu_seconds
from deduplication import BROKERS, start
from postgres import bench

TARGET_MICROSECONDS = 3
KEY = "projects/bench/locations/global/keyRings/landline/cryptoKeys/default"


def measure(node: servers.Process, broker_pids: list[int], messages: int) -> float:
    """Returns microseconds of CPU time per message."""
    pids = [node.pid, *broker_pids]
    before = sum(map(cpu_seconds, pids))
    bench(node, "end-to-end", messages=messages)
    return (sum(map(cpu_seconds, pids)) - before) * 1e6 / messages


def run(broker: str, messages: int, rounds: int) -> bool:
    """Returns whether the added CPU time is within the target."""
    with contextlib.ExitStack() as stack:
        keys = f"{stack.enter_context(tempfile.TemporaryDirectory())}/keys.yaml"
        create = ["encryption-keys", "create", KEY, "--default", "--set", f"ENCRYPTION_KEYS_FILE={keys}"]
        subprocess.run([servers.BINARY, *create], check=True, stdout=subprocess.DEVNULL)
        installations = {"without": start(stack, broker), "with": start(stack, broker, {"ENCRYPTION_KEYS_FILE": keys})}

        costs: dict[str, list[float]] = {name: [] for name in installations}
        for number in range(rounds):
            for name in sorted(installations, reverse=number % 2 == 0):
                costs[name].append(measure(*installations[name], messages))

    ratios = sorted(keyed / plain for keyed, plain in zip(costs["with"], costs["without"], strict=True))
    added = statistics.median(keyed - plain for keyed, plain in zip(costs["with"], costs["without"], strict=True))
    line = {
        "broker": broker,
        "cpu_us_per_message": {name: round(statistics.median(turns), 2) for name, turns in costs.items()},
        "added_cpu_us": round(added, 2),
        "ratio": round(statistics.median(ratios), 3),
        "range": [round(ratios[0], 3), round(ratios[-1], 3)],
    }
    print(json.dumps(line), flush=True)
    return added <= TARGET_MICROSECONDS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--brokers", nargs="+", choices=BROKERS, default=BROKERS)
    parser.add_argument("--messages", type=int, default=200_000, help="messages per turn")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    results = [run(broker, options.messages, options.rounds) for broker in options.brokers]
    if not all(results):
        sys.exit(f"a difference is above {TARGET_MICROSECONDS} µs")


if __name__ == "__main__":
    main()
