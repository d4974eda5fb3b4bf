"""Traffic on the production guide's topic, whose publisher and subscribers can stop and move."""

import contextlib
import threading
import uuid
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor

from google.cloud import pubsub_v1
from release import TIMEOUT_SECONDS, wait_for


class Orders:
    """Identifies a message by its data, because a migration or a partial restore changes its ID."""

    def __init__(self) -> None:
        self.published: dict[bytes, str] = {}
        self.received: list[bytes] = []

    def publish(self, publisher: pubsub_v1.PublisherClient, count: int) -> list[bytes]:
        batch = [uuid.uuid4().hex.encode() for _ in range(count)]
        for data in batch:
            self.published[data] = publisher.publish("projects/shop/topics/orders", data).result(TIMEOUT_SECONDS)
        return batch

    @contextlib.contextmanager
    def publishing(self, publisher: pubsub_v1.PublisherClient) -> Iterator[None]:
        stopping = threading.Event()

        def publish() -> None:
            while not stopping.wait(0.2):
                self.publish(publisher, 1)

        with ThreadPoolExecutor() as executor:
            task = executor.submit(publish)
            try:
                yield
            finally:
                stopping.set()
            task.result()

    @contextlib.contextmanager
    def consuming(self, subscriber: pubsub_v1.SubscriberClient) -> Iterator[None]:
        def receive(message: pubsub_v1.subscriber.message.Message) -> None:
            message.ack()
            self.received.append(message.data)

        stream = subscriber.subscribe("projects/shop/subscriptions/billing", receive, await_callbacks_on_shutdown=True)
        try:
            yield
        finally:
            stream.cancel()
        stream.result(TIMEOUT_SECONDS)

    def wait_for(self, messages: Iterable[bytes]) -> None:
        expected = set(messages)
        wait_for("the orders", lambda: expected <= set(self.received))
