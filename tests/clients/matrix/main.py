"""The subscriber matrix: each client works through a backlog of slow jobs while something happens. See README.md."""

import argparse
import itertools
import math
import re
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import fixed
import grid
import rules
import timetable
from cell import BALANCERS, BROKERS, Cell
from deployment import Deployments
from drawing import draw
from pool import Task, run_all
from record import Outcome
from support import BINARY
from timetable import Side

# So many cells of the grid share the restart of their nodes.
GRID_CELLS_TOGETHER = 12
# The first run of a failing cell, and two more.
RUNS_TO_CONFIRM = 3
# The memory of the deployments that cells share.
SHARED_MIB = 1000
# The cells with twins in CI. They end before the grid's cells do, and need no further tool.
SHORT_FIXED_CELLS = 2
SHORT_SEEDS = [10, 46, 113, 117]
COLUMNS = ["jobs", "runs", "repeats", "lost", "dead", "undone", "at once", "seconds"]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("pattern", nargs="?", default="", help="selects the cells whose names match this regular expression")
    add("--short", action="store_true", help="runs the cells of CI, and allows those of the grid any time")
    add("--fixed", action="store_true", help="runs the fixed cells instead of the grid")
    add("--seeds", type=seeds, default=[], metavar="FIRST..END", help="runs random cells instead of the grid; also 7 or 7,12")
    add("--list", action="store_true", help="prints the selected cells instead of running them")
    add("--twin", type=binary, metavar="BINARY", help="runs the twins on this binary")
    add("--beside", type=binary, metavar="BINARY", help="runs the last node from this binary")
    add("--previous", type=binary, metavar="BINARY", help="also runs the grid on this binary, and fails if that does better")
    add("--broker", choices=BROKERS, default=BROKERS[0], help="of the grid")
    add("--balancer", choices=BALANCERS, default=BALANCERS[0], help="of the grid")
    add("--at-once", type=int, default=70, metavar="CELLS")
    add("--memory", type=float, default=8, metavar="GIB", help="runs no more cells at once than are estimated to fit")
    add("--minutes", type=float, default=math.inf, help="starts no further cell after this time, except to confirm a failure")
    return parser.parse_args()


def seeds(text: str) -> list[int]:
    first, is_range, end = text.partition("..")
    return list(range(int(first), int(end))) if is_range else [int(seed) for seed in text.split(",")]


def binary(path: str) -> str:
    if not Path(path).is_file():
        raise argparse.ArgumentTypeError(f"{path} is not a file")
    return str(Path(path).resolve())


def select(options: argparse.Namespace) -> tuple[list[Cell], list[Cell]]:
    """The cells of the grid, and those that have twins."""
    if options.short:
        chosen, twinned = grid.short_cells(), fixed.CELLS[:SHORT_FIXED_CELLS] + [draw(seed) for seed in SHORT_SEEDS]
    else:
        twinned = (fixed.CELLS if options.fixed else []) + [draw(seed) for seed in options.seeds]
        chosen = [] if options.fixed or options.seeds else grid.all_cells()

    chosen = [replace(cell, broker=options.broker, balancer=options.balancer) for cell in chosen]
    is_selected = re.compile(options.pattern).search
    return [cell for cell in chosen if is_selected(cell.name)], [cell for cell in twinned if is_selected(cell.name)]


