#!/usr/bin/env python3
"""Rewrites the README's table from that of docs/reference/performance.md. Runs no benchmark."""

import re
from pathlib import Path

from comparison.markdown import GENERATED, fill, table

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/reference/performance.md"
README = ROOT / "README.md"
SYSTEMS = ["Embedded, fsync", "Redis, fsync", "PostgreSQL, fsync", "NATS, fsync", "NATS, no sync"]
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


def max_rate(results: Table) -> str:
    """Leaves out the replicated systems, whose three copies share one disk."""
    columns = [column for column in results[SYSTEMS[0]] if column.startswith(("Publishes", "p50", "p99"))]
    titles = [column.replace("Publishes per second", "Most publishes per second with p99 under 100 ms") for column in columns]

    rows = ([system, *(results[system][column] for column in columns)] for system in SYSTEMS if system in results)
    return table(["System", *titles], rows)


def updated() -> str:
    """The README with the figures of the performance page."""
    return fill(README.read_text("utf-8"), {"max-rate": max_rate(published("max-rate"))})


def update_pages(sections: dict[str, str]) -> None:
    """Writes these sections to the performance page, and what the README quotes of them."""
    PAGE.write_text(fill(PAGE.read_text("utf-8"), sections), "utf-8")
    README.write_text(updated(), "utf-8")


if __name__ == "__main__":
    README.write_text(updated(), "utf-8")
