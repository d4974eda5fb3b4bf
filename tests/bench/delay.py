#!/usr/bin/env python3
"""Measures a subscription while millions of messages wait for times scattered over 30 days, on a node limited to 256 MiB.

Each run times other messages on the empty subscription, fills it, and times them again before and after `kill -9`. It also
waits beside the full subscription, to see how late the messages that become due arrive and what the node does meanwhile. Each
result is a line of JSON. Exits with 1 if a message is early, the subscription stalls, or the node exceeds its limit.

LANDLINE_BINARY selects the binary. Needs google-cloud-pubsub.
"""

import argparse
import random
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from blocked_key import BATCH, SUBSCRIPTION, THREADS, TOPIC, Json, LimitedNode, PullResponse, run
from google.pubsub_v1 import types
from servers import Failed, cpu_seconds

SPAN_MS = 30 * 86_400_000
MESSAGES = {"embedded": 10_000_000, "postgresql": 10_000_000, "redis": 1_000_000}
# Stands for a time in a serialized request.
BLANK = b"#" * 13
BLANK_KEY = b"?" * 9


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def lateness_ms(received: Any) -> list[int]:
    """How long after its time each delayed message of a response arrived."""
    late = [now_ms() - int(each.message.attributes["at"]) for each in received if each.message.data == b"delayed"]
    if min(late, default=0) < 0:
        raise Failed(f"a message arrived {-min(late)} ms early")
    return late


def fill(node: LimitedNode, count: int, keys: int) -> None:
    key = BLANK_KEY.decode() if keys else ""
    messages = [{"data": b"delayed", "attributes": {"at": BLANK.decode()}, "ordering_key": key}] * BATCH
    template = types.PublishRequest.pb()(topic=TOPIC, messages=messages).SerializeToString()
    template = template.replace(b"%", b"%%").replace(BLANK, b"%d").replace(BLANK_KEY, b"%09d")
    generator, start_ms = random.Random(1), now_ms()

    def values(number: int) -> tuple[int, ...]:
        if not keys:
            return (start_ms + int(generator.random() * SPAN_MS),)
        # The times of a key ascend, because a message behind a later one would be late.
        share = (number // keys + generator.random()) / -(-count // keys)
        return start_ms + int(share * SPAN_MS), number % keys

    for first in range(0, count - BATCH + 1, BATCH):
        batch = (value for number in range(first, first + BATCH) for value in values(number))
        node.send("Publisher/Publish", template % tuple(batch))


def read_backlog(node: LimitedNode) -> float:
    """The seconds until a message that is published now has arrived."""
    began = time.monotonic()
    node.publish([{"data": b"last"}])
    while True:
        received = node.receive()
        lateness_ms(received)
        node.ack(received)
        if any(each.message.data == b"last" for each in received):
            return round(time.monotonic() - began, 2)


def others_per_second(node: LimitedNode, seconds: float) -> float:
    """Publishes, pulls and acks batches without a time. Returns the median rate of three rounds."""
    request = types.PublishRequest.pb()(topic=TOPIC, messages=[{"data": b"x" * 100}] * BATCH).SerializeToString()

    def cycle(until: float) -> int:
        count = 0
        while time.monotonic() < until:
            node.send("Publisher/Publish", request)
            if received := node.pull():
                node.ack(received)
                count += len(received)
        return count

    rates = []
    for _ in range(3):
        began = time.monotonic()
        with ThreadPoolExecutor(THREADS) as pool:
            rates.append(sum(pool.map(cycle, [began + seconds] * THREADS)) / (time.monotonic() - began))
        while received := node.pull():
            node.ack(received)
    return statistics.median(rates)


def wait_for_due_messages(node: LimitedNode, seconds: float) -> Json:
    """Adds a message for each second to those that become due anyway."""
    began, cpu_before = time.monotonic(), cpu_seconds(node.process.pid)
    start_ms = now_ms()
    node.publish([{"data": b"delayed", "attributes": {"at": str(start_ms + 1000 * n)}} for n in range(1, int(seconds) + 1)])
    late: list[int] = []
    while time.monotonic() < began + seconds:
        response = node.rpc("Subscriber/Pull", types.PullRequest, subscription=SUBSCRIPTION, max_messages=BATCH)
        if received := PullResponse.FromString(response).received_messages:
            late += lateness_ms(received)
            node.ack(received)
    share = (cpu_seconds(node.process.pid) - cpu_before) / (time.monotonic() - began)
    return {"due": len(late), "late_median_ms": statistics.median(late), "late_max_ms": max(late), "cpu_share": round(share, 3)}


def measure(count: int, keys: int, seconds: float, node: LimitedNode, result: Json) -> None:
    node.rpc("Publisher/CreateTopic", types.Topic, name=TOPIC)
    settings = {"labels": {"landline-deliver-at": "at"}, "enable_message_ordering": keys > 0}
    node.rpc("Subscriber/CreateSubscription", types.Subscription, name=SUBSCRIPTION, topic=TOPIC, **settings)
    alone = others_per_second(node, seconds)
    result["others_per_second"] = round(alone)
    fill(node, count, keys)
    result["read_seconds"] = read_backlog(node)
    result["others_ratio"] = round(others_per_second(node, seconds) / alone, 2)
    result.update(wait_for_due_messages(node, 5 * seconds))
    node.kill()
    node.start()
    result["restart_seconds"] = round(node.start_seconds + read_backlog(node), 2)
    result["others_ratio_after_kill"] = round(others_per_second(node, seconds) / alone, 2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--brokers", nargs="+", choices=list(MESSAGES), default=list(MESSAGES))
    parser.add_argument("--messages", type=int, help="waiting messages; by default ten million, or one million on Redis")
    parser.add_argument("--keys", type=int, default=0, help="ordering keys among which the waiting messages are divided")
    parser.add_argument("--seconds", type=float, default=2, help="the length of a round of other messages")
    options = parser.parse_args()
    results = []
    for broker in options.brokers:
        count = options.messages or MESSAGES[broker]
        case = {"messages": count, "keys": options.keys}
        results.append(run(broker, case, partial(measure, count, options.keys, options.seconds)))
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
