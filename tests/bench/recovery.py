#!/usr/bin/env python3
"""Measures backups to S3 and back, with and without encryption, and a partial restore against batched publishes.

The archives in S3 have random payloads, which do not compress. The store is SeaweedFS on loopback; `weed` and `age-keygen`
must be on the PATH. LANDLINE_BINARY selects the binary. Each result is a line of JSON.
"""

import argparse
import base64
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import servers
from backlog import HTTP, SUBSCRIPTION, TOPIC, Json, bench, call
from backup import BROKERS, broker, node, run

sys.path.append(str(Path(__file__).resolve().parents[1] / "system/exports"))
from deployment import SeaweedFS


def subscribe(server: servers.Process) -> None:
    call(server, "PUT", TOPIC, {})
    call(server, "PUT", SUBSCRIPTION, {"topic": TOPIC})


def fill(url: str, megabytes: int, directory: Path) -> None:
    with node(url, f"127.0.0.1:{servers.free_port()}", directory / "password") as server:
        subscribe(server)
        for _ in range(megabytes):
            messages = [{"data": base64.b64encode(os.urandom(10_000)).decode()} for _ in range(100)]
            call(server, "POST", f"{TOPIC}:publish", {"messages": messages})


def compare(plain: list[str], encrypted: list[str]) -> Json:
    """The ratio is the rate with encryption, relative to that without."""
    baseline = run(0, *plain)
    del baseline["ratio"]
    return {"plain": baseline, "encrypted": run(baseline["seconds"], *encrypted)}


def through_s3(megabytes: int, directory: Path) -> Json:
    key = directory / "backup.key"
    subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
    recipient = subprocess.check_output(["age-keygen", "-y", key], text=True).strip()
    fill(f"embedded:{directory / 'source'}", megabytes, directory)

    def command(data: str, *arguments: str) -> list[str]:
        return [*arguments, f"--s3-file={directory / 's3.yaml'}", f"--set=BROKER_URL=embedded:{directory / data}"]

    store = SeaweedFS(directory / "s3")
    try:
        store.create_bucket()
        store.write_backup_file(directory / "s3.yaml")

        backup = compare(
            command("source", "backup", "--out=s3://lake/plain"),
            command("source", "backup", "--out=s3://lake/encrypted", f"--recipient={recipient}"),
        )
        restore = compare(
            command("first", "restore", "s3://lake/plain"),
            command("second", "restore", "s3://lake/encrypted", f"--identity-file={key}"),
        )
    finally:
        store.kill()
    return {"megabytes": megabytes, "backup": backup, "restore": restore}


def partial_restore(kind: str, messages: int, directory: Path) -> Json:
    """The ratio is the rate of the whole command, relative to publishing 100 messages of 100 bytes per request."""
    admin = f"127.0.0.1:{servers.free_port()}"
    online = [f"--admin={admin}", f"--password-file={directory / 'password'}"]
    archive = str(directory / "archive")

    with broker(kind, directory) as url, node(url, admin, directory / "password") as server:
        subscribe(server)
        published = bench(server, "publish", f"--topic={TOPIC}", f"--messages={messages}", "--bytes=100", "--batch=100")
        seconds = messages / published["messages_per_second"]

        run(seconds, "backup", f"--out={archive}", *online)
        call(server, "DELETE", SUBSCRIPTION, {})
        restore = run(seconds, "restore", archive, f"--only={SUBSCRIPTION}", *online)

        with HTTP.open(f"http://{admin}/metrics", timeout=60) as response:
            lines = response.read().decode().splitlines()

    backlog = [float(line.split()[-1]) for line in lines if "_undelivered_messages{" in line]
    if backlog != [messages]:
        raise servers.Failed(f"the restored backlog is {backlog}")
    return {"broker": kind, "messages": messages, "publish_seconds": round(seconds, 2), "partial_restore": restore}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=2000, help="the size of the archives in S3")
    parser.add_argument("--messages", type=int, default=2_000_000, help="the size of the partial restore")
    parser.add_argument("--broker", choices=BROKERS, action="append", help="for the partial restore; default: all")
    parser.add_argument("--directory", help="where to create the store and the data directories")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory(dir=options.directory) as name:
        directory = Path(name).resolve()
        (directory / "password").write_text(os.urandom(16).hex(), encoding="ascii")

        print(json.dumps(through_s3(options.megabytes, directory)), flush=True)
        for kind in options.broker or BROKERS:
            print(json.dumps(partial_restore(kind, options.messages, directory)), flush=True)


if __name__ == "__main__":
    main()
