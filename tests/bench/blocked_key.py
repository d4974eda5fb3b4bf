#!/usr/bin/env python3
"""Measures whether other messages flow while millions wait behind an ordering key or in backoff, on a node limited to 256 MiB.

Each run fills a subscription, times other messages before and after `kill -9`, then releases the backlog and times its delivery.
The node runs in a memory cgroup if this script may create one, and otherwise with MEMORY_LIMIT_BYTES. Each result is a line of
JSON. Exits with 1 if other messages stall, the backlog is out of order, or the node exceeds its limit.

LANDLINE_BINARY selects the binary. Needs google-cloud-pubsub.
"""

import argparse
import contextlib
import json
import pathlib
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import grpc
from google.pubsub_v1 import types
from neighbours import memory_cgroup, start_broker
from servers import BINARY, Failed, status_of
from support import Node, wait_until

Json = dict[str, Any]
LIMIT = 256 << 20
TOPIC, SUBSCRIPTION = "projects/bench/topics/blocked", "projects/bench/subscriptions/blocked"
BATCH = 1000
# Concurrent publishers, and concurrent subscribers of messages without a key.
THREADS = 4
# A subscription that delivers nothing for this long has stalled.
STALL_SECONDS = 60
PullResponse = types.PullResponse.pb()


class LimitedNode(Node):
    """A node with a memory limit, and its client. Uses plain protobuf, because the client library would be the bottleneck."""

    def __init__(self, broker_url: str, log: pathlib.Path, cgroup: pathlib.Path | None = None) -> None:
        settings = {"BROKER_URL": broker_url}
        command = [str(BINARY), "serve"]
        if cgroup is None:
            settings["MEMORY_LIMIT_BYTES"] = str(LIMIT)
        else:
            command = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(cgroup / "cgroup.procs"), *command]

        self.peak_mib = 0
        super().__init__(settings, log, command)

    def start(self) -> None:
        began = time.monotonic()
        super().start()
        self.start_seconds = time.monotonic() - began
        self.channel = grpc.insecure_channel(self.address, [("grpc.enable_http_proxy", 0)])

    def kill(self) -> None:
        if self.process.poll() is None:
            self.peak_mib = max(self.peak_mib, status_of(self.process.pid, "VmHWM") // 1024)
        self.channel.close()
        super().kill()

    def send(self, method: str, request: bytes) -> bytes:
        return self.channel.unary_unary(f"/google.pubsub.v1.{method}")(request, timeout=STALL_SECONDS)

    def rpc(self, method: str, request: Any, **fields: Any) -> bytes:
        return self.send(method, request.pb()(**fields).SerializeToString())

    def publish(self, messages: list[Json]) -> None:
        self.rpc("Publisher/Publish", types.PublishRequest, topic=TOPIC, messages=messages)

    def pull(self) -> Any:
        fields = {"subscription": SUBSCRIPTION, "max_messages": BATCH, "return_immediately": True}
        return PullResponse.FromString(self.rpc("Subscriber/Pull", types.PullRequest, **fields)).received_messages

    def receive(self) -> Any:
        return wait_until(self.pull, "a delivery", seconds=STALL_SECONDS, interval=0.002)

    def ack(self, received: Any) -> None:
        ack_ids = [message.ack_id for message in received]
        self.rpc("Subscriber/Acknowledge", types.AcknowledgeRequest, subscription=SUBSCRIPTION, ack_ids=ack_ids)

    def nack(self, received: Any) -> None:
        ack_ids = [message.ack_id for message in received]
        self.rpc("Subscriber/ModifyAckDeadline", types.ModifyAckDeadlineRequest, subscription=SUBSCRIPTION, ack_ids=ack_ids)


def fill(node: LimitedNode, batches: int, keys: list[str]) -> None:
    """A payload is the publisher, the batch and the position in it, so each publisher's payloads ascend."""
    messages = [{"data": b"#########%07d" % n, "ordering_key": keys[n % len(keys)]} for n in range(BATCH)]
    template = types.PublishRequest.pb()(topic=TOPIC, messages=messages).SerializeToString()

    def publish(thread: int) -> None:
        for batch in range(thread, batches, THREADS):
            node.send("Publisher/Publish", template.replace(b"#########", b"%d%08d" % (thread, batch)))

    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(publish, range(THREADS)))


def nack_all(node: LimitedNode, count: int) -> None:
    def nack_available(_: int) -> int:
        nacked = 0
        while received := node.pull():
            node.nack(received)
            nacked += len(received)
        return nacked

    with ThreadPoolExecutor(THREADS) as pool:
        while (count := count - sum(pool.map(nack_available, range(THREADS)))) > 0:
            received = node.receive()
            node.nack(received)
            count -= len(received)


