#!/usr/bin/env python3
"""Measures each feature through each interface, and prints it as a ratio to its plain case, worst first.

Unless a case says otherwise, it has messages of 200 bytes, four publishers or consumers, and a new node with fsync. The case
`operations` compares the commands and the console's pages at ten times the usual size with the usual size.

LANDLINE_BINARY names an optimized binary. Needs Go, redis-server and PostgreSQL, and perf for --profile.
"""

import argparse
import collections
import pathlib
import signal
import statistics
import sys

import readme
from breadth import operations
from breadth.cases import CASES, Case, Limit
from breadth.sample import Run, Sample
from comparison import conditions
from comparison.markdown import number, table
from comparison.systems import FSYNC, POSTGRES, REDIS, Systems
from servers import BINARY

SYSTEMS = {"embedded": FSYNC, "redis": REDIS, "postgres": POSTGRES}
OPERATIONS = "operations"
GROWTH = 10

# By case, system and binary.
Samples = dict[tuple[str, str, pathlib.Path], list[Sample]]


def with_plain_cases(names: list[str]) -> list[str]:
    plain = [CASES[name].plain for name in names if name in CASES]
    return [name for name in (*CASES, OPERATIONS) if name in names or name in plain]


def measure(name: str, run: Run) -> dict[str, Sample]:
    if name != OPERATIONS:
        return {name: CASES[name].measure(run)} if CASES[name].can_run(run) else {}

    usual, large = operations.Installation(1)(run), operations.Installation(GROWTH)(run)
    return large | {f"usual {operation}": sample for operation, sample in usual.items()}


