#!/usr/bin/env python3
"""Profiles the embedded broker under the loads of compare.py, and prints where its CPU time goes.

Needs perf, permission to sample the kernel, and a LANDLINE_BINARY with symbols (cargo build --profile profiling).
"""

import argparse
import collections
import re
import subprocess

from comparison import cases
from comparison.systems import BASELINE, FSYNC, NO_SYNC, Systems

LOADS = {
    "single": (NO_SYNC, cases.THROUGHPUT[cases.SINGLE], 80_000),
    "single-fsync": (FSYNC, cases.THROUGHPUT[cases.SINGLE], 20_000),
    "small": (NO_SYNC, cases.THROUGHPUT[cases.SMALL], 2_000_000),
    "small-baseline": (BASELINE, cases.THROUGHPUT[cases.SMALL], 2_000_000),
    "small-fsync": (FSYNC, cases.THROUGHPUT[cases.SMALL], 1_000_000),
    "medium": (NO_SYNC, cases.THROUGHPUT[cases.MEDIUM], 500_000),
    "large": (NO_SYNC, cases.THROUGHPUT[cases.LARGE], 60_000),
    "latency": (NO_SYNC, cases.LATENCY, 4000),
    "latency-fsync": (FSYNC, cases.LATENCY, 4000),
}
# A symbol belongs to the first group that matches it.
GROUPS = {
    "kernel": r"^\[k\]",
    "copies": r"memmove|memcpy|memset",
    "checksums": r"crc32c",
    "allocator": r"\b_?mi_",
    "broker": r"landline::broker",
    "rest of Landline": r"landline::",
    "HTTP/2, gRPC, Tokio": r"\b(h2|http|http_body\w*|hyper\w*|tonic|tower\w*|tokio\w*|mio|prost\w*|bytes)::",
    "other": "",
}


def profile(systems: Systems, system: str, load: str, messages: int) -> list[tuple[float, str]]:
    """The percentage of samples in each symbol, highest first."""
    with systems.start(system) as target:
        data = target.directory / "perf.data"
        record = ["perf", "record", "--quiet", "--no-buildid", f"--output={data}", f"--pid={target.server.pid}", "--"]
        subprocess.run(record + target.command(load, messages), stdout=subprocess.DEVNULL, check=True)
        report = subprocess.check_output(["perf", "report", "--stdio", "-n", "--sort=symbol", f"--input={data}"], text=True)
    counts = [(int(count), symbol) for count, symbol in re.findall(r"% +(\d+) +(\[.\] .*?)(?:  |$)", report, re.MULTILINE)]
    total = sum(count for count, _ in counts)
    if not total:
        raise SystemExit(f"perf recorded no samples for {system}: {load}")
    return [(100 * count / total, symbol) for count, symbol in counts]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=LOADS, default=list(LOADS))
    for name in parser.parse_args().only:
        with Systems() as systems:
            symbols = profile(systems, *LOADS[name])
        groups: dict[str, float] = collections.defaultdict(float)
        for share, symbol in symbols:
            groups[next(group for group, pattern in GROUPS.items() if re.search(pattern, symbol))] += share
        print(f"== {name}: {LOADS[name][0]}; {LOADS[name][1]}")
        print("; ".join(f"{group} {groups[group]:.0f}%" for group in GROUPS))
        print("".join(f"{share:5.1f}% {symbol[:120]}\n" for share, symbol in symbols[:12]), flush=True)


if __name__ == "__main__":
    main()
