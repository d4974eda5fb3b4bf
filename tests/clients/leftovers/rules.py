"""The inputs of the run, and the bounds that follow from them and from docs/using/leftovers.md. Times are in seconds."""

import math
from dataclasses import dataclass, field

PUBLISH_INTERVAL = 1
MESSAGE_BYTES = 10_000
# The longest ack deadline that a pod asks for. A lease counts as use, also after the pod's kill.
LEASE = 10
PERIOD = 60
LABELS = {"landline-expire-after": f"{PERIOD // 60}m", "landline-expire-prefix": "pod-"}

PERIOD_AFTER_RESTART = max(PERIOD, 180)
DELETION_DELAY = 60
# From this share of the quota, a node discards what it keeps for undo.
UNDO_SHARE = 0.8

# In the worst case, the node restarts just before it must delete a leftover.
LONGEST_STAY = LEASE + PERIOD + DELETION_DELAY + PERIOD_AFTER_RESTART + DELETION_DELAY
# A message counts once per project, so the oldest leftover determines the usage.
QUOTA_MESSAGES = math.ceil(LONGEST_STAY / PUBLISH_INTERVAL / UNDO_SHARE)
QUOTA_BYTES = QUOTA_MESSAGES * MESSAGE_BYTES
# Enough for the first leftover to fill the quota, and for the nodes to notice it.
MIN_PUBLISHES = QUOTA_MESSAGES + 60 // PUBLISH_INTERVAL


@dataclass
class Restart:
    """Both times are infinite until they have come."""

    began: float = math.inf
    ended: float = math.inf

    def overlaps(self, start: float, end: float) -> bool:
        return self.began <= end and start <= self.ended


@dataclass
class Life:
    """What happened to a subscription. Its deletion lies between `last_listed` and `missed`."""

    created: float
    killed: float = math.inf
    missed: float = math.inf
    last_listed: float = field(init=False)

    def __post_init__(self) -> None:
        self.last_listed = self.created

    def has_survived(self, restart: Restart) -> bool:
        return self.created < restart.began < self.last_listed

    def earliest_deletion(self, restart: Restart) -> float:
        earliest = self.killed + PERIOD
        return max(earliest, restart.began + PERIOD_AFTER_RESTART) if self.has_survived(restart) else earliest

    def latest_deletion(self, restart: Restart) -> float:
        latest = self.killed + LEASE + PERIOD + DELETION_DELAY
        is_spared = self.created < restart.began < latest
        return max(latest, restart.ended + PERIOD_AFTER_RESTART + DELETION_DELAY) if is_spared else latest

    def is_overdue(self, restart: Restart) -> bool:
        return self.last_listed > self.latest_deletion(restart)

    def fault(self, restart: Restart) -> str | None:
        """What is wrong with this life on a topic that has the labels."""
        if self.missed < self.killed:
            return "was deleted while in use"
        if self.missed < (earliest := self.earliest_deletion(restart)) and self.missed < math.inf:
            return f"was deleted {earliest - self.missed:.0f} s before its period ended"
        if self.is_overdue(restart):
            return f"still existed {self.last_listed - self.latest_deletion(restart):.0f} s after it had to be deleted"
        return None