def collect(options: argparse.Namespace, binaries: list[pathlib.Path]) -> Samples:
    samples: Samples = collections.defaultdict(list)
    steps = [(name, SYSTEMS[system]) for name in with_plain_cases(options.cases) for system in options.systems]
    with Systems() as systems:
        for turn, (name, system) in enumerate(steps * options.rounds):
            for binary in binaries[:: -1 if turn // len(steps) % 2 else 1]:
                run = Run(systems, system, binary, options.scale, options.profile and name in options.cases)
                for key, sample in measure(name, run).items():
                    samples[key, system, binary].append(sample)
                    cpu = f"CPU µs: node {sample.node_cpu:,.1f}, broker {sample.broker_cpu:,.1f}"
                    age = "" if binary == BINARY else ", before"
                    print(f"{key}; {system}{age}: {sample.per_second:,.0f}/s; {cpu}", file=sys.stderr, flush=True)
    return samples


def ratio(own: list[Sample], plain: list[Sample], by_cpu: bool) -> float:
    """The median over the rounds."""
    pairs = zip(own, plain, strict=True)
    return statistics.median(other.cpu / it.cpu if by_cpu else it.per_second / other.per_second for it, other in pairs)


def message_row(
    name: str, case: Case, samples: Samples, systems: list[str], binaries: list[pathlib.Path]
) -> tuple[float, list[str]]:
    """Also returns the lowest ratio, relative to the target. A result that misses its target is bold."""
    cells = []
    lowest = float("inf")
    for system in systems:
        figures = []
        target = case.target_on(system)
        for binary in binaries:
            own, plain = samples.get((name, system, binary)), samples.get((case.plain or "", system, binary))
            text = number(statistics.median(sample.per_second for sample in own)) if own else ""
            if own and plain:
                share = ratio(own, plain, case.by_cpu)
                text = f"**{text} ({share:.2f})**" if share < (target or 0) else f"{text} ({share:.2f})"
                lowest = min(lowest, share / (target or 0.5)) if binary == BINARY else lowest
            figures.append(text)
        cells.append(" → ".join(filter(None, figures)))

    plain_name = f"`{case.plain}`{', by CPU time' if case.by_cpu else ''}" if case.plain else ""
    return lowest, [f"`{name}`: {case.title}", *cells, plain_name, targets(case)]


def targets(case: Case) -> str:
    usual = [f"{case.target:.2f}"] if case.target else []
    own = [f"{system.split(',')[0]}: {f'{target:.2f}' if target else 'none'}" for system, target in case.own_targets.items()]
    return "; ".join(usual + own)


def limit_row(name: str, limit: Limit, samples: Samples, systems: list[str], binaries: list[pathlib.Path]) -> list[str]:
    """A cost above its limit is bold. A cell is empty if there is nothing to judge, as for a relative limit with one binary."""

    def cost(system: str, binary: pathlib.Path) -> float:
        return statistics.median(map(limit.cost, samples[name, system, binary]))

    def cell(system: str) -> str:
        if system not in limit.systems or (limit.is_relative and len(binaries) == 1):
            return ""

        own, unit = cost(system, BINARY), cost(system, binaries[0]) if limit.is_relative else 1
        if not own or not unit:
            return ""
        return f"**{own / unit:.2f}**" if own / unit > limit.most else f"{own / unit:.2f}"

    title = f"{limit.title}, relative to the older binary" if limit.is_relative else limit.title
    return [f"`{name}`: {title}", *map(cell, systems), f"{limit.most:.2f}"]


def operation_row(name: str, samples: Samples, systems: list[str], binaries: list[pathlib.Path]) -> tuple[float, list[str]]:
    def cell(system: str, binary: pathlib.Path) -> tuple[float, str]:
        large = samples[name, system, binary]
        growth = 1 / ratio(large, samples[f"usual {name}", system, binary], False)
        return growth, f"{number(1000 / statistics.median(sample.per_second for sample in large))} ({growth:.1f})"

    cells = [" → ".join(cell(system, binary)[1] for binary in binaries) for system in systems]
    return -max(cell(system, BINARY)[0] for system in systems), [operations.title(name), *cells]


def worst_first(rows: list[tuple[float, list[str]]]) -> list[list[str]]:
    return [row for _, row in sorted(rows, key=lambda row: row[0])]


def report(samples: Samples, systems: list[str], binaries: list[pathlib.Path]) -> str:
    names = {name for name, _, _ in samples}
    messages = [message_row(name, case, samples, systems, binaries) for name, case in CASES.items() if name in names]
    others = [operation_row(name, samples, systems, binaries) for name in operations.PAGES + operations.COMMANDS if name in names]
    limits = [
        limit_row(name, case.limit, samples, systems, binaries) for name, case in CASES.items() if case.limit and name in names
    ]

    tables = [
        (["Messages per second (ratio)", *systems, "Compared with", "Target"], worst_first(messages)),
        (["Cost per message", *systems, "At most"], [row for row in limits if any(row[1:-1])]),
        ([f"Milliseconds at {GROWTH} times the usual size (growth)", *systems], worst_first(others)),
    ]
    return "\n\n".join(table(head, rows) for head, rows in tables if rows)


def slower(samples: Samples, before: pathlib.Path) -> list[str]:
    """The cases whose samples are all slower than all of the older binary, and over 5% at the median."""
    found = []
    for (name, system, binary), own in samples.items():
        new, old = ([sample.per_second for sample in side] for side in (own, samples.get((name, system, before), [])))
        if binary == BINARY and old and max(new) < min(old) and statistics.median(new) < 0.95 * statistics.median(old):
            found.append(f"{name}; {system}: {statistics.median(new) / statistics.median(old):.2f} of the older rate")
    return found


def parse_options() -> argparse.Namespace:
    names = [*CASES, OPERATIONS]
    parser = argparse.ArgumentParser(description=__doc__)
    about_cases = f"each also runs the case that it is compared with; default: all of {', '.join(names)}"
    parser.add_argument("--cases", nargs="+", choices=names, default=names, metavar="CASE", help=about_cases)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), help="default: all")
    parser.add_argument("--rounds", type=int, default=3, help="samples of each cell; default: 3")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the number of messages and resources")
    parser.add_argument("--before", type=pathlib.Path, metavar="OLDER_BINARY", help="takes turns with this binary")
    parser.add_argument("--profile", action="store_true", help="print the whole machine's profile during each named case")
    parser.add_argument("--update-docs", action="store_true", help="rewrite the tables in tests/bench/cases.md")
    options = parser.parse_args()

    if options.rounds < 1 or options.scale <= 0:
        parser.error("--rounds and --scale must be positive")
    if options.before and not options.before.is_file():
        parser.error(f"--before: there is no file {options.before}")
    if options.before and options.before.resolve() == BINARY.resolve():
        parser.error("--before names the binary under test; to measure the noise, give it a copy")
    if not any(name == OPERATIONS or SYSTEMS[on] in CASES[name].systems for name in options.cases for on in options.systems):
        parser.error("none of these cases runs on these systems")
    return options


def main() -> None:
    options = parse_options()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    binaries = [options.before.resolve(), BINARY] if options.before else [BINARY]
    systems = [SYSTEMS[name] for name in options.systems]
    samples = collect(options, binaries)

    print(report(samples, systems, binaries))
    if options.before and options.rounds > 1:
        print("\nSlower than before:", *slower(samples, binaries[0]) or ["nothing"], sep="\n")
    if options.update_docs:
        section = conditions.captioned(report(samples, systems, [BINARY]), options.rounds, "about 1 s")
        readme.update_pages({"features": section})


if __name__ == "__main__":
    main()
