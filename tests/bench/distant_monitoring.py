#!/usr/bin/env python3
"""Queries a gauge of Cloud Monitoring while many subscriptions are busy and the broker is far away. Fails if a query fails.

LANDLINE_BINARY names an optimized binary. Prints one line of JSON for each broker. Needs Go, redis-server and PostgreSQL.
"""

import argparse
import contextlib
import json
import pathlib
import sys
import tempfile
import time
import urllib.error
from concurrent.futures import ThreadPoolExecutor

import servers
from console import fetch
from monitoring import query
from relay import delaying_relay
from support import Postgres, wait_until

ROUND_TRIP_SECONDS = 0.02
TOPIC = "projects/bench/topics/busy"


def start_broker(stack: contextlib.ExitStack, broker: str) -> str:
    directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
    server = servers.Redis(directory) if broker == "redis" else Postgres(servers.free_port(), directory / "postgres.log")
    stack.callback(server.kill)
    return server.url.replace(f":{server.port}", f":{delaying_relay(server.port, ROUND_TRIP_SECONDS)}")


def count_failures(stack: contextlib.ExitStack, broker: str, subscriptions: int, queries: int) -> int:
    admin = f"127.0.0.1:{servers.free_port()}"
    node = servers.landline(start_broker(stack, broker), {"ADMIN_ADDRESS": admin})
    stack.callback(node.kill)
    wait_until(lambda: fetch(f"http://{admin}/readyz"), "the node", seconds=300, ignoring=OSError)

    api = f"http://127.0.0.1:{node.port}/v1/projects/bench"
    fetch(f"{api}/topics/busy", "PUT", name=TOPIC)

    def subscribe(number: int) -> None:
        fetch(f"{api}/subscriptions/busy-{number}", "PUT", topic=TOPIC, ackDeadlineSeconds=600)

    def lease(number: int) -> None:
        fetch(f"{api}/subscriptions/busy-{number}:pull", "POST", maxMessages=1)

    def publish() -> None:
        fetch(f"{api}/topics/busy:publish", "POST", messages=[{"data": "eA=="}])

    # A subscription with an outstanding message must be read for every sample.
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(subscribe, range(subscriptions)))
        publish()
        list(pool.map(lease, range(subscriptions)))

    failures = 0
    for _ in range(queries):
        publish()
        try:
            query(node.port, "sum")
        except urllib.error.HTTPError:
            failures += 1
        time.sleep(1)
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--brokers", nargs="+", choices=["redis", "postgres"], default=["redis"])
    parser.add_argument("--subscriptions", type=int, default=1000)
    parser.add_argument("--queries", type=int, default=60, help="about one per second")
    options = parser.parse_args()

    total = 0
    for broker in options.brokers:
        with contextlib.ExitStack() as stack:
            failures = count_failures(stack, broker, options.subscriptions, options.queries)
        print(json.dumps({"broker": broker, "queries": options.queries, "failed": failures}), flush=True)
        total += failures

    if total:
        sys.exit(f"{total} queries failed")


if __name__ == "__main__":
    main()
