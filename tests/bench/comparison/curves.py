"""Latency against publish rate: the medians at each rate, and the highest rate that they imply."""

import math
import statistics

from .deployment import Result

P99_LIMIT_MS = 100
# A system with this p99 cannot keep up, and its sample ends early. That distorts the percentiles, so this is far above the limit.
OVERLOAD_MS = 500
# The medians at each rate, in ascending order of rate.
Curve = dict[int, Result]


def medians(samples: list[Result]) -> Result:
    """A sample with a failed call counts as overloaded, however fast its other calls were."""
    rated = [sample | {"p99_ms": max(sample["p99_ms"], OVERLOAD_MS)} if sample["failed_calls"] else sample for sample in samples]
    return {name: statistics.median(sample[name] for sample in rated) for name in rated[0]}


def keeps_up(result: Result) -> bool:
    return result["p99_ms"] < OVERLOAD_MS


def highest_rate(curve: Curve) -> float:
    """The rate at which p99 reaches the limit, on a straight line between two points on logarithmic axes.

    Returns 0 if no rate was under the limit, and infinity if all were.
    """
    rates = list(curve)
    # Noise can make a curve cross the limit several times. The first or the last crossing would then jump when one point moves
    # across the limit. The sorted latencies cross it once, between those two, and a rising curve is unchanged.
    latencies = sorted(result["p99_ms"] for result in curve.values())

    held = sum(latency < P99_LIMIT_MS for latency in latencies)
    if held == 0:
        return 0
    if held == len(rates):
        return math.inf

    below, above = latencies[held - 1 : held + 1]
    lower, upper = rates[held - 1 : held + 1]
    fraction = math.log(P99_LIMIT_MS / below) / math.log(above / below)
    return lower * (upper / lower) ** fraction
