#!/usr/bin/env python3
"""Compares the server CPU time per publish of two binaries, with tracing off.

The topic has no subscription and the broker is in memory, so the result is the cost of the request path, not of storage.
Both binaries run at the same time, so that other load on the machine affects them equally.
"""

import argparse
import pathlib
import statistics
import subprocess
from concurrent.futures import ThreadPoolExecutor

from servers import Process

TOPIC = "projects/bench/topics/cpu"
# Messages per request, and requests per round.
WORKLOADS = [(1, 10_000), (100, 2_000)]


def cpu_nanoseconds(pid: int) -> int:
    return sum(int(path.read_text().split()[0]) for path in pathlib.Path(f"/proc/{pid}/task").glob("*/schedstat"))


def measure(binary: str, client: str, batch: int, requests: int) -> float:
    """Returns microseconds of CPU time per request."""
    settings = {"PORT": "PORT", "BROKER_URL": "memory:", "ADMIN_ADDRESS": "", "WORKERS": "1", "PRELOAD": "bench,cpu"}
    server = Process([binary, "serve"], {f"CONNECTORS_GCP_{key}": value for key, value in settings.items()})
    try:
        command = [
            client,
            "bench",
            "publish",
            f"--endpoint=http://127.0.0.1:{server.port}",
            f"--topic={TOPIC}",
            f"--batch={batch}",
        ]
        subprocess.run([*command, f"--messages={batch * 200}"], check=True, stdout=subprocess.DEVNULL)
        before = cpu_nanoseconds(server.pid)
        subprocess.run([*command, f"--messages={batch * requests}"], check=True, stdout=subprocess.DEVNULL)
        return (cpu_nanoseconds(server.pid) - before) / requests / 1000
    finally:
        server.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("baseline")
    parser.add_argument("candidate")
    parser.add_argument("--rounds", type=int, default=40)
    options = parser.parse_args()
    for batch, requests in WORKLOADS:
        old: list[float] = []
        new: list[float] = []
        turns = [(options.baseline, old), (options.candidate, new)]
        for _ in range(options.rounds):
            turns.reverse()
            with ThreadPoolExecutor() as pool:
                for run, results in [(pool.submit(measure, path, options.baseline, batch, requests), to) for path, to in turns]:
                    results.append(run.result())
        ratios = [after / before for before, after in zip(old, new, strict=True)]
        margin = 2 * statistics.stdev(ratios) / len(ratios) ** 0.5
        print(
            f"{batch} per request: {statistics.median(old):.1f} and {statistics.median(new):.1f} µs,"
            f" ratio {statistics.geometric_mean(ratios):.3f} ± {margin:.3f} (95%)"
        )


if __name__ == "__main__":
    main()
