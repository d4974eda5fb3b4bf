#!/usr/bin/env python3
"""Compares `landline emulator` with Google's emulator. Needs Java and gcloud's pubsub-emulator component."""

import pathlib
import shutil
import statistics
import sys

from comparison import cases
from comparison.markdown import number, table
from comparison.runner import sample
from comparison.target import Target
from servers import BINARY, Process, resident_mb

# Title, load, messages and the figure to report.
ROWS = [
    (f"{cases.SINGLE}, messages/s", cases.THROUGHPUT[cases.SINGLE], 8000, "rate"),
    (f"{cases.SMALL}, messages/s", cases.THROUGHPUT[cases.SMALL], 160_000, "rate"),
    (f"{cases.END_TO_END}, messages/s", cases.THROUGHPUT[cases.END_TO_END], 4000, "rate"),
    ("Latency at 1,000/s, p50 in ms", cases.LATENCY, 1500, "p50"),
]
ROUNDS = 3


def googles_emulator() -> list[str]:
    sdk = pathlib.Path(shutil.which("gcloud") or sys.exit("gcloud is not installed")).resolve().parents[1]
    jar = next(sdk.glob("platform/pubsub-emulator/lib/cloud-pubsub-emulator-*.jar"), None)
    if jar is None:
        sys.exit("gcloud's pubsub-emulator component is not installed")
    return ["java", "-cp", str(jar), "com.google.cloud.pubsub.testing.v1.Main", "--host=127.0.0.1", "--port=PORT"]


def measure(command: list[str]) -> list[float]:
    server = Process(command, {"CONNECTORS_GCP_ADMIN_ADDRESS": ""})
    try:
        figures, target = [server.start_seconds, resident_mb(server.pid)], Target(server, pathlib.Path())
        for _, load, messages, figure in ROWS:
            # The first round lets the JVM compile its code.
            figures.append(statistics.median([sample(target, load, messages)[figure] for _ in range(1 + ROUNDS)][1:]))
        return figures
    finally:
        server.kill()


def main() -> None:
    commands = {"Landline": [str(BINARY), "emulator", "--host-port=127.0.0.1:PORT"], "Google": googles_emulator()}
    titles = ["Start, s", "Idle memory, MB", *(title for title, *_ in ROWS)]
    print(table(["Emulator", *titles], [[name, *map(number, measure(command))] for name, command in commands.items()]))


if __name__ == "__main__":
    main()
