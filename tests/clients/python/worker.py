"""A worker of the subscriber matrix. matrix/worker.py describes its arguments, commands and output."""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from google.cloud import pubsub_v1
from google.cloud.pubsub_v1.subscriber.message import Message
from google.cloud.pubsub_v1.subscriber.scheduler import ThreadScheduler


def report(line: str) -> None:
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


def handle(message: Message) -> None:
    report(f"run {message.attributes['job']} {message.delivery_attempt}")
    time.sleep(int(message.attributes["seconds"]))
    report(f"done {message.attributes['job']}")
    message.ack()


subscription, limit, _, deadline = sys.argv[1:]
client = pubsub_v1.SubscriberClient()
flow = pubsub_v1.types.FlowControl(max_duration_per_lease_extension=int(deadline))
flow = flow._replace(max_messages=int(limit) or flow.max_messages)

report("ready")
for command in sys.stdin:
    if command.strip() == "start":
        scheduler = ThreadScheduler(ThreadPoolExecutor(flow.max_messages))
        path = client.subscription_path("shop", subscription)
        future = client.subscribe(path, handle, flow, scheduler, await_callbacks_on_shutdown=True)
    else:
        future.cancel()
        future.result()
