#!/usr/bin/env python3
"""Rewrites the CPU tables of docs/operating/sizing.md from those of docs/reference/performance.md. Runs no benchmark."""

import re

import readme
from comparison.markdown import fill, table
from readme import value

PAGE = readme.ROOT / "docs/operating/sizing.md"
# For each installation, its section and its row on the performance page.
INSTALLATIONS = {
    "PostgreSQL with two standbys, as in the production guide": ("replicated", "PostgreSQL, secured, two standbys"),
    "PostgreSQL without standbys": ("many-topics", "PostgreSQL, secured"),
    "Redis without replicas": ("many-topics", "Redis, secured"),
    "Embedded": ("many-topics", "Embedded, secured"),
}
SHARDS = (3, 6)
TOTAL, BROKER = readme.CPU_TIME, "Of that, broker"


def per_core(microseconds: float) -> str:
    """Deliveries per second, to two significant digits."""
    return f"{float(f'{1e6 / microseconds:.2g}'):,.0f}" if microseconds else ""


def installations(results: dict[str, readme.Table]) -> str:
    rows = []
    for title, (section, name) in INSTALLATIONS.items():
        total, broker = (value(results[section][name][column]) for column in (TOTAL, BROKER))
        rows.append([title, per_core(total - broker), per_core(broker), per_core(total)])
    return table(["Deliveries per second", "Per core of the nodes", "Per core of the broker", "Per core of both together"], rows)


def clusters(results: readme.Table) -> str:
    one_server = value(results["Redis, fsync"][BROKER])

    rows = []
    for shards in SHARDS:
        [share] = re.findall(r"Busiest shard at ([\d.]+)", results[f"Redis Cluster, {shards} shards"][""])
        rows.append([str(shards), per_core(one_server * float(share))])
    return table(["Shards", "Deliveries per second"], rows)


def updated() -> str:
    results = {name: readme.published(name) for name in ("many-topics", "replicated")}
    return fill(PAGE.read_text("utf-8"), {"cpu": installations(results), "cluster": clusters(results["many-topics"])})


if __name__ == "__main__":
    PAGE.write_text(updated(), "utf-8")
