"""Loads that publish or deliver messages, and the programs that they are compared with."""

import concurrent.futures
import dataclasses
import os
import tempfile
import time
from collections.abc import Callable
from typing import Any

import psycopg
from comparison import endpoint
from comparison.systems import MEMORY, NATS_SYNC

from .sample import PROJECT, Run, Sample, output_of

KEY = f"{PROJECT}/locations/global/keyRings/landline/cryptoKeys/default"
SCHEMA = {
    "type": "AVRO",
    "definition": '{"type":"record","name":"Event","fields":[{"name":"id","type":"long"},{"name":"text","type":"string"}]}',
}
DEAD_LETTERS = {"deadLetterPolicy": {"deadLetterTopic": f"{PROJECT}/topics/dead", "maxDeliveryAttempts": 5}}
NACK = "-via=stream -nack"
WORKERS = 4


@dataclasses.dataclass(frozen=True)
class Traffic:
    """Publishes a backlog and, if `consume` is not None, consumes it. It measures the last of these steps.

    `publish` and `consume` are flags of tests/clients/go/features. The word `push` makes an endpoint the consumer.
    """

    messages: int = 200_000
    publish: str = ""
    consume: str | None = "-via=stream"
    topic: dict[str, Any] = dataclasses.field(default_factory=dict)
    subscription: dict[str, Any] = dataclasses.field(default_factory=dict)
    deliveries_per_message: int = 1
    is_encrypted: bool = False

    def __call__(self, run: Run) -> Sample:
        messages = run.sized(self.messages)
        deliveries = messages * self.deliveries_per_message

        with tempfile.TemporaryDirectory() as directory, endpoint.serve() as receiver:
            settings = {"ENCRYPTION_KEYS_FILE": f"{directory}/keys.yaml"} if self.is_encrypted else {}
            for name, value in settings.items():
                output_of([str(run.binary), "encryption-keys", "create", KEY, "--default", f"--set={name}={value}"])

            with run.node(**settings) as node:
                node.target.call("POST", "schemas?schemaId=event", SCHEMA)
                push = {"pushConfig": {"pushEndpoint": receiver.url}} if self.consume == "push" else {}
                node.create(self.topic, self.subscription | push)

                if (consume := self.consume) is None:
                    return node.measure(messages, lambda: node.load("publish", messages, self.publish))

                node.load("publish", messages, self.publish)
                if push:
                    return node.measure(messages, lambda: receiver.get(f"run?requests={messages}") and None)
                return node.measure(deliveries, lambda: node.load("consume", deliveries, consume))


def forwarding(run: Run) -> Sample:
    """From the first delivery until the dead-letter topic's subscriber has the last message."""
    messages = run.sized(10_000)
    with run.node() as node:
        node.create({}, DEAD_LETTERS)
        node.load("publish", messages)

        def fail_and_receive() -> None:
            node.load("consume", 5 * messages, NACK)
            node.load("consume", messages, f"-via=stream -resource={PROJECT}/subscriptions/dead")

        return node.measure(messages, fail_and_receive)


def in_memory(traffic: Traffic) -> Callable[[Run], Sample]:
    """Runs on `memory:`, whichever system's turn it is."""
    return lambda run: traffic(dataclasses.replace(run, system=MEMORY))


def nats_fetch(run: Run) -> Sample:
    """Each worker fetches one message, and waits for the confirmation of its ack."""
    with run.systems.start(NATS_SYNC) as target:
        return Sample(target.bench("fetch --bytes=200 --batch=100", run.sized(5000))["messages_per_second"])


def bare_insert(run: Run) -> Sample:
    """Each worker inserts values of 1 MB into a table that, like the broker's, does not compress them."""
    count = run.sized(200) // WORKERS
    value = os.urandom(1_000_000)

    def insert(connection: psycopg.Connection) -> None:
        for _ in range(count):
            connection.execute("INSERT INTO landline.bare VALUES (%b)", [value], prepare=True)

    # The schema is dropped with the node's store.
    with run.node(), concurrent.futures.ThreadPoolExecutor(WORKERS) as pool:
        assert run.systems.database
        run.systems.database.sql(
            "CREATE TABLE landline.bare (data bytea); ALTER TABLE landline.bare ALTER data SET STORAGE EXTERNAL"
        )
        connections = [psycopg.connect(run.systems.database.url, autocommit=True) for _ in range(WORKERS)]

        started = time.monotonic()
        list(pool.map(insert, connections))
        seconds = time.monotonic() - started

        for connection in connections:
            connection.close()
    return Sample(count * WORKERS / seconds)


def transform(body: str) -> dict[str, Any]:
    """The settings for a function that runs this code and returns its message."""
    code = f"function f(message) {{ {body} return message; }}"
    return {"messageTransforms": [{"javascriptUdf": {"functionName": "f", "code": code}}]}
