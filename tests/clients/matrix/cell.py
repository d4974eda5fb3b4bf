"""One combination of a client, its jobs, a deployment and an event."""

import heapq
import math
from dataclasses import MISSING, dataclass, fields
from functools import cached_property

from clients import CLIENTS, DEFAULT_LIMIT, NODE_JS, RUBY_THREADS

BROKERS = ["redis", "postgres", "embedded"]
HTTP_PROXIES = ["nginx", "traefik"]
BALANCERS = ["haproxy", *HTTP_PROXIES, "nginx-tcp", "traefik-tcp", "none"]

# The events in which something fails.
FAULTS = ["killed-node", "killed-worker", "hung-worker"]
# The events that need nodes which no cell with another timetable uses.
NODE_EVENTS = ["rolling-restart", "killed-node"]
EVENTS = ["none", "close", *NODE_EVENTS, "killed-worker", "hung-worker", "resubscribe", "purge"]
# The default of MAX_CONNECTION_AGE_SECONDS, less its jitter and the time before a cell's first job.
CONNECTION_AGE_SECONDS = 260
# Longer than the shortest ack deadline.
OUTAGE_SECONDS = 12
# How long a lease can last after an outage without an extension.
GRACE_SECONDS = 60


@dataclass(frozen=True)
class Batch:
    """Jobs that are published together, `at` seconds after the start, or one by one if there is a `gap`."""

    count: int
    # The jobs take these durations and sizes in turn.
    seconds: tuple[int, ...]
    sizes: tuple[int, ...] = (100,)
    at: int = 0
    gap: float = 0
    # This many jobs at the start of the batch fail at their first attempt. Only the partial clients support that.
    failing: int = 0


@dataclass(frozen=True)
class Job:
    number: int
    seconds: int
    size: int
    at: float
    fails: bool
    key: str


@dataclass(frozen=True)
class Cell:
    name: str
    client: str
    batches: tuple[Batch, ...]
    # For these three, 0 is the library's default.
    limit: int = 0
    streams: int = 0
    deadline: int = 0
    workers: int = 1
    # Whether the first jobs are published before the workers subscribe.
    has_backlog: bool = False
    ordering_keys: int = 0
    is_exactly_once: bool = False
    broker: str = "embedded"
    balancer: str = "none"
    # Whether the balancer keeps a client on one node, as most shipped files do, or uses the nodes in turn.
    is_sticky: bool = True
    event: str = "none"
    event_at: int = 0
    # Whether any lost attempt fails the cell, although its twin may lose more.
    keeps_attempts: bool = False

    def source(self) -> str:
        """The cell as it would be written in fixed.py."""
        changed = [field.name for field in fields(self) if field.default is MISSING or getattr(self, field.name) != field.default]
        return "Cell(" + ", ".join(f"{name}={getattr(self, name)!r}" for name in changed) + ")"

    @cached_property
    def jobs(self) -> list[Job]:
        jobs: list[Job] = []
        for batch in self.batches:
            for index in range(batch.count):
                seconds = batch.seconds[index % len(batch.seconds)]
                size = batch.sizes[index % len(batch.sizes)]
                key = f"key-{len(jobs) % self.ordering_keys}" if self.ordering_keys else ""
                jobs.append(Job(len(jobs), seconds, size, batch.at + index * batch.gap, index < batch.failing, key))
        return jobs

    @property
    def stream_count(self) -> int:
        return self.streams or CLIENTS[self.client].streams or 1

    @property
    def ack_deadline(self) -> int:
        if self.client in NODE_JS and self.is_exactly_once:
            return 60
        return self.deadline or CLIENTS[self.client].deadline

    @property
    def worker_limit(self) -> int:
        """How many jobs a worker is set to run at once. Ruby rounds up each stream's share of the limit."""
        limit = self.limit or DEFAULT_LIMIT
        if self.client == "ruby":
            return min(math.ceil(limit / self.stream_count), RUBY_THREADS) * self.stream_count
        return limit

    @property
    def has_outage(self) -> bool:
        """Whether a worker can reach only one node, so that a restart is an outage. All nodes then restart together."""
        return self.event == "rolling-restart" and (self.broker == "embedded" or self.balancer == "none")

    @property
    def has_reconnects(self) -> bool:
        """Whether streams end while jobs run, through the event, Traefik's limit on their age, or that of a connection."""
        can_age = self.broker != "embedded" and self.slow_seconds > CONNECTION_AGE_SECONDS
        return self.event in ("close", *NODE_EVENTS) or self.balancer == "traefik" or can_age

    @property
    def mib(self) -> int:
        """The memory of the workers. One that runs a thousand jobs can have a thread for each."""
        processes = self.workers + (self.event == "killed-worker")
        return processes * (CLIENTS[self.client].mib + min(len(self.jobs), self.worker_limit) // 40)

    @cached_property
    def slow_seconds(self) -> float:
        """How long the jobs take if one worker gets them all, and uses only 70% of its limit."""
        free_at = [0.0] * max(1, self.worker_limit * 7 // 10)
        key_free_at: dict[str, float] = {}

        for job in sorted(self.jobs, key=lambda job: job.at):
            start = max(heapq.heappop(free_at), job.at, key_free_at.get(job.key, 0))
            end = start + job.seconds + job.fails * self.ack_deadline
            heapq.heappush(free_at, end)
            if job.key:
                key_free_at[job.key] = end
        return max(free_at)

    @property
    def timeout_seconds(self) -> float:
        """A job that is not done by then counts as unfinished. An event can cost the longest job and an ack deadline."""
        longest = max(job.seconds for job in self.jobs)
        lost = 0 if self.event in ("none", "close", "purge") else longest + self.ack_deadline
        lost += self.has_outage * (OUTAGE_SECONDS + GRACE_SECONDS)
        return 1.25 * self.slow_seconds + lost + self.ack_deadline + 60
