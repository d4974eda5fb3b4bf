"""The workers of the subscriber matrix that use Python's generated client. Their first argument is the client's name.

`plain` never extends an ack deadline. `partial` extends only the jobs that need it, and retries a failed job by letting it
expire. Both have a UUID as their client ID, as the library does. `partial-named` has another kind of ID.
"""

import os
import queue
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import grpc
from google.api_core.exceptions import GoogleAPICallError, GoogleAPIError
from google.pubsub_v1 import ReceivedMessage, StreamingPullRequest, SubscriberClient
from google.pubsub_v1.services.subscriber.transports import SubscriberGrpcTransport

DEFAULT_LIMIT = 1000


def report(line: str) -> None:
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


def fails(received: ReceivedMessage) -> bool:
    return "fails" in received.message.attributes and received.delivery_attempt == 1


def needs_extensions(received: ReceivedMessage) -> bool:
    is_long = int(received.message.attributes["seconds"]) > int(deadline) / 2
    return kind != "plain" and is_long and not fails(received)


class Receiver:
    """Opens one stream after another until it is stopped."""

    def __init__(self) -> None:
        self.is_stopped = False
        self.requests: queue.Queue[StreamingPullRequest | None] = queue.Queue()
        self.handlers = ThreadPoolExecutor(3 * (int(limit) or DEFAULT_LIMIT))
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self) -> None:
        while not self.is_stopped:
            with suppress(GoogleAPICallError):
                for response in client.streaming_pull(self.open()):
                    self.accept(response.received_messages)
            self.requests.put(None)
            time.sleep(0.5)

    def open(self) -> Iterator[StreamingPullRequest]:
        first = StreamingPullRequest(subscription=path, client_id=client_id, max_outstanding_messages=int(limit))
        first.stream_ack_deadline_seconds = int(deadline)
        self.requests = queue.Queue()
        self.requests.put(first)
        return iter(self.requests.get, None)

    def accept(self, messages: Sequence[ReceivedMessage]) -> None:
        """Extends first: on a busy machine, starting a thousand threads can take longer than an ack deadline."""
        for received in filter(needs_extensions, messages):
            extensions.put(received.ack_id)
        for received in messages:
            self.handlers.submit(self.handle, received)

    def handle(self, received: ReceivedMessage) -> None:
        attributes = received.message.attributes
        report(f"run {attributes['job']} {received.delivery_attempt}")
        if fails(received):
            report(f"failed {attributes['job']}")
            return

        end = time.monotonic() + int(attributes["seconds"])
        while needs_extensions(received) and end - time.monotonic() > int(deadline) / 2:
            time.sleep(int(deadline) / 2)
            extensions.put(received.ack_id)
        time.sleep(max(0, end - time.monotonic()))

        report(f"done {attributes['job']}")
        acks.put(received.ack_id)

    def stop(self) -> None:
        self.is_stopped = True
        self.requests.put(None)
        self.thread.join()
        self.handlers.shutdown()


def send_batches(waiting: queue.Queue[str], send: Callable[..., None]) -> None:
    while True:
        ack_ids = [waiting.get()]
        time.sleep(0.1)
        ack_ids += [waiting.get() for _ in range(waiting.qsize())]

        try:
            send(subscription=path, ack_ids=ack_ids)
        except GoogleAPIError as error:
            print(error, file=sys.stderr)


kind, subscription, limit, _, deadline = sys.argv[1:]
client = SubscriberClient(transport=SubscriberGrpcTransport(channel=grpc.insecure_channel(os.environ["PUBSUB_EMULATOR_HOST"])))
path = client.subscription_path("shop", subscription)
client_id = f"worker-{os.getpid()}" if kind == "partial-named" else str(uuid.uuid4())

acks: queue.Queue[str] = queue.Queue()
extensions: queue.Queue[str] = queue.Queue()
extend = partial(client.modify_ack_deadline, ack_deadline_seconds=2 * int(deadline))
threading.Thread(target=send_batches, args=(acks, client.acknowledge), daemon=True).start()
threading.Thread(target=send_batches, args=(extensions, extend), daemon=True).start()

report("ready")
for command in sys.stdin:
    if command.strip() == "start":
        receiver = Receiver()
    else:
        receiver.stop()
