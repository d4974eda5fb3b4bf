"""The grid: chosen combinations with three rounds of equal jobs, and what is required of them."""

import math

from cell import FAULTS, Batch, Cell
from clients import DEFAULT_LIMIT
from record import Outcome

CLIENTS = ["python", "node5", "node", "go", "java", "rust", "plain"]
# Node.js 6 with `maxStreams: 1`, as the manual recommends.
ONE_STREAM = "node-one-stream"
# 0 is the library's default.
LIMITS = [1, 5, 10, 0]
EVENTS = ["none", "close", "rolling-restart", "killed-node", "killed-worker", "resubscribe"]

ACK_DEADLINE_SECONDS = 10
JOB_SECONDS = 25
ROUNDS = 3
# In the middle of the second round, and no multiple of an ack deadline.
EVENT_SECONDS = JOB_SECONDS + 8
MAX_SLOWDOWN = 1.25


def combine(event: str, client: str, limit: int, workers: int, mode: str = "unordered") -> Cell:
    """With ordering, there are as many keys as jobs can run at once."""
    concurrency = (limit or DEFAULT_LIMIT) * workers
    # Large messages fill the HTTP/2 windows and socket buffers of a client that has stopped reading.
    large_size = 90_000 if limit else 2000

    return Cell(
        name=f"{event}.{client}.limit-{limit or 'default'}.workers-{workers}.{mode}",
        client="node" if client == ONE_STREAM else client,
        batches=(Batch(ROUNDS * concurrency, (JOB_SECONDS,), (large_size if mode == "large" else 1,)),),
        limit=limit,
        streams=1 if client == ONE_STREAM else 0,
        deadline=JOB_SECONDS + 15 if client == "plain" else ACK_DEADLINE_SECONDS,
        workers=workers,
        ordering_keys=concurrency if mode == "ordered" else 0,
        is_exactly_once=mode == "exactly-once",
        is_sticky=False,
        event=event,
        event_at=EVENT_SECONDS,
    )


def all_cells() -> list[Cell]:
    shapes = [(limit, workers, "unordered") for limit in LIMITS for workers in (1, 2)]
    large = [(5, 1, "large"), (0, 1, "large")]
    shapes += [(5, 1, "ordered"), (5, 2, "exactly-once"), *large]

    shapes_of = dict.fromkeys(CLIENTS, shapes) | {ONE_STREAM: [(5, 2, "unordered"), (0, 2, "unordered"), *large]}
    return [combine(event, client, *shape) for event in EVENTS for client in shapes_of for shape in shapes_of[client]]


def short_cells() -> list[Cell]:
    """Those of CI, which has neither the Java nor the Rust library."""
    return [
        combine("none", "node", 0, 1),
        combine("none", "node", 10, 1),
        combine("none", "python", 10, 2),
        combine("close", "node", 5, 1, "ordered"),
        combine("close", "node5", 1, 1),
        combine("close", "python", 5, 1),
        combine("close", "plain", 5, 1),
        combine("rolling-restart", "node", 1, 2),
        combine("rolling-restart", "node", 5, 2, "exactly-once"),
        combine("rolling-restart", "go", 5, 1),
        combine("killed-node", "node", 10, 1),
        combine("killed-node", "python", 1, 2),
        combine("killed-worker", "node", 5, 1),
        combine("resubscribe", "go", 1, 1),
        combine("resubscribe", "node", 10, 1),
    ]


def ideal_seconds(cell: Cell) -> int:
    """A killed worker loses one round."""
    return JOB_SECONDS * (ROUNDS + (cell.event == "killed-worker"))


def extra_rounds(cell: Cell, outcome: Outcome) -> int:
    """Python leaves up to a fifth of its limit unused. Five Node.js 6 streams take jobs that another worker could start."""
    if cell.limit == 1:
        return 0

    if cell.client == "node" and cell.stream_count > 1 and cell.workers > 1:
        return max(math.ceil(outcome.runs_of_busiest_worker / cell.worker_limit) - ROUNDS, 1)
    return 1 if cell.client == "python" else 0


def problems(cell: Cell, outcome: Outcome, previous: Outcome | None, is_timed: bool) -> list[str]:
    has_kill = cell.event in FAULTS
    max_seconds = MAX_SLOWDOWN * ideal_seconds(cell) + JOB_SECONDS * extra_rounds(cell, outcome)
    # While Go stops, it nacks a job that arrives between its last ack and the end of its stream.
    max_attempt = 2 if (cell.client, cell.event) == ("go", "resubscribe") else 1

    found = {
        "repeated": outcome.repeats > 0,
        "attempts": outcome.max_attempt > max_attempt and not has_kill,
        "dead letters": outcome.dead_letters > 0,
        "unfinished": outcome.unfinished > 0,
        "slow": is_timed and not has_kill and max_seconds < outcome.seconds < math.inf,
        "worse than the previous release": previous and is_worse(cell, outcome, previous),
    }
    return [problem for problem, is_found in found.items() if is_found]


def is_worse(cell: Cell, outcome: Outcome, other: Outcome) -> bool:
    """Times within the allowed slowdown count as equal, as do those within a job's duration of each other."""
    is_slower = outcome.seconds > max(MAX_SLOWDOWN * ideal_seconds(cell), other.seconds + JOB_SECONDS)
    return is_slower or outcome.repeats > other.repeats or outcome.dead_letters > other.dead_letters
