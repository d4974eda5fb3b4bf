"""Judges a cell by its twin: the same cell on a subscription whose unread messages simply expire."""

from collections.abc import Callable
from dataclasses import dataclass

from cell import FAULTS, HTTP_PROXIES, Cell
from clients import GENERATED, NODE_JS
from record import Outcome

TWIN_LABELS = {"landline-unread": "expire"}
# The default of a dead-letter policy.
MAX_ATTEMPTS = 5
TOO_MANY_AT_ONCE = ("more at once", "over the limit without a fault")


@dataclass(frozen=True)
class Cost:
    """Behavior that would fail a cell, but that the manual states."""

    name: str
    # Where the manual does so, below docs/.
    section: str
    applies_to: Callable[[Cell], bool]
    # Multiplies the jobs that a worker may run at once.
    limit_factor: Callable[[Cell], int] = lambda _: 1
    excuses: tuple[str, ...] = ()


COSTS = [
    Cost(
        "node-js-limit-per-stream",
        "using/flow-control.md#flow-control-and-long-jobs",
        lambda cell: cell.client in NODE_JS and cell.stream_count > 1,
        limit_factor=lambda cell: cell.stream_count,
    ),
    Cost(
        "node-js-limit-after-restart",
        "reference/streams.md#a-workers-limit-after-a-reconnect",
        lambda cell: cell.client in NODE_JS and cell.event in ("rolling-restart", "killed-node"),
        limit_factor=lambda _: 2,
    ),
    Cost(
        "proxy-delivers-after-restart",
        "operating/load-balancers.md#a-restart-can-repeat-nodejs-jobs",
        lambda cell: (
            cell.client == "node" and cell.stream_count > 1 and cell.balancer in HTTP_PROXIES and cell.event == "rolling-restart"
        ),
        excuses=("repeats without a fault",),
    ),
    Cost(
        "limit-after-purge",
        "reference/streams.md#seeks-and-purges",
        lambda cell: cell.client in (*NODE_JS, *GENERATED, "ruby") and cell.event == "purge",
        limit_factor=lambda _: 2,
    ),
    Cost(
        "stream-closes-after-purge",
        "reference/streams.md#seeks-and-purges",
        lambda cell: cell.event == "purge" and cell.has_reconnects,
        excuses=("repeats without a fault",),
    ),
    Cost(
        "unextended-jobs-after-reconnect",
        "reference/streams.md#a-workers-limit-after-a-reconnect",
        lambda cell: cell.client in GENERATED and cell.has_reconnects,
        excuses=TOO_MANY_AT_ONCE,
    ),
    Cost(
        "node-js-unrecognized-on-another-node",
        "reference/streams.md#behind-an-http-proxy",
        lambda cell: cell.client in NODE_JS and cell.balancer in HTTP_PROXIES and not cell.is_sticky and cell.has_reconnects,
        excuses=TOO_MANY_AT_ONCE,
    ),
    # In these two, chance decides how often a job is sent to the hung worker, in the twin too.
    Cost(
        "attempts-at-a-hung-worker",
        "reference/streams.md#when-a-connection-fails",
        lambda cell: cell.event == "hung-worker",
        excuses=("more lost attempts",),
    ),
    Cost(
        "proxy-keeps-a-lost-worker",
        "operating/load-balancers.md#a-lost-worker-can-cause-dead-letters",
        lambda cell: cell.balancer in HTTP_PROXIES and cell.event == "hung-worker",
        excuses=("more dead letters",),
    ),
]


@dataclass(frozen=True)
class Verdict:
    problems: list[str]
    # The names of the costs without which there would be more problems.
    costs: list[str]


def judge(cell: Cell, outcome: Outcome, twin: Outcome) -> Verdict:
    def problems_despite(costs: list[Cost]) -> list[str]:
        limit = cell.worker_limit
        for cost in costs:
            limit *= cost.limit_factor(cell)

        excused = [problem for cost in costs for problem in cost.excuses]
        return [problem for problem in broken_rules(cell, outcome, twin, limit) if problem not in excused]

    costs = [cost for cost in COSTS if cost.applies_to(cell)]
    paid = [cost.name for cost in costs if problems_despite([cost]) != problems_despite([])]
    problems = problems_despite(costs)

    # Two costs can be needed together.
    if not paid and problems != problems_despite([]):
        paid = [cost.name for cost in costs]
    return Verdict(problems, paid)


def broken_rules(cell: Cell, outcome: Outcome, twin: Outcome, limit: int) -> list[str]:
    """Within its limit, a worker that runs more jobs at once than its twin does no harm. A twin sets no time if it
    saved some by dead-lettering jobs or by exceeding that limit.
    """
    has_fault = cell.event in FAULTS
    is_fair = twin.repeats == twin.dead_letters == 0 and twin.at_once <= max(cell.worker_limit, outcome.at_once)
    is_much_later = twin.seconds < min(outcome.seconds - cell.ack_deadline, 0.9 * outcome.seconds)
    # A lost attempt is counted when its job runs, so a job that was dead-lettered instead shows none.
    hidden_attempts = max(0, twin.dead_letters - outcome.dead_letters) * (MAX_ATTEMPTS - 1)

    found = {
        "more repeats": outcome.repeats > twin.repeats,
        "more dead letters": outcome.dead_letters > twin.dead_letters,
        "more lost attempts": outcome.lost_attempts > twin.lost_attempts + hidden_attempts,
        "more unfinished": outcome.unfinished > twin.unfinished,
        "more at once": outcome.at_once > max(twin.at_once, limit),
        "slower": is_fair and is_much_later,
        "repeats without a fault": not has_fault and outcome.repeats > 0,
        "lost attempts": cell.keeps_attempts and outcome.lost_attempts > 0,
        "dead letters without a fault": not has_fault and outcome.dead_letters > 0,
        "over the limit without a fault": not has_fault and outcome.at_once > limit,
        "unfinished without a fault": not has_fault and outcome.unfinished > 0,
    }
    return [problem for problem, is_found in found.items() if is_found]


def needs_twin(cell: Cell, outcome: Outcome) -> bool:
    """Whether a twin that finishes later than the cell could still fail it."""
    faults = [outcome.repeats, outcome.dead_letters, outcome.lost_attempts, outcome.unfinished]
    return any(faults) or outcome.at_once > cell.worker_limit


def confirmed(runs: list[list[str]]) -> list[str]:
    """The problems that every run of a cell had."""
    return [problem for problem in runs[0] if all(problem in run for run in runs)]
