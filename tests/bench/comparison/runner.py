"""Runs cases in alternating rounds and stores the samples."""

import dataclasses
import json
import pathlib
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence

from .systems import Systems
from .target import Report, Target, cpu_seconds

# A command line of the load generators, or a function that sends the given number of messages.
Load = str | Callable[[Target, int], Report]


@dataclasses.dataclass
class Case:
    """One cell of a table."""

    row: str
    system: str
    # Equivalent ways to generate the load. The fastest is measured.
    loads: Sequence[Load]
    # 0 to run for the time of one sample.
    messages: int = 0
    tls: bool = False


class Results:
    """Samples by row and system."""

    def __init__(self, path: pathlib.Path, resume: bool = False) -> None:
        self.path = path
        self.rows: dict[str, dict[str, list[Report]]] = json.loads(path.read_text()) if resume else {}

    def add(self, row: str, system: str, sample: Report) -> None:
        self.rows.setdefault(row, {}).setdefault(system, []).append(sample)

    def save(self) -> None:
        self.path.write_text(json.dumps(self.rows))

    def values(self, row: str, system: str, figure: str = "rate") -> list[float]:
        return [sample[figure] for sample in self.rows[row][system]]

    def median(self, row: str, system: str, figure: str = "rate") -> float:
        return statistics.median(self.values(row, system, figure))


def warm_memory() -> None:
    """Fills and frees 1 GiB of page cache.

    A hypervisor may reclaim free memory, and the first system to use it again would pay for the ones after it.
    """
    with tempfile.TemporaryFile(buffering=0) as file:
        file.writelines([bytes(1 << 20)] * 1024)


def sample(target: Target, load: Load, messages: int) -> Report:
    node, broker, start = cpu_seconds(target.server.pid), cpu_seconds(target.broker_pid), time.monotonic()
    report = target.bench(load, messages) if isinstance(load, str) else load(target, messages)
    elapsed = time.monotonic() - start
    node, broker = cpu_seconds(target.server.pid) - node, cpu_seconds(target.broker_pid) - broker
    count = max(messages, report.get("delivered", 0))
    return {
        "load": load if isinstance(load, str) else load.__name__,
        "elapsed": elapsed,
        "rate": report["messages_per_second"],
        "cpu": (node + broker) * 1e6 / count,
        "broker_cpu": broker * 1e6 / count,
        **{name: micros / 1000 for name, micros in report.get("latency_us", {}).items()},
    }


@dataclasses.dataclass
class Runner:
    systems: Systems
    results: Results
    rounds: int
    seconds: float

    def probe(self, target: Target, load: Load) -> tuple[float, int, Load]:
        """The rate of a load, and the number of messages that take one sample's time."""
        messages = 800
        while (found := sample(target, load, messages))["elapsed"] < self.seconds / 5:
            messages *= max(2, round(self.seconds / 4 / found["elapsed"]))
        return found["rate"], 800 * max(1, round(messages * self.seconds / found["elapsed"] / 800)), load

    def calibrate(self, case: Case) -> tuple[int, Load]:
        if case.messages:
            return case.messages, case.loads[0]
        with self.systems.start(case.system, case.tls) as target:
            # The first requests to a server are slow, and would make the samples too short.
            sample(target, case.loads[0], 800)
            return max((self.probe(target, load) for load in case.loads), key=lambda probe: probe[0])[1:]

    def measure(self, cases: Sequence[Case], rounds: int = 0, warm: bool = False) -> None:
        """Measures cases that are compared with each other, unless a resumed run already has them."""
        if all(case.system in self.results.rows.get(case.row, {}) for case in cases):
            return
        plans = [(case, *self.calibrate(case)) for case in cases]
        for _ in range(rounds or self.rounds):
            for case, messages, load in plans:
                with self.systems.start(case.system, case.tls) as target:
                    if warm:
                        warm_memory()
                    found = sample(target, load, messages)
                self.results.add(case.row, case.system, found)
                print(f"{time.strftime('%X')} {case.row}; {case.system}: {found['rate']:,.0f}/s", file=sys.stderr)
        self.results.save()
