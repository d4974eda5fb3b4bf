#!/usr/bin/env python3
"""Measures space and throughput on PostgreSQL while one message in a thousand stays unacknowledged.

Each client publishes, pulls and acknowledges messages of 1 KB. In the run with stragglers it nacks every thousandth into a
backoff of ten minutes. Prints one line of JSON, and exits with 1 if a straggler is missing afterwards.

LANDLINE_BINARY selects the binary. Needs google-cloud-pubsub.
"""

import argparse
import json
import os
import pathlib
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

from blocked_key import SUBSCRIPTION, THREADS, TOPIC, LimitedNode
from google.pubsub_v1 import types
from neighbours import Postgres, free_port

BATCH, MESSAGE_BYTES, ONE_IN = 500, 1000, 1000
SETTINGS = ("shared_buffers=256MB", "max_wal_size=4GB")
STORED = "SELECT stored_bytes FROM landline.usage()"
FILES = "SELECT sum(pg_total_relation_size(oid)) FROM pg_class WHERE relnamespace = 'landline'::regnamespace AND relkind = 'r'"
# Space has settled when it has not changed for this long.
SETTLE_SECONDS = 14


def flow(node: LimitedNode, messages: int, straggles: bool) -> tuple[float, int]:
    """Returns the messages per second, and the number of stragglers."""
    batch = [{"data": os.urandom(MESSAGE_BYTES)} for _ in range(BATCH)]
    request = types.PublishRequest.pb()(topic=TOPIC, messages=batch).SerializeToString()

    def client(_: int) -> int:
        seen = stragglers = 0
        for _ in range(messages // BATCH // THREADS):
            node.send("Publisher/Publish", request)
            received = list(node.pull())
            seen += len(received)
            if straggles and seen // ONE_IN > stragglers:
                stragglers += 1
                node.nack([received.pop(len(received) // 2)])
            if received:
                node.ack(received)
        return stragglers

    began = time.monotonic()
    with ThreadPoolExecutor(THREADS) as pool:
        stragglers = sum(pool.map(client, range(THREADS)))
    rate = messages / (time.monotonic() - began)
    while received := node.pull():
        node.ack(received)
    return rate, stragglers


def settled_bytes(postgres: Postgres) -> int:
    last, since = -1, time.monotonic()
    while time.monotonic() < since + SETTLE_SECONDS:
        time.sleep(1)
        if (stored := int(postgres.sql(STORED))) != last:
            last, since = stored, time.monotonic()
    return last


def measure(node: LimitedNode, postgres: Postgres, options: argparse.Namespace) -> bool:
    node.rpc("Publisher/CreateTopic", types.Topic, name=TOPIC)
    backoff = {"minimum_backoff": {"seconds": 600}, "maximum_backoff": {"seconds": 600}}
    node.rpc("Subscriber/CreateSubscription", types.Subscription, name=SUBSCRIPTION, topic=TOPIC, retry_policy=backoff)
    baseline, _ = flow(node, options.baseline_messages, straggles=False)
    rate, stragglers = flow(node, options.messages, straggles=True)
    stored, files = settled_bytes(postgres), int(postgres.sql(FILES))

    update = {"subscription": {"name": SUBSCRIPTION}, "update_mask": {"paths": ["retry_policy"]}}
    node.rpc("Subscriber/UpdateSubscription", types.UpdateSubscriptionRequest, **update)
    redelivered = 0
    while received := node.pull():
        redelivered += sum(len(each.message.data) == MESSAGE_BYTES for each in received)
        node.ack(received)
    counts = {"messages": options.messages, "stragglers": stragglers, "redelivered": redelivered}
    sizes = {"live_mb": stragglers * MESSAGE_BYTES / 1e6, "stored_mb": round(stored / 1e6, 1), "files_mb": round(files / 1e6)}
    print(json.dumps({**counts, **sizes, "per_second": round(rate), "against_no_stragglers": round(rate / baseline, 2)}))
    return redelivered == stragglers


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--messages", type=int, default=10_000_000, help="must flow within the ten minutes of the backoff")
    parser.add_argument("--baseline-messages", type=int, default=2_000_000, help="messages in the run without stragglers")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        postgres = Postgres(free_port(), pathlib.Path(directory) / "postgres.log", SETTINGS)
        try:
            with LimitedNode(postgres.url, pathlib.Path(directory) / "node.log") as node:
                complete = measure(node, postgres, options)
        finally:
            postgres.kill()
    sys.exit(0 if complete else 1)


if __name__ == "__main__":
    main()
