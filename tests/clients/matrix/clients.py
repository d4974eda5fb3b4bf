"""The clients that a cell can have, and what the tests must know about each."""

from dataclasses import dataclass

DEFAULT_LIMIT = 1000


@dataclass(frozen=True)
class Client:
    # The memory of one worker.
    mib: int
    # The ack deadline of a stream, unless a cell sets another.
    deadline: int = 60
    # The default number of streams, or None if there is always one.
    streams: int | None = None
    # Whether it sends an ack again after reaching no node.
    retries_acks: bool = True


# Node.js 6 and Go 2 have no number. plain.py and go/worker/standins.go describe the clients that are not Google's libraries.
CLIENTS = {
    "python": Client(mib=55),
    "node5": Client(mib=75, deadline=10, streams=5),
    "node": Client(mib=75, deadline=10, streams=5),
    "go": Client(mib=20, streams=1),
    "go1": Client(mib=20, streams=10),
    "java": Client(mib=110, streams=1),
    "rust": Client(mib=20, retries_acks=False),
    "csharp": Client(mib=20, streams=4),
    "ruby": Client(mib=20, streams=2),
    "plain": Client(mib=55),
    "partial": Client(mib=55),
    "partial-named": Client(mib=55),
}
NODE_JS = ["node5", "node"]
PARTIAL = ["partial", "partial-named"]
GENERATED = ["plain", *PARTIAL]
# Each stream of the Ruby library runs this many jobs at once.
RUBY_THREADS = 8
