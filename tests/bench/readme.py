#!/usr/bin/env python3
"""Rewrites the README's table and the summary of docs/reference/performance.md from that page's tables. Runs no benchmark."""

import re
from pathlib import Path

from comparison.markdown import GENERATED, fill, table

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/reference/performance.md"
CASES = ROOT / "tests/bench/cases.md"
README = ROOT / "README.md"
SYSTEMS = ["Embedded, fsync", "Redis, fsync", "PostgreSQL, fsync", "NATS, fsync", "NATS, no sync"]
BROKERS = ["Embedded", "Redis", "PostgreSQL"]
CPU_TIME, LATENCY = "CPU time per delivery in µs", "Latency in ms, p50 / p99"
# Cells by row, and then by column.
Table = dict[str, dict[str, str]]


def first_table(section: str) -> Table:
    lines = re.findall(r"(?m)(?:^\|.*\n)+", section)[0].splitlines()
    head, _, *rows = ([cell.strip(" *") for cell in line.split("|")[1:-1]] for line in lines)
    return {row[0]: dict(zip(head[1:], row[1:], strict=True)) for row in rows}


def published(name: str) -> Table:
    """The first table in a generated section of the performance page."""
    sections = {section[2]: section[0] for section in GENERATED.finditer(PAGE.read_text("utf-8"))}
    return first_table(sections[name])


def value(cell: str) -> float:
    return float(cell.replace(",", "") or 0)


def one_digit(number: float) -> str:
    """Later digits differ between runs."""
    return f"{float(f'{number:.1g}'):,g}"


def rates(results: Table) -> str:
    """Uses the rows from which the sizing page is computed, so that the two pages agree."""
    rows = []
    for broker in BROKERS:
        result = results[f"{broker}, secured"]
        figures = [1e6 / value(result[CPU_TIME]), *map(value, result[LATENCY].split(" / "))]
        rows.append([broker, *map(one_digit, figures)])

    return table(["Broker", "Deliveries per second for each core of the nodes and the broker", "p50 in ms", "p99 in ms"], rows)


def summary() -> str:
    """The main results of the systems that sync each publish."""
    single, batched = published("sustained").values()
    highest, moderate = published("max-rate"), published("many-topics")
    head = [
        "System",
        "One topic: single 1 KB messages per second",
        "One topic: 100-byte messages per second, in batches",
        "200 topics: highest rate of publishes per second",
        "200 topics at 300 publishes per second: p50 / p99 in ms",
    ]

    rows = [
        [system, single[system], batched[system], highest[system]["Publishes per second"], moderate[system][LATENCY]]
        for system in SYSTEMS
        if system.endswith("fsync")
    ]
    return table(head, rows)


def updated() -> str:
    """The README with the figures of the performance page."""
    return fill(README.read_text("utf-8"), {"rates": rates(published("many-topics"))})


def update_pages(sections: dict[str, str]) -> None:
    """Writes these sections to the page that has them, and then the summaries of the results."""
    for page in (PAGE, CASES):
        page.write_text(fill(page.read_text("utf-8"), sections), "utf-8")

    PAGE.write_text(fill(PAGE.read_text("utf-8"), {"summary": summary()}), "utf-8")
    README.write_text(updated(), "utf-8")


if __name__ == "__main__":
    update_pages({})
