"""Draws a cell from a seed. A change here gives each seed another cell, so fixed.py spells its cells out."""

import math
from dataclasses import replace
from random import Random
from typing import TypeVar

from cell import BALANCERS, BROKERS, EVENTS, Batch, Cell
from clients import CLIENTS, DEFAULT_LIMIT, NODE_JS, PARTIAL

T = TypeVar("T")

# Each table gives the weights of its values. 0 is the library's default.
CLIENT_WEIGHTS = dict.fromkeys(CLIENTS, 2) | {"python": 4, "node": 5, "go": 3, "go1": 3}
CLIENT_WEIGHTS |= dict.fromkeys(["plain", "rust", *PARTIAL], 1)
LIMITS = {0: 5, 1: 3, 2: 2, 3: 2, 5: 3, 10: 3}
STREAMS = {0: 6, 1: 2, 2: 1, 3: 1}
DEADLINES = {0: 4, 10: 1}
WORKERS = {1: 5, 2: 4, 3: 1}
BALANCER_WEIGHTS = dict.fromkeys(BALANCERS, 1) | {"none": 3, "nginx": 2, "traefik": 2}
EVENT_WEIGHTS = dict.fromkeys(EVENTS, 1) | {"none": 2, "rolling-restart": 2}
SIZES = {100: 6, 2000: 2, 30_000: 2, 100_000: 1, 300_000: 1}
# Among these are jobs that outlast an ack deadline, a Traefik stream, and the age limit of a connection.
LONGEST_JOBS = {3: 1, 25: 4, 70: 5, 150: 3, 280: 2, 360: 1}
SHORTER_JOBS = {1: 4, 3: 4, 8: 2, 25: 2, 70: 1, 150: 1}
# The plain client's ack deadline must cover its jobs, and a fault costs several deadlines.
LONGEST_PLAIN_JOB = 70

MAX_JOBS = 2500
MAX_BYTES = 8_000_000
# How much longer than its longest job a cell may take, by `Cell.slow_seconds`.
MAX_EXTRA_SECONDS = 100


class Dice(Random):
    """Uses only `choices`, whose results are the same in every version of Python."""

    def weighted(self, weights: dict[T, int]) -> T:
        return self.choices(list(weights), list(weights.values()))[0]

    def one_of(self, *values: T) -> T:
        return self.choices(values)[0]

    def one_in(self, count: int) -> bool:
        return self.weighted({True: 1, False: count - 1})


def draw(seed: int) -> Cell:
    dice = Dice(seed)
    setup = draw_setup(dice, seed)
    longest = dice.weighted(LONGEST_JOBS)
    if setup.client == "plain":
        longest = min(longest, LONGEST_PLAIN_JOB)
    setup = replace(setup, deadline=draw_deadline(dice, setup.client, longest))

    while True:
        cell = draw_jobs(dice, setup, longest)
        is_small = len(cell.jobs) <= MAX_JOBS and sum(job.size for job in cell.jobs) <= MAX_BYTES
        if is_small and cell.slow_seconds <= longest + MAX_EXTRA_SECONDS:
            return cell


def draw_setup(dice: Dice, seed: int) -> Cell:
    client = dice.weighted(CLIENT_WEIGHTS)
    event = dice.weighted(EVENT_WEIGHTS)
    broker = dice.one_of(*BROKERS)
    balancer = dice.weighted(BALANCER_WEIGHTS)

    return Cell(
        name=f"seed-{seed}.{event}.{client}.{broker}.{balancer}",
        client=client,
        batches=(),
        limit=dice.weighted(LIMITS),
        streams=dice.weighted(STREAMS) if CLIENTS[client].streams else 0,
        # Another worker must finish the jobs of a hung one.
        workers=max(dice.weighted(WORKERS), 2 if event == "hung-worker" else 1),
        has_backlog=dice.one_in(3),
        is_exactly_once=dice.one_in(5),
        broker=broker,
        balancer=balancer,
        is_sticky=broker == "embedded" or balancer == "none" or dice.one_in(2),
        event=event,
    )


def draw_deadline(dice: Dice, client: str, longest: int) -> int:
    if client == "plain":
        return longest + 15
    if client in PARTIAL:
        return dice.one_of(10, 20)
    return 0 if client in NODE_JS else dice.weighted(DEADLINES)


def draw_jobs(dice: Dice, setup: Cell, longest: int) -> Cell:
    """First come jobs that include the longest, then a backlog, and often more jobs while the longest still runs."""
    limit = setup.limit or DEFAULT_LIMIT
    shorter = {seconds: weight for seconds, weight in SHORTER_JOBS.items() if seconds <= longest}
    event_at = 0 if setup.event in ("none", "close") else math.ceil(dice.one_of(0.1, 0.25, 0.5, 0.75) * longest)

    def batch(count: int, seconds: tuple[int, ...], at: int = 0) -> Batch:
        sizes = tuple(dice.weighted(SIZES) for _ in range(dice.one_of(1, 1, 2)))
        gap = 0.3 if count <= 30 and dice.one_in(3) and (at or not setup.has_backlog) else 0
        return Batch(count, seconds, sizes, at, gap)

    def mixed() -> tuple[int, ...]:
        return tuple(dice.weighted(shorter) for _ in range(dice.one_of(1, 2, 3)))

    first_count = dice.one_of(1, math.ceil(limit / 2), limit, limit, limit * setup.workers)
    first = batch(first_count, (longest, *mixed()) if dice.one_in(3) else (longest,))

    backlog_at = math.ceil(first.count * first.gap)
    backlog = batch(dice.one_of(10, 30, limit, 2 * limit, 5 * limit * setup.workers), mixed(), backlog_at)
    if setup.client in PARTIAL:
        backlog = replace(backlog, failing=min(backlog.count, dice.one_of(0, 1, limit - 1, limit)))

    batches: tuple[Batch, ...] = (first, backlog)
    if setup.event in ("hung-worker", "purge") or dice.one_in(2):
        late_at = event_at + 2 if event_at else math.ceil(dice.one_of(0.25, 0.5, 0.9) * longest)
        batches += (batch(dice.one_of(3, 10, 30), mixed(), late_at),)

    ordering_keys = dice.one_of(2, 5, 20) if dice.one_in(6) else 0
    return replace(setup, batches=batches, ordering_keys=ordering_keys, event_at=event_at)
