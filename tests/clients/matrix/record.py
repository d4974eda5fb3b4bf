"""What the workers of a cell reported, and the figures that follow from it."""

import math
from collections import Counter, defaultdict
from dataclasses import dataclass

# A library holds its acks for a moment, and on a busy machine for some seconds.
ACK_DELAY_SECONDS = 10


@dataclass(frozen=True)
class Outcome:
    runs: int = 0
    runs_of_busiest_worker: int = 0
    # Further runs of a job, except after one that failed on purpose or that a fault interrupted.
    repeats: int = 0
    max_attempt: int = 0
    # Delivery attempts that did not start a job, counted when a later attempt does.
    lost_attempts: int = 0
    dead_letters: int = 0
    # Jobs that were neither done, dead-lettered nor purged.
    unfinished: int = 0
    # The most jobs that one worker ran at the same time.
    at_once: int = 0
    # Until the last job was done for the first time. Infinite if a job is unfinished.
    seconds: float = 0


class Record:
    """Times are in seconds since the start of the cell."""

    def __init__(self, jobs: int) -> None:
        self.wanted = set(range(jobs))
        self.attempts: dict[int, list[int]] = defaultdict(list)
        self.runs_by_worker: Counter[int] = Counter()
        self.running: dict[int, list[int]] = defaultdict(list)
        self.at_once = 0
        self.first_done: dict[int, float] = {}
        self.ends: list[tuple[int, int, float]] = []
        self.excused: Counter[int] = Counter()
        self.dead_letters: list[int] = []
        self.last_report = 0.0

    def observe(self, worker: int, words: list[str], now: float) -> None:
        self.last_report = now
        match words:
            case ["run", job, attempt]:
                self.attempts[int(job)].append(int(attempt))
                self.runs_by_worker[worker] += 1
                self.running[worker].append(int(job))
                self.at_once = max(self.at_once, len(self.running[worker]))
            case ["done", job]:
                self.running[worker].remove(int(job))
                self.first_done.setdefault(int(job), now)
                self.ends.append((worker, int(job), now))
            case ["failed", job]:
                self.running[worker].remove(int(job))
                self.excused[int(job)] += 1

    def owner_of_oldest_job(self) -> int:
        """Events hit this worker, so that twins lose the same jobs, whichever of their workers was sent them."""
        running = [(job, worker) for worker, jobs in self.running.items() for job in jobs]
        return min(running, default=(0, 0))[1]

    def interrupt(self, worker: int, now: float) -> None:
        """Allows one more run of the jobs that a worker is running, or may not have acknowledged yet."""
        recent = [job for owner, job, at in self.ends if owner == worker and at > now - ACK_DELAY_SECONDS]
        self.excused.update(self.running[worker] + recent)

    def lose(self, worker: int, now: float) -> None:
        self.interrupt(worker, now)
        self.running[worker].clear()

    def lose_acks(self, since: float) -> None:
        """Allows one more run of the jobs whose acks may have been sent since then."""
        self.excused.update(job for _, job, at in self.ends if at > since - ACK_DELAY_SECONDS)

    def purge(self, jobs: set[int]) -> None:
        self.wanted -= jobs

    def is_busy(self) -> bool:
        return any(self.running.values())

    def unfinished(self) -> set[int]:
        return self.wanted.difference(self.first_done, self.dead_letters)

    def outcome(self) -> Outcome:
        unfinished = len(self.unfinished())
        done_at = [at for job, at in self.first_done.items() if job in self.wanted]
        repeats = {job: max(0, len(attempts) - 1 - self.excused[job]) for job, attempts in self.attempts.items()}

        return Outcome(
            runs=self.runs_by_worker.total(),
            runs_of_busiest_worker=max(self.runs_by_worker.values(), default=0),
            repeats=sum(repeats.values()),
            max_attempt=max(map(max, self.attempts.values()), default=0),
            lost_attempts=sum(max(0, max(attempts) - len(attempts)) for attempts in self.attempts.values()),
            dead_letters=len(self.dead_letters),
            unfinished=unfinished,
            at_once=self.at_once,
            seconds=math.inf if unfinished else max(done_at, default=0),
        )
