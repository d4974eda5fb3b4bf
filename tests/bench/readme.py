#!/usr/bin/env python3
"""Rewrites the README's figures from the tables of docs/reference/performance.md. Runs no benchmark."""

import re
from pathlib import Path

from comparison.markdown import GENERATED, fill, table

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/reference/performance.md"
SYSTEMS = ["Embedded, fsync", "Redis, fsync", "PostgreSQL, fsync", "NATS, fsync"]
# Cells by row, and then by column.
Table = dict[str, dict[str, str]]


def first_table(page: str, heading: str) -> Table:
    section = page.split(f"\n## {heading}\n")[1]
    lines = re.findall(r"(?m)(?:^\|.*\n)+", section)[0].splitlines()
    head, _, *rows = ([cell.strip(" *") for cell in line.split("|")[1:-1]] for line in lines)
    return {row[0]: dict(zip(head[1:], row[1:], strict=True)) for row in rows}


def many_topics(results: Table) -> str:
    def cells(row: str) -> list[str]:
        return [results[row][system.removesuffix(", fsync")] for system in SYSTEMS]

    totals = (sum(map(int, cell.replace(",", "").split("+"))) for cell in cells("CPU time per delivery in µs, nodes + broker"))
    highest_rate = "Most publishes per second with p99 under 100 ms"
    rows = [
        ["Latency at 300 publishes/s in ms, p50 / p99", *cells("Publish to receipt in ms, p50 / p99")],
        ["Server CPU time per delivery in µs", *(f"{total:,}" for total in totals)],
        [highest_rate, *cells(f"{highest_rate}, to within 20%")],
    ]
    return table(["Many topics", *SYSTEMS], rows)


def one_topic(results: Table) -> str:
    sources = {
        "Publish 1 KB messages one by one, per second": ["Publish 1 KB × 1, messages/s"],
        "Publish 100-byte messages in batches of 100, per second": ["Publish 100 B × 100, messages/s"],
        "Publish, deliver and acknowledge those, per second": ["End to end 100 B × 100, messages/s"],
        "Latency at 1,000 messages/s in ms, p50 / p99": ["Latency at 1,000/s, p50 in ms", "Latency at 1,000/s, p99 in ms"],
    }
    rows = ([title, *(" / ".join(results[row][system] for row in rows) for system in SYSTEMS)] for title, rows in sources.items())
    return table(["One topic", *SYSTEMS], rows)


def updated(performance_page: str) -> str:
    """The README with the figures of that page."""
    sections = {
        "many-topics": many_topics(first_table(performance_page, "Many topics")),
        "one-topic": one_topic(first_table(performance_page, "One topic")),
    }
    return fill((ROOT / "README.md").read_text("utf-8"), sections)


def update_pages(sections: dict[str, str]) -> None:
    """Writes these sections to the performance page, and what the README quotes of them."""
    page = PAGE.read_text("utf-8")
    if missing := set(sections) - {section[2] for section in GENERATED.finditer(page)}:
        raise SystemExit(f"{PAGE.name} has no generated section for {', '.join(sorted(missing))}")
    PAGE.write_text(fill(page, sections), "utf-8")
    (ROOT / "README.md").write_text(updated(PAGE.read_text("utf-8")), "utf-8")


if __name__ == "__main__":
    (ROOT / "README.md").write_text(updated((ROOT / "docs/reference/performance.md").read_text("utf-8")), "utf-8")
