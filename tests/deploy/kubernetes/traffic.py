"""Audited traffic from Google's Python client, with its default retries."""

import faulthandler
import os
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from pathlib import Path

import grpc
from google.auth import jwt
from google.cloud import pubsub_v1
from google.pubsub_v1.services.publisher.transports import PublisherGrpcTransport
from google.pubsub_v1.services.subscriber.transports import SubscriberGrpcTransport
from support import http_status, wait_until

Clients = tuple[pubsub_v1.PublisherClient, pubsub_v1.SubscriberClient]
TIMEOUT_SECONDS = 300


def connect(address: str, key: Path | None = None, ordered: bool = False) -> Clients:
    """With a key, the clients use TLS under Google's host name, and trust the `ca.crt` in the key's directory."""
    options = pubsub_v1.types.PublisherOptions(enable_message_ordering=ordered)
    if key is None:
        os.environ["PUBSUB_EMULATOR_HOST"] = address
        clients = pubsub_v1.PublisherClient(publisher_options=options), pubsub_v1.SubscriberClient()
        del os.environ["PUBSUB_EMULATOR_HOST"]
        return clients

    def channel() -> grpc.Channel:
        return PublisherGrpcTransport.create_channel(
            address,
            credentials=jwt.Credentials.from_service_account_file(key, audience="https://pubsub.googleapis.com/"),
            ssl_credentials=grpc.ssl_channel_credentials(key.with_name("ca.crt").read_bytes()),
            options=[("grpc.default_authority", "pubsub.googleapis.com:443")],
        )

    return (
        pubsub_v1.PublisherClient(publisher_options=options, transport=PublisherGrpcTransport(channel=channel())),
        pubsub_v1.SubscriberClient(transport=SubscriberGrpcTransport(channel=channel())),
    )


class Traffic:
    """Publishes and consumes, with exactly-once delivery, for the duration of a `with` block.

    The block fails if a publish fails, the subscriber stops, a confirmed message is never acknowledged, or a message is
    redelivered after its ack was confirmed. An ack may fail when its deadline expires during an outage; see `failed_acks`.
    With `ordered`, all messages have one ordering key, and the block also fails if they arrive in another order.
    """

    def __init__(self, address: str, key: Path | None = None, ordered: bool = False) -> None:
        self.publisher, self.subscriber = connect(address, key, ordered)

        self.address = address
        self.ordered = ordered
        self.topic = f"projects/shop/topics/audit-{uuid.uuid4().hex}"
        self.subscription = self.topic.replace("/topics/", "/subscriptions/")
        self.confirmed: list[bytes] = []
        self.received: list[bytes] = []
        self.published: dict[str, bytes] = {}
        self.acknowledged: dict[str, bytes] = {}
        self.redelivered: list[str] = []
        self.failed_acks: list[BaseException] = []
        self.slowest_publish_seconds = 0.0
        self.stopping = threading.Event()
        self.closed: Future[None] = Future()

    def __enter__(self) -> "Traffic":
        self.create_resources()

        self.stream = self.subscriber.subscribe(self.subscription, self.receive)
        self.publishing = ThreadPoolExecutor().submit(self.publish)
        try:
            self.wait_for_progress()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, error: type | None, *_: object) -> None:
        try:
            if error is None:
                self.audit()
        finally:
            counts = f"{len(self.published)} published, {len(self.acknowledged)} acknowledged"
            print(f"[{counts}, slowest publish {self.slowest_publish_seconds:.1f} s]", end=" ", flush=True)
            self.close()

    def create_resources(self) -> None:
        features = {"enable_exactly_once_delivery": True, "enable_message_ordering": self.ordered}
        self.publisher.create_topic(name=self.topic)
        self.subscriber.create_subscription({"name": self.subscription, "topic": self.topic, **features})

    def close(self) -> None:
        self.stopping.set()
        self.closed.set_result(None)
        self.stream.cancel()
        self.publisher.transport.close()

    def publish(self) -> None:
        while not self.stopping.wait(0.1):
            data = uuid.uuid4().bytes
            started = time.monotonic()
            message_id = self.publisher.publish(self.topic, data, ordering_key="key" if self.ordered else "")
            # The library never completes a publish whose channel is closed between two attempts.
            wait([message_id, self.closed], return_when=FIRST_COMPLETED)

            self.published[message_id.result(timeout=0)] = data
            self.confirmed.append(data)
            self.slowest_publish_seconds = max(self.slowest_publish_seconds, time.monotonic() - started)

    def receive(self, message: pubsub_v1.subscriber.message.Message) -> None:
        def record(ack: Future) -> None:
            if error := ack.exception():
                self.failed_acks.append(error)
            else:
                self.acknowledged[message.message_id] = message.data

        if message.message_id in self.acknowledged:
            self.redelivered.append(message.message_id)
        self.received.append(message.data)
        message.ack_with_response().add_done_callback(record)

    def is_healthy(self) -> bool:
        """Raises the error that ended the publisher or the subscriber."""
        if self.publishing.done():
            self.publishing.result()
        assert not self.stream.done(), f"the subscriber stopped: {self.stream.exception()!r}"
        return True

    def wait_for(self, what: str, condition: Callable[[], bool]) -> None:
        wait_until(lambda: self.is_healthy() and condition(), what, seconds=TIMEOUT_SECONDS)

    def wait_for_progress(self, messages: int = 10) -> None:
        goal = len(self.acknowledged) + messages
        try:
            self.wait_for("more messages", lambda: len(self.acknowledged) >= goal)
        except AssertionError as error:
            # These show whether the Service or the client library has stalled.
            error.add_note(f"HTTP status on a new connection: {http_status(f'http://{self.address}/')}")
            faulthandler.dump_traceback()
            raise

    def audit(self) -> None:
        self.wait_for_progress()
        self.stopping.set()
        self.publishing.result()
        self.check_deliveries()

    def check_deliveries(self) -> None:
        self.wait_for("every message", lambda: self.published.items() <= self.acknowledged.items())
        assert not self.redelivered, f"redelivered after a confirmed ack: {self.redelivered}"
        self.check_order(self.received)

    def check_order(self, received: list[bytes]) -> None:
        """Only the first copy of a message counts, because a retried publish can add another."""
        assert not self.ordered or list(dict.fromkeys(received)) == self.confirmed, "messages arrived out of order"


class TrafficWithBacklog(Traffic):
    """Adds a subscription without a subscriber. At the end, its backlog must have every confirmed message, with its ID."""

    def create_resources(self) -> None:
        super().create_resources()
        self.backlog = f"{self.subscription}-backlog"
        self.subscriber.create_subscription({"name": self.backlog, "topic": self.topic, "ack_deadline_seconds": 600})

    def check_deliveries(self) -> None:
        super().check_deliveries()
        kept: dict[str, bytes] = {}

        def has_all() -> bool:
            response = self.subscriber.pull({"subscription": self.backlog, "max_messages": 1000})
            kept.update((item.message.message_id, item.message.data) for item in response.received_messages)
            return self.published.items() <= kept.items()

        self.wait_for("the whole backlog", has_all)
        repeated = len(self.received) - len(set(self.received))
        print(f"[{len(self.received)} deliveries, {repeated} repeated, {len(kept)} in the backlog]", end=" ", flush=True)
