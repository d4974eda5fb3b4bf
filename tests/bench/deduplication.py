#!/usr/bin/env python3
"""Measures what duplicate detection costs a publisher: 1 KB messages, 100 per request, on each broker.

A topic with detection is filled with keys. Then it and a topic without detection take turns, with the same messages and one
subscription each. The target for the ratio of their median rates is 0.7. Prints lines of JSON, and fails below the target.

LANDLINE_BINARY names an optimized binary. Needs redis-server and PostgreSQL.
"""

import argparse
import contextlib
import json
import pathlib
import statistics
import sys
import tempfile
import urllib.request

import servers
from postgres import SETTINGS, bench
from support import Postgres, wait_until

BROKERS = ("embedded", "redis", "postgres")
TARGET = 0.7
LABELS = {"landline-deduplicate-by": "id", "landline-deduplicate-for": "1h"}


def start(stack: contextlib.ExitStack, broker: str, settings: dict[str, str] | None = None) -> tuple[servers.Process, list[int]]:
    """Returns a node, and the process of its broker if that has one."""
    directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
    url, pids = f"embedded:{directory}/data", []
    if broker == "redis":
        redis = servers.Redis(directory, "everysec")
        stack.callback(redis.kill)
        url, pids = redis.url, [redis.pid]
    elif broker == "postgres":
        database = Postgres(servers.free_port(), directory / "postgres.log", SETTINGS)
        stack.callback(database.kill)
        url, pids = database.url, [database.process.pid]
    node = servers.landline(url, settings)
    stack.callback(node.kill)
    wait_until(lambda: rest(node, "GET", "topics") is not None, "the node", ignoring=OSError)
    return node, pids


def rest(node: servers.Process, method: str, path: str, **body: object) -> dict:
    url, data = f"http://127.0.0.1:{node.port}/v1/projects/bench/{path}", json.dumps(body).encode()
    with urllib.request.urlopen(urllib.request.Request(url, data if body else None, method=method), timeout=60) as response:
        return json.load(response)


def publish(node: servers.Process, topic: str, messages: int, size: int) -> dict:
    return bench(node, "publish", "--unique-ids", topic=f"projects/bench/topics/{topic}", messages=messages, bytes=size)


def measure(node: servers.Process, topic: str, messages: int) -> dict:
    """Each turn has a new subscription, so that no turn pays for the backlog of another."""
    rest(node, "PUT", "subscriptions/backlog", topic=f"projects/bench/topics/{topic}")
    result = publish(node, topic, messages, 1000)
    rest(node, "DELETE", "subscriptions/backlog")
    return result


def publish_first_key(node: servers.Process) -> dict:
    return rest(node, "POST", "topics/with:publish", messages=[{"attributes": {"id": "first"}}])


def run(broker: str, key_counts: list[int], messages: int, rounds: int) -> bool:
    """Returns whether every ratio reaches the target."""
    reached = True
    with contextlib.ExitStack() as stack:
        node, _ = start(stack, broker)
        rest(node, "PUT", "topics/with", labels=LABELS)
        rest(node, "PUT", "topics/without", labels={})
        first, keys = publish_first_key(node), 0
        measure(node, "without", messages)
        for count in key_counts:
            if keys < count:
                keys += publish(node, "with", count - keys, 16)["published"]
            results: dict[str, list[dict]] = {"without": [], "with": []}
            for number in range(rounds):
                for topic in sorted(results, reverse=number % 2 == 0):
                    results[topic].append(measure(node, topic, messages))
            if publish_first_key(node) != first:
                raise servers.Failed("the topic has forgotten its first key")
            rate, cpu = (
                {topic: statistics.median(turn[field] for turn in turns) for topic, turns in results.items()}
                for field in ("messages_per_second", "server_cpu_us_per_message")
            )
            ratio = rate["with"] / rate["without"]
            line = {
                "broker": broker,
                "keys": [keys, keys + rounds * messages],
                "messages_per_second": {topic: round(value) for topic, value in rate.items()},
                "ratio": round(ratio, 3),
                "node_cpu_us_per_message": cpu,
            }
            print(json.dumps(line), flush=True)
            keys += rounds * messages
            reached &= ratio >= TARGET
    return reached


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--brokers", nargs="+", choices=BROKERS, default=BROKERS)
    parser.add_argument("--keys", nargs="+", type=int, default=[100_000, 1_000_000], help="keys before the turns, ascending")
    parser.add_argument("--messages", type=int, default=50_000, help="messages per turn")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    results = [run(broker, options.keys, options.messages, options.rounds) for broker in options.brokers]
    if not all(results):
        sys.exit(f"a ratio is below {TARGET}")


if __name__ == "__main__":
    main()