def others_ms(node: LimitedNode) -> float:
    """The time from publish to receipt of a message with another key and one without."""
    began, missing = time.monotonic(), {b"other", b"keyless"}
    node.publish([{"data": b"other", "ordering_key": "other"}, {"data": b"keyless"}])
    while True:
        received = node.receive()
        elapsed, payloads = time.monotonic() - began, {message.message.data for message in received}
        if not payloads <= missing:
            raise Failed("a blocked message was delivered")
        node.ack(received)
        if not (missing := missing - payloads):
            return round(1000 * elapsed, 1)


def drain(node: LimitedNode, count: int, seconds: float, ordered: bool) -> Json:
    """Pulls and acks with one subscriber."""
    began, drained = time.monotonic(), 0
    latest: dict[tuple[str, int], bytes] = {}
    while drained < count and time.monotonic() < began + seconds:
        received = node.receive()
        for message in (each.message for each in received) if ordered else ():
            data = message.data
            source = (message.ordering_key, data[0])
            if data <= latest.get(source, b""):
                raise Failed("the backlog is out of order")
            latest[source] = data
        node.ack(received)
        drained += len(received)
    return {"drained": drained, "drained_per_second": round(drained / (time.monotonic() - began))}


def measure(variant: str, options: argparse.Namespace, node: LimitedNode, result: Json) -> None:
    ordered, batches = variant == "key", -(-options.messages // BATCH)
    keys = [f"blocked{n}" for n in range(options.keys)] if ordered else [""]
    result["messages"] = count = batches * BATCH
    node.rpc("Publisher/CreateTopic", types.Topic, name=TOPIC)
    backoff = {"minimum_backoff": {"seconds": 600}, "maximum_backoff": {"seconds": 600}}
    settings = {"ack_deadline_seconds": 600, "enable_message_ordering": ordered, "retry_policy": backoff}
    node.rpc("Subscriber/CreateSubscription", types.Subscription, name=SUBSCRIPTION, topic=TOPIC, **settings)
    held: list[Any] = []
    if ordered:
        node.publish([{"data": b"held", "ordering_key": key} for key in keys])
        while len(held) < len(keys):
            held.extend(node.receive())
    began = time.monotonic()
    fill(node, batches, keys)
    if not ordered:
        nack_all(node, count)
    result["fill_seconds"] = round(time.monotonic() - began, 1)

    # The first delivery includes the search through the whole backlog.
    result["others_first_ms"] = others_ms(node)
    result["others_median_ms"] = round(statistics.median(others_ms(node) for _ in range(21)), 1)
    node.kill()
    node.start()
    result["restart_seconds"] = round(node.start_seconds, 2)
    result["others_after_restart_ms"] = others_ms(node)

    if ordered:
        node.ack(held)
    else:
        update = {"subscription": {"name": SUBSCRIPTION}, "update_mask": {"paths": ["retry_policy"]}}
        node.rpc("Subscriber/UpdateSubscription", types.UpdateSubscriptionRequest, **update)
    result.update(drain(node, count, options.drain_seconds, ordered))


def run(broker: str, description: Json, measure_on: Callable[[LimitedNode, Json], None]) -> bool:
    """Prints one result, and returns whether it is acceptable."""
    with contextlib.ExitStack() as cleanup:
        directory = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        broker_url, cgroup = start_broker(broker, directory, cleanup), cleanup.enter_context(memory_cgroup(LIMIT))
        result: Json = {"broker": broker, **description, "limit": "cgroup" if cgroup else "setting"}
        with LimitedNode(broker_url, directory / "node.log", cgroup) as node:
            try:
                measure_on(node, result)
            # A stall raises AssertionError, and a failed restart raises RuntimeError.
            except (Failed, AssertionError, RuntimeError, grpc.RpcError) as error:
                result["failed"] = str(error)
        print(json.dumps({**result, "peak_mib": node.peak_mib}), flush=True)
        return "failed" not in result and node.peak_mib < LIMIT >> 20


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--brokers", nargs="+", choices=["embedded", "postgresql", "redis"], default=["embedded", "postgresql"])
    parser.add_argument("--variants", nargs="+", choices=["key", "backoff"], default=["key", "backoff"])
    parser.add_argument("--messages", type=int, default=10_000_000, help="16-byte messages in the backlog")
    parser.add_argument("--keys", type=int, default=1, help=f"blocked keys, up to {BATCH}, whose messages are interleaved")
    parser.add_argument("--drain-seconds", type=float, default=5, help="how long to receive the released backlog")
    options = parser.parse_args()
    if not 1 <= options.keys <= BATCH:
        parser.error(f"--keys must be between 1 and {BATCH}")
    results = [
        run(broker, {"variant": variant}, partial(measure, variant, options))
        for broker in options.brokers
        for variant in options.variants
    ]
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
