#!/usr/bin/env python3
"""Measures push delivery of a backlog with Redis 0 ms and 10 ms away (round trip). LANDLINE_BINARY selects the binary."""

import argparse
import asyncio
import base64
import contextlib
import dataclasses
import itertools
import json
import statistics
import tempfile
import time
import urllib.request

from relay import delaying_relay
from servers import Redis, cpu_seconds, free_port, landline

ROUND_TRIPS_MS = (0, 10)
BATCH = 1000


@dataclasses.dataclass
class Result:
    rate: float
    duplicates: int
    longest_pause: float
    node_cpu: float
    redis_cpu: float


class Endpoint:
    """Accepts every push and records when each message first arrived."""

    def __init__(self) -> None:
        self.arrivals: dict[bytes, float] = {}
        self.requests = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError, asyncio.CancelledError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                body = await reader.readexactly(int(head.split(b"content-length:")[1].split()[0]))
                self.requests += 1
                self.arrivals.setdefault(body, time.monotonic())
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")


def call(port: int, method: str, path: str, body: dict[str, object]) -> None:
    url = f"http://127.0.0.1:{port}/v1/projects/bench/{path}"
    request = urllib.request.Request(url, json.dumps(body).encode(), {"content-type": "application/json"}, method=method)
    urllib.request.urlopen(request, timeout=60).close()


def create_backlog(port: int, count: int, keys: int) -> None:
    call(port, "PUT", "topics/events", {})
    call(port, "PUT", "subscriptions/pushed", {"topic": "projects/bench/topics/events", "enableMessageOrdering": keys > 0})
    messages = [
        {"data": base64.b64encode(b"%0100d" % n).decode(), "orderingKey": str(n % keys) if keys else ""} for n in range(count)
    ]
    for start in range(0, count, BATCH):
        call(port, "POST", "topics/events:publish", {"messages": messages[start : start + BATCH]})


def backlog(admin: str) -> float:
    with urllib.request.urlopen(f"http://{admin}/metrics", timeout=60) as response:
        lines = response.read().decode().splitlines()
    return float(next(line for line in lines if line.startswith("landline_subscription_num_undelivered_messages")).split()[-1])


async def measure(redis: Redis, url: str, count: int, keys: int) -> Result:
    endpoint, admin = Endpoint(), f"127.0.0.1:{free_port()}"
    server = await asyncio.start_server(endpoint.serve, "127.0.0.1", 0, backlog=2048)
    node = landline(url, {"ADMIN_ADDRESS": admin})
    try:
        create_backlog(node.port, count, keys)
        node_cpu, redis_cpu = cpu_seconds(node.pid), cpu_seconds(redis.pid)
        config = {"pushEndpoint": f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/", "noWrapper": {}}
        await asyncio.to_thread(call, node.port, "POST", "subscriptions/pushed:modifyPushConfig", {"pushConfig": config})
        # Duplicates can arrive until the last message is acked.
        while len(endpoint.arrivals) < count or await asyncio.to_thread(backlog, admin) > 0:
            await asyncio.sleep(0.1)
        times = list(endpoint.arrivals.values())
        return Result(
            rate=count / (times[-1] - times[0]),
            duplicates=endpoint.requests - count,
            longest_pause=max(later - earlier for earlier, later in itertools.pairwise(times)),
            node_cpu=(cpu_seconds(node.pid) - node_cpu) / count,
            redis_cpu=(cpu_seconds(redis.pid) - redis_cpu) / count,
        )
    finally:
        node.kill()
        server.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=4000)
    parser.add_argument("--keys", type=int, default=0, help="ordering keys; 0 for an unordered subscription")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    results: dict[int, list[Result]] = {ms: [] for ms in ROUND_TRIPS_MS}
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        for number, ms in enumerate(ROUND_TRIPS_MS * options.rounds):
            redis = Redis(f"{directory}/{number}")
            stack.callback(redis.kill)
            url = f"redis://127.0.0.1:{delaying_relay(redis.port, ms / 1000)}"
            results[ms].append(asyncio.run(asyncio.wait_for(measure(redis, url, options.messages, options.keys), 600)))
    print("| Round trip | Messages/s | Ratio | Duplicates | Longest pause | Node CPU per message | Redis CPU per message |")
    print("|---|---|---|---|---|---|---|")
    for ms, runs in results.items():
        rate = statistics.median(run.rate for run in runs)
        print(
            f"| {ms} ms | {rate:,.0f} | {rate / statistics.median(run.rate for run in results[0]):.2f}"
            f" | {sum(run.duplicates for run in runs)} | {max(run.longest_pause for run in runs):.2f} s"
            f" | {statistics.mean(run.node_cpu for run in runs) * 1e6:.0f} µs"
            f" | {statistics.mean(run.redis_cpu for run in runs) * 1e6:.0f} µs |"
        )


if __name__ == "__main__":
    main()
