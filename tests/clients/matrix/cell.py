"""One combination of a client, its settings and an event, and what is required of it."""

import math
from dataclasses import dataclass

CLIENTS = ["python", "node5", "node", "go", "java", "rust", "plain"]
# Node.js 6 with `maxStreams: 1`, as the manual recommends.
ONE_STREAM = "node-one-stream"
# 0 is the library's default.
LIMITS = [1, 5, 10, 0]
DEFAULT_LIMIT = 1000
EVENTS = ["none", "close", "rolling-restart", "killed-node", "killed-worker", "resubscribe"]
KILLS = ["killed-node", "killed-worker"]
MODES = ["unordered", "ordered", "exactly-once", "large"]

# The workers set their libraries to this.
ACK_DEADLINE_SECONDS = 10
JOB_SECONDS = 25
ROUNDS = 3
MAX_SLOWDOWN = 1.25


@dataclass(frozen=True)
class Cell:
    event: str
    client: str
    limit: int
    workers: int
    mode: str = "unordered"

    @property
    def name(self) -> str:
        return f"{self.event}.{self.client}.limit-{self.limit or 'default'}.workers-{self.workers}.{self.mode}"

    @property
    def concurrency(self) -> int:
        return (self.limit or DEFAULT_LIMIT) * self.workers

    @property
    def jobs(self) -> int:
        return ROUNDS * self.concurrency

    @property
    def padding_kb(self) -> int:
        """Large messages fill the HTTP/2 windows and socket buffers of a client that has stopped reading."""
        if self.mode != "large":
            return 0
        return 90 if self.limit else 2

    @property
    def ideal_seconds(self) -> int:
        """A killed worker loses one round."""
        return JOB_SECONDS * (ROUNDS + (self.event == "killed-worker"))

    @property
    def max_attempt(self) -> int:
        """While Go stops, it nacks a job that arrives between its last ack and the end of its stream."""
        return 2 if (self.client, self.event) == ("go", "resubscribe") else 1


@dataclass
class Result:
    cell: Cell
    runs: int
    runs_of_busiest_worker: int
    # Jobs that ran several times although no kill interrupted them.
    repeated: int
    max_attempt: int
    dead_letters: int
    # Infinite if some job was never done.
    seconds: float

    @property
    def slowdown(self) -> float:
        return self.seconds / self.cell.ideal_seconds

    @property
    def extra_rounds(self) -> int:
        """Python leaves up to a fifth of its limit unused. Five Node.js 6 streams take jobs that another worker could start."""
        cell = self.cell
        if cell.limit == 1:
            return 0

        if cell.client == "node" and cell.workers > 1:
            return max(math.ceil(self.runs_of_busiest_worker / (cell.limit or DEFAULT_LIMIT)) - ROUNDS, 1)
        return 1 if cell.client == "python" else 0

    def problems(self, is_timed: bool) -> list[str]:
        has_kill = self.cell.event in KILLS
        max_seconds = MAX_SLOWDOWN * self.cell.ideal_seconds + JOB_SECONDS * self.extra_rounds
        found = {
            "repeated": self.repeated > 0,
            "attempts": self.max_attempt > self.cell.max_attempt and not has_kill,
            "dead letters": self.dead_letters > 0,
            "unfinished": math.isinf(self.seconds),
            "slow": is_timed and not has_kill and max_seconds < self.seconds < math.inf,
        }
        return [problem for problem, is_found in found.items() if is_found]

    def is_worse_than(self, other: "Result") -> bool:
        """Times within the allowed slowdown count as equal, as do those within a job's duration of each other."""
        is_slower = self.slowdown > MAX_SLOWDOWN and self.seconds > other.seconds + JOB_SECONDS
        return is_slower or self.repeated > other.repeated or self.dead_letters > other.dead_letters


def all_cells() -> list[Cell]:
    shapes = [(limit, workers, "unordered") for limit in LIMITS for workers in (1, 2)]
    large = [(5, 1, "large"), (0, 1, "large")]
    shapes += [(5, 1, "ordered"), (5, 2, "exactly-once"), *large]

    shapes_of = dict.fromkeys(CLIENTS, shapes) | {ONE_STREAM: [(5, 2, "unordered"), (0, 2, "unordered"), *large]}
    return [Cell(event, client, *shape) for event in EVENTS for client in shapes_of for shape in shapes_of[client]]


def short_cells() -> list[Cell]:
    """Those of CI, which has neither the Java nor the Rust library."""
    return [
        Cell("none", "node", 0, 1),
        Cell("none", "node", 10, 1),
        Cell("none", "python", 10, 2),
        Cell("close", "node", 5, 1, "ordered"),
        Cell("close", "node5", 1, 1),
        Cell("close", "python", 5, 1),
        Cell("close", "plain", 5, 1),
        Cell("rolling-restart", "node", 1, 2),
        Cell("rolling-restart", "node", 5, 2, "exactly-once"),
        Cell("rolling-restart", "go", 5, 1),
        Cell("killed-node", "node", 10, 1),
        Cell("killed-node", "python", 1, 2),
        Cell("killed-worker", "node", 5, 1),
        Cell("resubscribe", "go", 1, 1),
        Cell("resubscribe", "node", 10, 1),
    ]
