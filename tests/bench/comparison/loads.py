"""Loads that `landline bench` does not generate by itself."""

import base64
import concurrent.futures
import contextlib
import http.client
import json
import os
import re
import time

from servers import Failed

from .target import Report, Target

TOPIC = "projects/bench/topics/events"


def subscribe(target: Target) -> str:
    """Creates a subscription, deleting any earlier one, and returns its path."""
    for path, body in (("topics/events", {}), ("subscriptions/events", {"topic": TOPIC, "ackDeadlineSeconds": 600})):
        with contextlib.suppress(OSError):
            target.call("DELETE", path, {})
        target.call("PUT", path, dict(body))
    return "subscriptions/events"


def rest(target: Target, messages: int) -> Report:
    """Publishes a backlog and drains it over HTTP/1.1, with the same number of messages in flight as over gRPC."""
    subscription = subscribe(target)
    batch = json.dumps({"messages": [{"data": base64.b64encode(os.urandom(1000)).decode()}] * 100}).encode()

    def post(connection: http.client.HTTPConnection, path: str, body: bytes) -> bytes:
        connection.request("POST", f"/v1/projects/bench/{path}", body, {"content-type": "application/json"})
        response = connection.getresponse()
        if response.status != 200:
            raise Failed(f"{path}: {response.read()!r}")
        return response.read()

    def publish(connection: http.client.HTTPConnection) -> None:
        for _ in range(messages // 800):
            post(connection, "topics/events:publish", batch)

    def drain(connection: http.client.HTTPConnection) -> None:
        left = messages // 2
        while left:
            pulled = post(connection, f"{subscription}:pull", b'{"maxMessages":%d}' % min(left, 500))
            # Parsing the whole response would make the client the bottleneck.
            ids = re.findall(rb'"ackId": ?("[^"]+")', pulled)
            post(connection, f"{subscription}:acknowledge", b'{"ackIds":[%s]}' % b",".join(ids))
            left -= len(ids)

    connections = [http.client.HTTPConnection("127.0.0.1", target.server.port, timeout=60) for _ in range(8)]
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        list(pool.map(publish, connections))
        start = time.monotonic()
        list(pool.map(drain, connections[:2]))
        return {"messages_per_second": messages / (time.monotonic() - start)}


def sustained(target: Target, messages: int) -> Report:
    """Measures latency over several log segments. Unconsumed messages in each make the embedded broker compact them."""
    load = "latency --bytes=10000 --rate=1000 --connections=2"
    if target.nats:
        return target.bench(load, messages)
    subscribe(target)
    first_segment = next(target.directory.rglob("0000000001.*"))
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        running = pool.submit(target.bench, load, messages)
        while not concurrent.futures.wait([running], timeout=2).done:
            target.call("POST", "topics/events:publish", {"messages": [{"data": "eHh4" * 333}] * 10})
    report = running.result()
    if first_segment.exists():
        raise Failed("the first segment was not compacted and checkpointed during the measurement")
    return report


def write_log(target: Target, messages: int, overwrite: bool) -> Report:
    """Writes and syncs 800 records of 170 bytes at a time, as many as the publishers have in flight."""
    block, count = b"x" * 800 * 170, messages // 800
    slots = min(count, (64 << 20) // len(block)) if overwrite else count
    with open(target.directory / "raw", "wb", buffering=0) as file:
        os.posix_fallocate(file.fileno(), 0, slots * len(block))
        if overwrite:
            file.write(bytes(slots * len(block)))
        os.fsync(file.fileno())
        start = time.monotonic()
        for number in range(count):
            os.pwrite(file.fileno(), block, number % slots * len(block))
            os.fdatasync(file.fileno())
        return {"messages_per_second": messages / (time.monotonic() - start)}


def raw_log(target: Target, messages: int) -> Report:
    return write_log(target, messages, overwrite=True)


def growing_raw_log(target: Target, messages: int) -> Report:
    return write_log(target, messages, overwrite=False)
