"""The subscriber matrix: each client works through a backlog of slow jobs while something happens. See tests/README.md."""

import argparse
import itertools
import re
import shutil
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from cell import JOB_SECONDS, ROUNDS, Cell, Result, all_cells, short_cells
from deployment import BALANCERS, BROKERS, Deployment
from support import BINARY
from trial import Trial

# In the middle of the second round, and no multiple of an ack deadline.
EVENT_SECONDS = JOB_SECONDS + 8
CLOSE_SECONDS = 20
CONNECT_SECONDS = 5
LIMIT_SECONDS = 2 * ROUNDS * JOB_SECONDS
# A repeated job can start after the last one is done.
QUIET_SECONDS = 3
# Events that need nodes of their own.
NODE_EVENTS = ["close", "rolling-restart", "killed-node"]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pattern", nargs="?", default="", help="selects the cells whose names match this regular expression")
    parser.add_argument("--short", action="store_true", help="runs the cells of CI, and allows any time")
    parser.add_argument("--broker", choices=BROKERS, default=BROKERS[0])
    parser.add_argument("--balancer", choices=BALANCERS, default=BALANCERS[0])
    parser.add_argument("--beside", metavar="BINARY", help="runs the second node from this binary")
    parser.add_argument("--previous", metavar="BINARY", help="also runs each cell on this binary, and fails if that does better")
    parser.add_argument("--at-once", type=int, default=70, metavar="CELLS")
    return parser.parse_args()


def run_together(cells: list[Cell], binaries: list[str], options: argparse.Namespace, folder: Path) -> list[Result]:
    def group(cell: Cell) -> str:
        return cell.event if cell.event in NODE_EVENTS else "steady"

    with ExitStack() as stack, ThreadPoolExecutor(3) as pool:
        deployments = {}
        for name in {group(cell) for cell in cells}:
            settings = {"STREAM_CLOSE_SECONDS": CLOSE_SECONDS} if name == "close" else {}
            deployments[name] = Deployment(stack, folder / name, options.broker, options.balancer, binaries, settings)

        trials = list(pool.map(lambda cell: Trial(cell, deployments[group(cell)], stack), cells))
        for trial in trials:
            trial.subscribe()
        time.sleep(CONNECT_SECONDS + len(trials) / 10)

        list(pool.map(Trial.publish, sorted(trials, key=lambda trial: trial.cell.jobs)))
        started = time.monotonic()
        time.sleep(EVENT_SECONDS)

        for trial in trials:
            trial.disturb()
        if "killed-node" in deployments:
            deployments["killed-node"].kill_a_node()
        if "rolling-restart" in deployments:
            deployments["rolling-restart"].restart_each_node()

        while not all(trial.is_done() for trial in trials) and time.monotonic() < started + LIMIT_SECONDS:
            time.sleep(1)
        time.sleep(QUIET_SECONDS)
        return [trial.result() for trial in trials]


def print_row(name: str, figures: list[object], remark: str = "") -> None:
    print(f"{name:68}" + "".join(f"{figure:>10}" for figure in figures), remark, flush=True)


def print_result(name: str, result: Result, problems: list[str]) -> None:
    runs = [result.cell.jobs, result.runs, result.runs_of_busiest_worker, result.repeated]
    print_row(name, [*runs, result.max_attempt, result.dead_letters, f"{result.slowdown:.2f}"], ", ".join(problems))


def main() -> None:
    options = parse_arguments()
    cells = [cell for cell in (short_cells() if options.short else all_cells()) if re.search(options.pattern, cell.name)]
    if not cells:
        sys.exit(f"no cell matches {options.pattern}")

    folder = Path(tempfile.mkdtemp(prefix="landline-matrix-"))
    print(f"The logs are in {folder}, which is kept if the run fails.")
    print_row("cell", ["jobs", "runs", "busiest", "repeated", "attempt", "dead", "of ideal"])

    failed = 0
    for first in range(0, len(cells), options.at_once):
        batch = cells[first : first + options.at_once]
        results = run_together(batch, [BINARY, options.beside or BINARY], options, folder / str(first))
        earlier = run_together(batch, [options.previous] * 2, options, folder / f"{first}-previous") if options.previous else []

        for result, previous in itertools.zip_longest(results, earlier):
            problems = result.problems(is_timed=not options.short)
            if previous and result.is_worse_than(previous):
                problems.append("worse than the previous release")
            failed += bool(problems)

            print_result(result.cell.name, result, problems)
            if previous:
                print_result("  the previous release", previous, [])

    print(f"{len(cells) - failed} passed, {failed} failed")
    if failed:
        sys.exit(1)
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
