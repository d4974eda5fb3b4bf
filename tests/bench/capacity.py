#!/usr/bin/env python3
"""Measures idle streams, ordering keys, seeks and round trips to Redis. LANDLINE_BINARY names an optimised binary."""

import argparse
import contextlib
import pathlib
import socket
import statistics
import tempfile
import time
from collections.abc import Iterator

from comparison.markdown import number, table
from comparison.systems import BASELINE, BROKERS, FSYNC, REDIS, Systems, wait_until_ready
from comparison.target import Target
from relay import delaying_relay
from servers import Redis, landline, resident_mb, status_of

# A heading and the rows below it.
Table = Iterator[list[str]]


def streams(systems: Systems, scale: float) -> Table:
    count = round(10_000 * scale)
    yield [f"{count:,} idle streams", "Node MiB", "KiB per stream", "Idle CPU, % of a core", "Another subscription, p50 / p99 ms"]
    for name in (BASELINE, *BROKERS):
        with systems.start(name) as target:
            before = resident_mb(target.server.pid)
            report = target.bench(f"idle --subscriptions={count} --connections=100", 1)
        memory, other = report["server_resident_mb"], report["phases"][1]["neighbour_us"]
        figures = (memory, (memory - before) * 1024 / count, 100 * report["server_cores"])
        yield [name, *map(number, figures), f"{number(other['p50'] / 1000)} / {number(other['p99'] / 1000)}"]


def keys(systems: Systems, scale: float) -> Table:
    # One stream holds at most 50,000 messages, and a single key gets seven eighths of those.
    count = round(40_000 * scale)
    yield [f"{count:,} outstanding ordered messages", "Keys", "Peak memory growth in MiB, node + Redis server"]
    for name in (FSYNC, REDIS):
        for distinct in (1, count):
            limit = str(2 * count)
            with systems.start(name, tls=False, MAX_OUTSTANDING_MESSAGES=limit, MAX_INFLIGHT_PER_SUBSCRIPTION=limit) as target:
                before = {pid: resident_mb(pid) for pid in (target.server.pid, target.broker_pid) if pid}
                target.bench(f"hold --keys={distinct}", count)
                growth = [number(status_of(pid, "VmHWM") / 1024 - memory) for pid, memory in before.items()]
            yield [name, f"{distinct:,}", " + ".join(growth)]


def seek(systems: Systems, scale: float) -> Table:
    yield ["Broker", "Retained messages", "Operation", "ms", "Highest latency on another subscription, ms"]
    for name in BROKERS:
        for count, batch in ((round(1_200_000 * scale), 100), (round(120_000 * scale), 1)):
            with systems.start(name) as target:
                report = target.bench(f"seek --batch={batch} --publishers=32", count)
            for phase in report["phases"][1:]:
                other = number(phase["neighbour_us"]["max"] / 1000) if "neighbour_us" in phase else "n/a"
                yield [name, f"{count:,} in batches of {batch}", phase["step"], number(1000 * phase["seconds"]), other]


def ping_ms(connection: socket.socket) -> float:
    start = time.monotonic()
    connection.sendall(b"PING\r\n")
    connection.recv(64)
    return 1000 * (time.monotonic() - start)


def trips(_systems: Systems, scale: float) -> Table:
    yield ["Redis PING, ms", "Publish to receipt, p50 ms"]
    for round_trip in (0.01, 0.03):
        with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
            redis = Redis(directory)
            stack.callback(redis.kill)
            port = delaying_relay(redis.port, round_trip)
            target = Target(landline(f"redis://127.0.0.1:{port}", {"DURABILITY": "none"}), pathlib.Path(directory))
            stack.callback(target.server.kill)
            wait_until_ready(target)
            latency = target.bench("latency --rate=8", max(8, round(80 * scale)))["latency_us"]["p50"] / 1000
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            yield [number(statistics.median(ping_ms(connection) for _ in range(40))), number(latency)]


def main() -> None:
    sections = {section.__name__: section for section in (streams, keys, seek, trips)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=sections, default=list(sections))
    parser.add_argument("--scale", type=float, default=1, help="multiplies the numbers of messages and streams")
    options = parser.parse_args()
    with Systems() as systems:
        for name in options.only:
            head, *rows = sections[name](systems, options.scale)
            print(table(head, rows), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
