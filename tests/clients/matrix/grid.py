"""The grid: chosen combinations with three rounds of equal jobs, and what is required of them."""

import math

from cell import FAULTS, Batch, Cell
from clients import DEFAULT_LIMIT, NODE_JS
from record import Outcome
from rules import Cost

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

# Each of these allows a cell a further round.
UNEVEN = Cost(
    "node-js-limit-per-stream",
    "using/flow-control.md#flow-control-and-long-jobs",
    lambda cell: cell.client == "node" and cell.limit != 1 and cell.stream_count > 1 and cell.workers > 1,
)
COSTS = [
    UNEVEN,
    Cost(
        "python-idle-threads",
        "using/flow-control.md#flow-control-and-long-jobs",
        lambda cell: cell.client == "python" and cell.limit != 1,
    ),
    # Node.js runs several messages of a key at once.
    Cost(
        "key-restarts-with-one-message",
        "using/ordering.md#when-a-message-is-redelivered",
        lambda cell: cell.client in NODE_JS and cell.ordering_keys > 0 and cell.event in FAULTS,
    ),
]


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


def max_seconds(cell: Cell, outcome: Outcome) -> float:
    rounds = 1 if any(cost.applies_to(cell) for cost in COSTS) else 0
    if UNEVEN.applies_to(cell):
        rounds = max(rounds, math.ceil(outcome.runs_of_busiest_worker / cell.worker_limit) - ROUNDS)
    return MAX_SLOWDOWN * ideal_seconds(cell) + JOB_SECONDS * rounds


def costs(cell: Cell, outcome: Outcome) -> list[str]:
    """The names of those that explain why a cell was slow."""
    is_slow = outcome.seconds > MAX_SLOWDOWN * ideal_seconds(cell)
    return [cost.name for cost in COSTS if is_slow and cost.applies_to(cell)]


def problems(cell: Cell, outcome: Outcome, previous: Outcome | None, is_timed: bool) -> list[str]:
    has_kill = cell.event in FAULTS
    # While Go stops, it nacks a job that arrives between its last ack and the end of its stream.
    max_attempt = 2 if (cell.client, cell.event) == ("go", "resubscribe") else 1

    found = {
        "repeated": outcome.repeats > 0,
        "attempts": outcome.max_attempt > max_attempt and not has_kill,
        "dead letters": outcome.dead_letters > 0,
        "unfinished": outcome.unfinished > 0,
        "slow": is_timed and not has_kill and max_seconds(cell, outcome) < outcome.seconds < math.inf,
        "worse than the previous release": previous and is_worse(cell, outcome, previous),
    }
    return [problem for problem, is_found in found.items() if is_found]


def is_worse(cell: Cell, outcome: Outcome, other: Outcome) -> bool:
    """Times that the cell is allowed count as equal, as do those within a job's duration of each other."""
    is_slower = outcome.seconds > max(max_seconds(cell, outcome), other.seconds + JOB_SECONDS)
    return is_slower or outcome.repeats > other.repeats or outcome.dead_letters > other.dead_letters
