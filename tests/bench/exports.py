#!/usr/bin/env python3
"""Measures how fast exports drain a backlog of the embedded broker: files against StreamingPull, and rows against COPY.

Each case has a new node with a 512 MiB limit. Its peak memory excludes the publishing. Files go to a directory, and everything
syncs to disk. COPY loads the same payloads from a file with psql, in one transaction. LANDLINE_BINARY selects the binary. Each
result is a line of JSON. A sample lasts about a second and varies widely, so the cases take turns and the results are medians.
"""

import argparse
import contextlib
import json
import re
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import servers
from backlog import HTTP, SUBSCRIPTION, TOPIC, Json, bench, call, peak_mib
from support import Postgres

# The last file stays open until max_duration, so the measurement ends before it. It has fewer messages than this.
OPEN_MESSAGES = 20_000
TIMEOUT_SECONDS = 120


@contextlib.contextmanager
def node(directory: Path, admin: str = "") -> Iterator[servers.Process]:
    settings = {"EXPORTS_FILE": str(directory / "exports.json"), "MEMORY_LIMIT_BYTES": "512MiB", "ADMIN_ADDRESS": admin}
    with tempfile.TemporaryDirectory(dir=directory) as data:
        server = servers.landline(f"embedded:{data}", settings)
        try:
            yield server
        finally:
            server.kill()


def acknowledged(admin: str) -> float:
    with HTTP.open(f"http://{admin}/metrics", timeout=60) as response:
        pattern = r"^landline_subscription_ack_messages_total\{.*\} (\S+)"
        return sum(map(float, re.findall(pattern, response.read().decode(), re.MULTILINE)))


def export(directory: Path, messages: int, load: list[str], field: str, config: Json) -> Json:
    admin = f"127.0.0.1:{servers.free_port()}"
    with node(directory, admin) as server:
        call(server, "PUT", TOPIC, {})
        call(server, "PUT", SUBSCRIPTION, {"topic": TOPIC, "ackDeadlineSeconds": 300})
        bench(server, "publish", f"--topic={TOPIC}", *load)
        # Resets the peak.
        Path(f"/proc/{server.pid}/clear_refs").write_text("5", encoding="ascii")
        began = time.monotonic()
        call(server, "PATCH", SUBSCRIPTION, {"subscription": {field: config}, "updateMask": field})
        while (done := acknowledged(admin)) < messages:
            if time.monotonic() - began > TIMEOUT_SECONDS:
                raise servers.Failed(f"{done:.0f} of {messages} messages were exported")
            time.sleep(0.02)
        return {"messages_per_second": round(done / (time.monotonic() - began)), "peak_mib": peak_mib(server)}


def compared(result: Json, baseline: str, rate: float) -> Json:
    return {**result, f"{baseline}_per_second": round(rate), "ratio": round(result["messages_per_second"] / rate, 2)}


def measure(directory: Path, database: Postgres, messages: int, size: int) -> Iterator[tuple[str, Json]]:
    bucket, load = directory / "bucket", [f"--messages={messages}", f"--bytes={size}"]
    bucket.mkdir()
    mapping = {
        "buckets": {"bucket": {"url": bucket.as_uri(), "projects": ["bench"]}},
        "datasets": {"bench.dataset": {"url": database.url, "projects": ["bench"]}},
    }
    (directory / "exports.json").write_text(json.dumps(mapping), encoding="utf-8")
    with node(directory) as server:
        pulled = bench(server, "drain", *load)["messages_per_second"]
    formats: dict[str, Json] = {"text": {}, "avro": {"avroConfig": {"writeMetadata": True}}}
    for case, options in formats.items():
        files = export(directory, messages - OPEN_MESSAGES, load, "cloudStorageConfig", {"bucket": "bucket", **options})
        yield case, compared(files, "streaming_pull", pulled)

    database.sql("CREATE TABLE exported (data bytea); CREATE TABLE copied (data bytea)")
    rows = export(directory, messages, load, "bigqueryConfig", {"table": "bench.dataset.exported"})
    if database.sql("SELECT count(*) FROM exported") != str(messages):
        raise servers.Failed("the table does not have one row per message")
    database.sql(f"\\copy exported TO '{directory}/rows'")
    database.sql("CHECKPOINT")
    began = time.monotonic()
    database.sql(f"\\copy copied FROM '{directory}/rows'")
    yield "rows", compared(rows, "copy", messages / (time.monotonic() - began))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--messages", type=int, default=200_000, help=f"more than {OPEN_MESSAGES}")
    parser.add_argument("--bytes", type=int, default=1000, help="per message")
    parser.add_argument("--directory", help="where to create the data directories and the bucket")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()

    samples: dict[str, list[Json]] = {}
    for _ in range(options.rounds):
        with tempfile.TemporaryDirectory(dir=options.directory) as name:
            directory = Path(name).resolve()
            database = Postgres(servers.free_port(), directory / "log", ("shared_buffers=256MB", "max_wal_size=4GB"))
            try:
                for case, result in measure(directory, database, options.messages, options.bytes):
                    samples.setdefault(case, []).append(result)
            finally:
                database.kill()

    for case, results in samples.items():
        medians = {key: statistics.median(result[key] for result in results) for key in results[0]}
        print(json.dumps({"case": case, **medians, "ratios": sorted(result["ratio"] for result in results)}))


if __name__ == "__main__":
    main()