class Run:
    """Makes the tasks, and prints and counts their results."""

    def __init__(self, options: argparse.Namespace, deployments: Deployments, folder: Path) -> None:
        self.options = options
        self.deployments = deployments
        self.folder = folder
        self.numbers = itertools.count()
        self.results: dict[str, list[str]] = defaultdict(list)
        self.costs: Counter[str] = Counter()
        self.problems: dict[str, list[list[str]]] = defaultdict(list)

    def grid_tasks(self, cells: list[Cell]) -> list[Task]:
        previous = self.options.previous
        sides = [Side("cell", (BINARY, self.options.beside or BINARY))]
        if previous:
            sides.append(Side("previous", (previous, previous)))

        size = max(1, min(GRID_CELLS_TOGETHER, self.options.at_once) // len(sides))

        by_event = [[cell for cell in cells if cell.event == event] for event in grid.EVENTS]
        groups = [alike[first : first + size] for alike in by_event for first in range(0, len(alike), size)]
        return [self.task(group, sides, self.report_grid_cell, lambda *_: True) for group in groups]

    def twin_task(self, cell: Cell) -> Task:
        """A node of another release is a third one, without streams: it would treat them by its own rules."""
        beside = [self.options.beside] if self.options.beside else []
        twin = self.options.twin or BINARY
        sides = [Side("cell", (BINARY, BINARY, *beside)), Side("twin", (twin, twin, *beside), rules.TWIN_LABELS)]
        return self.task([cell], sides, self.report_twins, rules.needs_twin)

    def task(self, cells: list[Cell], sides: list[Side], report: Callable[..., list[Task]], needs_other_sides: Callable) -> Task:
        def run() -> Callable[[], list[Task]]:
            folder = self.folder / f"{next(self.numbers)}-{cells[0].name}"
            try:
                rows = timetable.run_together(cells, sides, self.deployments, folder, needs_other_sides)
            except timetable.Stopped:
                return lambda: []
            except Exception:
                return partial(self.report_error, cells, traceback.format_exc())
            return lambda: [task for cell, row in zip(cells, rows, strict=True) for task in report(cell, folder, *row)]

        return Task(len(cells), timetable.mib(cells, sides), run)

    def report_error(self, cells: list[Cell], error: str) -> list[Task]:
        print(*(cell.name for cell in cells), "could not run:", error, flush=True)
        self.results["errors"] += [cell.name for cell in cells]
        return []

    def report_grid_cell(self, cell: Cell, folder: Path, outcome: Outcome, previous: Outcome | None = None) -> list[Task]:
        problems = grid.problems(cell, outcome, previous, is_timed=not self.options.short)
        costs = grid.costs(cell, outcome)
        self.costs.update(costs)
        print_outcome(cell.name, cell, outcome, ", ".join(problems + [f"cost {name}" for name in costs]))
        if previous:
            self.costs.update(f"{name} on the previous release" for name in grid.costs(cell, previous))
            print_outcome("  the previous release", cell, previous, str(folder) if problems else "")

        self.results["failed" if problems else "passed"].append(cell.name)
        return []

    def report_twins(self, cell: Cell, folder: Path, outcome: Outcome, twin: Outcome) -> list[Task]:
        """Returns the further runs of a cell that has just failed for the first time."""
        verdict = rules.judge(cell, outcome, twin)
        runs = self.problems[cell.name]
        runs.append(verdict.problems)

        remarks = verdict.problems + [f"cost {name}" for name in verdict.costs]
        print_outcome(cell.name + (f" (run {len(runs)})" if len(runs) > 1 else ""), cell, outcome, ", ".join(remarks))
        print_outcome("  its twin", cell, twin, str(folder) if runs[0] else "")

        if len(runs) == 1:
            self.costs.update(verdict.costs)
            if verdict.problems:
                return [self.twin_task(cell) for _ in range(RUNS_TO_CONFIRM - 1)]
            self.results["passed"].append(cell.name)
            shutil.rmtree(folder)
        elif len(runs) == RUNS_TO_CONFIRM:
            problems = rules.confirmed(runs)
            self.results["failed" if problems else "unconfirmed"].append(cell.name)
            if problems:
                print(f"  confirmed: {', '.join(problems)}\n  {cell.source()}", flush=True)
        return []

    def summarize(self, selected: int) -> None:
        results = self.results
        failing = {name: runs for name, runs in self.problems.items() if runs[0]}
        results["failed, and not run again"] = [name for name, runs in failing.items() if len(runs) < RUNS_TO_CONFIRM]
        for kind, names in results.items():
            if names and kind != "passed":
                print(f"{kind}:", *names, sep="\n  ")
        for name, count in sorted(self.costs.items()):
            print(f"{count} with the cost {name}")

        counts = ", ".join(f"{len(results[kind])} {kind}" for kind in ["passed", "failed", "unconfirmed", "errors"])
        print(f"{selected} cells: {counts}")


def print_row(name: str, figures: list, remark: str = "") -> None:
    print(f"{name:64}" + "".join(f"{figure:>8}" for figure in figures), remark, flush=True)


def print_outcome(name: str, cell: Cell, outcome: Outcome, remark: str) -> None:
    faults = [outcome.repeats, outcome.lost_attempts, outcome.dead_letters, outcome.unfinished]
    print_row(name, [len(cell.jobs), outcome.runs, *faults, outcome.at_once, f"{outcome.seconds:.0f}"], remark)


def main() -> None:
    options = parse_arguments()
    chosen, twinned = select(options)
    if not chosen and not twinned:
        sys.exit(f"no cell matches {options.pattern}")
    if options.list:
        print(*(cell.source() for cell in chosen + twinned), sep="\n")
        return

    folder = Path(tempfile.mkdtemp(prefix="landline-matrix-"))
    print(f"The logs are in {folder}, which is kept unless every cell passes.")
    print_row("cell", COLUMNS)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: timetable.stopping.set())

    end = time.monotonic() + 60 * options.minutes
    with closing(Deployments(folder)) as deployments:
        run = Run(options, deployments, folder)
        tasks = run.grid_tasks(chosen) + [run.twin_task(cell) for cell in twinned]
        max_mib = int(options.memory * 1024) - SHARED_MIB
        run_all(tasks, options.at_once, max_mib, lambda: time.monotonic() < end and not timetable.stopping.is_set())

    run.summarize(len(chosen) + len(twinned))
    if run.results["failed"] or run.results["errors"] or timetable.stopping.is_set():
        sys.exit(1)
    if not run.results["unconfirmed"]:
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
