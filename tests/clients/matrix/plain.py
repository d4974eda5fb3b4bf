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
from collections.abc import Callable, Iterator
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
                    for received in response.received_messages:
                        self.handlers.submit(self.handle, received)
            self.requests.put(None)
            time.sleep(0.5)

    def open(self) -> Iterator[StreamingPullRequest]:
        first = StreamingPullRequest(subscription=path, client_id=client_id, max_outstanding_messages=int(limit))
        first.stream_ack_deadline_seconds = int(deadline)
        self.requests = queue.Queue()
        self.requests.put(first)
        return iter(self.requests.get, None)

    def handle(self, received: ReceivedMessage) -> None:
        attributes = received.message.attributes
        report(f"run {attributes['job']} {received.delivery_attempt}")
        if "fails" in attributes and received.delivery_attempt == 1:
            report(f"failed {attributes['job']}")
            return

        seconds = int(attributes["seconds"])
        end = time.monotonic() + seconds
        interval = int(deadline) / 2
        is_extended = kind != "plain" and seconds > interval
        while (left := end - time.monotonic()) > 0:
            if is_extended:
                extensions.put(received.ack_id)
            time.sleep(min(left, interval))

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
