"""Runs a Celery worker with Pub/Sub as its broker. With PUBSUB_EMULATOR_HOST set, Kombu does not call Cloud Monitoring."""

import contextlib
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import tool
from celery import Celery, Task

app = Celery("scenarios", broker="gcpubsub://projects/demo")


@app.task(bind=True)
def record(task: Task, name: str, retries: int = 0) -> None:
    if task.request.retries < retries:
        raise task.retry(countdown=0)
    Path(f"{name}.done").touch()


@contextlib.contextmanager
def worker(queue: str) -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-B", __file__, "worker", "--pool=threads", f"--queues={queue}"]) as process:
        try:
            yield
        finally:
            process.kill()


def expect_done(names: set[str]) -> None:
    deadline = time.monotonic() + 300
    while (done := {path.stem for path in Path().glob("*.done")}) < names and time.monotonic() < deadline:
        time.sleep(0.1)
    assert done == names, done ^ names


def tasks() -> None:
    record.apply_async(["elsewhere"], queue="other")
    for number in range(20):
        record.delay(str(number), retries=number % 3)
    with worker("celery"):
        expect_done({str(number) for number in range(20)})
        [reply] = app.control.ping(timeout=60, limit=1)
        assert list(reply.values()) == [{"ok": "pong"}], reply


def purge() -> None:
    record.apply_async(["before"], queue="purged")
    with app.connection_for_write() as connection:
        # Kombu does not wait for a publish to complete, so receive and nack the task to know that it is stored.
        client, name = connection.default_channel.subscriber, "projects/demo/subscriptions/kombu-purged"
        [received] = client.pull(subscription=name, max_messages=1).received_messages
        client.modify_ack_deadline(subscription=name, ack_ids=[received.ack_id], ack_deadline_seconds=0)
        connection.default_channel.queue_purge("purged")
    record.apply_async(["after"], queue="purged")
    with worker("purged"):
        expect_done({"after"})


if __name__ == "__main__":
    if sys.argv[1] == "worker":
        app.worker_main(sys.argv[1:])
    else:
        tool.main(tasks, purge)
