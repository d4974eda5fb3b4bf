"""Measures the systems in turns at fixed publish rates, and tabulates the results."""

import contextlib
import math
import os
import sys
import time

from servers import Failed

from .curves import Curve, highest_rate, keeps_up, medians
from .deployment import REPLICATED, Deployment, Load, Result, System, deploy
from .many_topics_tables import title
from .markdown import number, table

RATES = [200, 300, 450, 600, 850, 1200, 1700, 2400, 3400, 4800, 6800, 9600, 13600]
# The summary gives latency and CPU time at this rate.
REFERENCE_RATE = 600
# After an overload, a system gets this long to finish its acks.
RECOVERY_SECONDS = 1


def take_turn(system: System, deployment: Deployment, rate: int, seconds: int) -> Result:
    # Otherwise, the kernel would write the dirty pages of a system without sync during this turn.
    os.sync()

    result = deployment.run(rate, seconds)
    if result["lost"]:
        raise Failed(f"{system} lost {result['lost']} deliveries of confirmed publishes at {rate} publishes/s")

    print(
        f"{system}: {rate}/s; p50 {result['p50_ms']:.1f} ms, p99 {result['p99_ms']:.1f} ms;"
        f" {result['servers']:.0f} µs of CPU time per delivery",
        file=sys.stderr,
    )

    if not keeps_up(result):
        time.sleep(RECOVERY_SECONDS)
    return result


def measure(systems: list[System], load: Load, rates: list[int], seconds: int, rounds: int) -> dict[System, Curve]:
    """Each system is deployed once. The rates ascend, so the rate that overloads a system is its last."""
    curves: dict[System, Curve] = {system: {} for system in systems}

    with contextlib.ExitStack() as stack:
        running = {system: stack.enter_context(deploy(system, load)) for system in curves}

        for rate in sorted(set(rates)):
            samples: dict[System, list[Result]] = {system: [] for system in running}
            for _ in range(rounds):
                for system, deployment in running.items():
                    samples[system].append(take_turn(system, deployment, rate, seconds))

            for system, results in samples.items():
                curves[system][rate] = medians(results)
                if not keeps_up(curves[system][rate]):
                    running.pop(system).close()

    return curves


def details(curves: dict[System, Curve]) -> str:
    """A row for each system and rate."""
    columns = {
        "p50 in ms": "p50_ms",
        "p99 in ms": "p99_ms",
        "CPU time per delivery in µs": "servers",
        "Generator's CPU time per delivery in µs": "client",
        "Generator's p99 lag in ms": "late_p99_ms",
    }
    rows = (
        [title(system), f"{rate:,}", *(number(result[name]) for name in columns.values())]
        for system, curve in curves.items()
        for rate, result in curve.items()
    )
    return table(["System", "Publishes per second", *columns], rows)


def rate_cell(curve: Curve) -> str:
    rate = highest_rate(curve)
    if rate == 0:
        return f"under {min(curve):,}"
    if rate == math.inf:
        return f"over {max(curve):,}"
    return number(rate)


def ratio_cell(curve: Curve, reference: Curve | None) -> str:
    """Empty unless both curves cross the limit."""
    if reference is None:
        return ""

    own = highest_rate(curve)
    other = highest_rate(reference)
    if not (0 < own < math.inf and 0 < other < math.inf):
        return ""
    return f"{own / other:#.2g}".rstrip(".")


def reference_cells(curve: Curve) -> list[str]:
    """Empty unless the system kept up at the reference rate."""
    result = curve.get(REFERENCE_RATE)
    if result is None or not keeps_up(result):
        return ["", "", ""]
    return [f"{result['p50_ms']:.1f}", f"{result['p99_ms']:.1f}", number(result["servers"])]


def summary(curves: dict[System, Curve]) -> str:
    """A row for each system."""

    def ratios(system: System) -> list[str]:
        if system.is_nats:
            return ["", ""]
        if system.broker in REPLICATED:
            return [ratio_cell(curves[system], curves.get(System("nats-replicated"))), ""]
        return [ratio_cell(curves[system], curves.get(System(name))) for name in ("nats", "nats-no-sync")]

    head = [
        "System",
        "Publishes per second",
        "Relative to NATS",
        "Relative to NATS without sync",
        f"p50 at {REFERENCE_RATE}/s in ms",
        f"p99 at {REFERENCE_RATE}/s in ms",
        f"CPU time per delivery at {REFERENCE_RATE}/s in µs",
    ]
    rows = ([title(system), rate_cell(curve), *ratios(system), *reference_cells(curve)] for system, curve in curves.items())
    return table(head, rows)
