"""Cells that once failed. Each runs with a twin, as a random cell does, and is named after what must hold."""

from cell import Batch, Cell

CELLS = [
    Cell(
        "go-1-continues-after-a-restart",
        "go1",
        (Batch(3, (50,), gap=0.1), Batch(27, (1,), at=1, gap=0.1)),
        limit=3,
        event="rolling-restart",
        event_at=8,
    ),
    Cell(
        "failed-jobs-expire-while-a-long-job-runs",
        "partial-named",
        (Batch(1, (70,)), Batch(48, (4,), at=3, failing=4)),
        limit=5,
        deadline=10,
    ),
    Cell(
        "jobs-leave-a-hung-node-js-behind-nginx",
        "node",
        (Batch(30, (1,), at=7, gap=0.05),),
        workers=2,
        balancer="nginx",
        event="hung-worker",
        event_at=5,
    ),
    Cell(
        "node-js-5-keeps-its-limit-behind-traefik",
        "node5",
        (Batch(2, (150,)), Batch(4, (70,), at=1)),
        limit=2,
        streams=1,
        balancer="traefik",
    ),
    Cell(
        "one-node-js-stream-runs-jobs-once-behind-traefik",
        "node",
        (Batch(10, (145,)), Batch(10, (3,), (30_000,), at=68, gap=0.1)),
        limit=10,
        streams=1,
        balancer="traefik",
    ),
    Cell(
        "five-node-js-streams-run-jobs-once-behind-traefik",
        "node",
        (Batch(10, (100,), (30_000,), gap=0.1), Batch(40, (3,), (30_000,), at=1, gap=0.1)),
        limit=10,
        balancer="traefik",
    ),
    Cell("a-busy-c-sharp-worker-runs-jobs-once", "csharp", (Batch(4, (280,), gap=0.3), Batch(6, (2,), at=2, gap=0.3)), limit=4),
    Cell(
        "a-paused-ruby-stream-runs-jobs-once",
        "ruby",
        (Batch(5, (280, 280, 280, 280, 3)), Batch(40, (2,), at=6)),
        limit=10,
        workers=2,
        has_backlog=True,
    ),
    Cell(
        "jobs-that-wait-for-go-keep-their-attempts",
        "go",
        (Batch(3, (195,), gap=0.1), Batch(9, (1,), at=1, gap=0.1)),
        limit=3,
        streams=3,
        keeps_attempts=True,
    ),
    Cell("jobs-after-a-purge-run-once", "python", (Batch(3, (150,)), Batch(3, (1,), at=7)), limit=3, event="purge", event_at=5),
]
