#!/usr/bin/env python3
"""Compares the instructions per publish and per delivery of LANDLINE_BINARY with those of another binary, using Callgrind.

Each node has AUTH=enforce, quotas and a broker in memory, but no TLS, which would only dilute a difference. The cost of
connecting and of creating resources is subtracted. Both nodes run at the same time, so their timers add the same work.
"""

import argparse
import contextlib
import json
import pathlib
import statistics
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor

from comparison import callgrind
from comparison.systems import secure_with_role, wait_until_ready
from comparison.target import Target
from servers import BINARY, Failed, Process

MAX_RATIO = 1.02
BATCH = 100


def start(stack: contextlib.ExitStack, binary: pathlib.Path, more: dict[str, str]) -> Target:
    directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
    settings = secure_with_role(directory, "bench") | {"TLS_CERT_FILE": "", "TLS_KEY_FILE": ""}
    settings |= {"PORT": "PORT", "BIND": "127.0.0.1", "ADMIN_ADDRESS": "", "BROKER_URL": "memory:", "WORKERS": "1"} | more

    environment = {f"CONNECTORS_GCP_{name}": value for name, value in settings.items()}
    if "PRELOAD" in settings:
        environment |= slow_clock()
    node = Process([*callgrind.command(binary, directory), "serve"], environment, seconds=300)
    stack.callback(node.stop)

    target = Target(node, directory)
    wait_until_ready(target)
    callgrind.instrument(node.pid)
    run(target, "drain", BATCH, 1)
    return target


def slow_clock() -> dict[str, str]:
    """Slows the node's timers as much as Callgrind slows its work. The head start keeps the client's tokens valid."""
    library = next(pathlib.Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if library is None:
        raise Failed("--subscriptions needs Debian's faketime")
    return {"LD_PRELOAD": str(library), "FAKETIME": "+20m x0.02"}


def idle_subscriptions(count: int) -> dict[str, str]:
    """Preloads them in the benchmark's project, a hundred to a topic."""
    names = [f"idle-{number}" for number in range(count)]
    topics = [":".join([names[first], *names[first : first + 100]]) for first in range(0, count, 100)]
    return {"PRELOAD": ",".join(["bench", *topics])} if count else {}


def run(target: Target, scenario: str, batch: int, requests: int) -> int:
    """Returns the instructions of all the node's threads."""
    # With concurrent requests, the count would depend on how the node happens to batch them.
    load = f"{scenario} --batch={batch} --publishers=1 --connections=1 --key-file={target.directory}/key.json"

    def send() -> None:
        # Valgrind translates code on its first use, which delays the first delivery.
        if target.bench(f"{load} --patience-seconds=300", batch * requests)["duplicates"]:
            raise Failed("messages were redelivered, so the counts are not comparable")

    return callgrind.count(target.server.pid, target.directory, send)


def per_message(target: Target, scenario: str, batch: int, requests: int) -> float:
    setup = run(target, scenario, batch, 1)
    return (run(target, scenario, batch, 1 + requests) - setup) / (batch * requests)


def measure(target: Target, requests: int, batches: int) -> dict[str, float]:
    batched = per_message(target, "publish", BATCH, batches)
    return {
        "publish, 1 per request": per_message(target, "publish", 1, requests),
        f"publish, {BATCH} per request": batched,
        "delivery and ack": per_message(target, "drain", BATCH, batches) - batched,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("baseline", type=pathlib.Path)
    parser.add_argument("--requests", type=int, default=5000, help="requests with one message, per round")
    parser.add_argument("--batches", type=int, default=1000, help=f"requests with {BATCH} messages, per round")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--subscriptions", type=int, default=0, help="idle subscriptions on other topics")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="a setting that the baseline lacks")
    options = parser.parse_args()

    shared = idle_subscriptions(options.subscriptions)
    nodes = [(options.baseline, shared), (BINARY, shared | dict(setting.split("=", 1) for setting in options.set))]

    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as pool:
        targets = list(pool.map(lambda node: start(stack, node[0].resolve(), node[1]), nodes))
        rounds = []
        for _ in range(options.rounds):
            rounds.append(list(pool.map(lambda target: measure(target, options.requests, options.batches), targets)))
            print(json.dumps(rounds[-1]), file=sys.stderr)

    worst = 0.0
    for name in rounds[0][0]:
        before = statistics.median(old[name] for old, _ in rounds)
        after = statistics.median(new[name] for _, new in rounds)
        ratios = ", ".join(f"{new[name] / old[name]:.3f}" for old, new in rounds)
        print(f"{name}: {before:,.0f} and {after:,.0f} instructions per message, ratio {after / before:.3f} (rounds: {ratios})")
        worst = max(worst, after / before)

    if worst > MAX_RATIO:
        raise SystemExit(f"a ratio is above {MAX_RATIO}")


if __name__ == "__main__":
    main()
