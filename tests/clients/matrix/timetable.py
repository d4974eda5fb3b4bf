"""Runs cells that have one event at one time, each on one or more sides."""

import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from cell import NODE_EVENTS, Cell
from deployment import TRAEFIK_DRAIN_DELAY_SECONDS, Deployment, Deployments, Layout
from record import Outcome
from trial import Trial

T = TypeVar("T")

CONNECT_SECONDS = 5
POLL_SECONDS = 2
# The memory of two nodes, their broker and a load balancer.
DEPLOYMENT_MIB = 150

# Loading a library takes up to a second of CPU time, which the running cells must not lack.
starting = threading.Semaphore(2)
stopping = threading.Event()


class Stopped(Exception):
    pass


@dataclass(frozen=True)
class Side:
    """What a cell runs on: the tested binary, its twin's, or the previous release."""

    name: str
    binaries: tuple[str, ...]
    labels: dict[str, str] = field(default_factory=dict)


def mib(cells: list[Cell], sides: list[Side]) -> int:
    deployments = len({side.binaries for side in sides}) if cells[0].event in NODE_EVENTS else 0
    return deployments * DEPLOYMENT_MIB + len(sides) * sum(cell.mib for cell in cells)


def run_together(
    cells: list[Cell],
    sides: list[Side],
    deployments: Deployments,
    folder: Path,
    needs_other_sides: Callable[[Cell, Outcome], bool] = lambda *_: True,
) -> list[list[Outcome]]:
    """Returns each cell's outcome on each side. The other sides end with the first, if `needs_other_sides` says so."""
    folder.mkdir()
    with ExitStack() as stack:
        with starting:
            sleep_until(0)
            places = {side.binaries: side.name for side in reversed(sides)}
            nodes = {binaries: deploy(cells[0], binaries, deployments, stack, folder / name) for binaries, name in places.items()}

        def start(cell: Cell, side: Side) -> Trial:
            with starting:
                sleep_until(0)
                addresses = nodes[side.binaries].addresses(cell.balancer, cell.is_sticky)
                return Trial(cell, side.labels, nodes[side.binaries], addresses, folder / f"{cell.name}.{side.name}.log", stack)

        rows = [[start(cell, side) for side in sides] for cell in cells]
        follow_timetable([trial for row in rows for trial in row], nodes.values())

        def is_over(first: Trial, *others: Trial) -> bool:
            if not first.is_finished():
                return False
            return not needs_other_sides(first.cell, first.outcome()) or all(other.is_finished() for other in others)

        while not all(is_over(*row) for row in rows):
            sleep_until(time.monotonic() + POLL_SECONDS)
        return [[trial.outcome() for trial in row] for row in rows]


def deploy(cell: Cell, binaries: tuple[str, ...], deployments: Deployments, stack: ExitStack, folder: Path) -> Deployment:
    if cell.event not in NODE_EVENTS:
        return deployments.shared(Layout(cell.broker, binaries, closes_streams=cell.event == "close"))

    drain_delay = TRAEFIK_DRAIN_DELAY_SECONDS if cell.balancer.startswith("traefik") else 0
    return deployments.start(Layout(cell.broker, binaries, drain_delay=drain_delay), stack, folder)


def follow_timetable(trials: list[Trial], deployments: Iterable[Deployment]) -> None:
    """Publishes the jobs and causes the event. Jobs that are due during a restart are published after it."""
    cell = trials[0].cell
    for_each(Trial.prepare, trials)
    sleep_until(time.monotonic() + CONNECT_SECONDS + len(trials) / 10)

    for_each(Trial.begin, sorted(trials, key=lambda trial: len(trial.cell.jobs)))
    started = time.monotonic()

    for moment in sorted({job.at for trial in trials for job in trial.cell.jobs} | {cell.event_at}):
        sleep_until(started + moment)
        if moment > 0:
            for trial in trials:
                trial.publish(moment)

        if moment == cell.event_at:
            for_each(Trial.disturb, trials)
            if cell.event == "killed-node":
                for_each(Deployment.kill_a_node, deployments)
            elif cell.has_outage:
                for_each(Deployment.restart_all_nodes, deployments)
            elif cell.event == "rolling-restart":
                for_each(Deployment.restart_each_node, deployments)

            for trial in trials:
                trial.end_event()


def for_each(action: Callable[[T], None], items: Iterable[T]) -> None:
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(action, items))


def sleep_until(moment: float) -> None:
    if stopping.wait(max(0, moment - time.monotonic())):
        raise Stopped
