#!/usr/bin/env python3
"""Compares Landline on every broker with NATS JetStream, and writes the tables and the chart of docs/reference/performance.md.

LANDLINE_BINARY names an optimised binary, and TMPDIR the disk to test. Needs Go, OpenSSL, redis-server and PostgreSQL.
"""

import argparse
import os
import pathlib
import platform
import re
import signal
import subprocess
import sys
import tempfile

import readme
from comparison import cases, chart, markdown, tables
from comparison.runner import Results, Runner
from comparison.systems import Systems
from programs import NATS_VERSION
from servers import BINARY, ROOT

sys.path.append(str(ROOT / "tests" / "clients"))
from postgres_server import program

OUTPUT = ROOT / "target" / "performance"


def version(command: str) -> str:
    return re.findall(r"\d+\.[\d.]+", subprocess.check_output([command, "--version"], text=True))[0]


def setup(rounds: int, seconds: float) -> str:
    models = re.findall(r"model name\s*: (.*)", pathlib.Path("/proc/cpuinfo").read_text()) or [platform.machine()]
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    disk = subprocess.check_output(["df", "--output=fstype", tempfile.gettempdir()], text=True).split()[-1]
    brokers = f"Redis {version('redis-server')}, PostgreSQL {version(program('postgres'))}"
    rows = [
        ["Machine", f"{os.cpu_count()} cores ({models[0]}), {memory:.0f} GiB, Linux {platform.release().split('-')[0]}, {disk}"],
        ["Software", f"Landline {version(str(BINARY))}, nats-server {NATS_VERSION[1:]}, {brokers}"],
        ["Samples", f"{rounds} per cell: about {seconds:g} s each for throughput and {3 * seconds:g} s for latency"],
    ]
    return markdown.table(["Setup", ""], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1, help="duration of one throughput sample")
    parser.add_argument("--update-docs", action="store_true", help="rewrite the pages in place, not under target/performance")
    parser.add_argument("--resume", action="store_true", help="keep the samples of the last run, and measure what it lacks")
    options = parser.parse_args()
    if not BINARY.exists():
        parser.error(f"{BINARY} does not exist: run cargo build --profile optimized")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    (OUTPUT / "docs/reference").mkdir(parents=True, exist_ok=True)
    results, sections = Results(OUTPUT / "samples.json", options.resume), {"setup": setup(options.rounds, options.seconds)}
    with Systems() as systems:
        cases.measure(Runner(systems, results, options.rounds, options.seconds))
    sections |= tables.sections(results)
    destination = ROOT if options.update_docs else OUTPUT
    page = markdown.fill((ROOT / "docs/reference/performance.md").read_text("utf-8"), sections)
    (destination / "docs/reference/performance.md").write_text(page, "utf-8")
    (destination / "README.md").write_text(readme.updated(page), "utf-8")
    (destination / "docs/reference/performance.svg").write_text(chart.draw(results), "utf-8")
    report = OUTPUT / "report.md"
    report.write_text("".join(f"## {name}\n\n{text}\n\n" for name, text in sections.items() if name != "chart"), "utf-8")
    print(f"{sections['one-topic']}\n\nAll results: {report}")


if __name__ == "__main__":
    main()
