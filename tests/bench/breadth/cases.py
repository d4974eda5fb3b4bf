"""Every case, with the case that it is compared with."""

import dataclasses
from collections.abc import Callable

from comparison.systems import BROKERS, POSTGRES, REDIS

from .messages import DEAD_LETTERS, NACK, Traffic, bare_insert, forwarding, in_memory, nats_fetch, transform
from .retention import RetentionChange
from .sample import PROJECT, Run, Sample, output_of


@dataclasses.dataclass(frozen=True)
class Limit:
    """A target for what a message costs. Less is better. A relative limit is a fraction of the cost in release 0.10.0."""

    title: str
    cost: Callable[[Sample], float]
    most: float
    is_relative: bool = False
    systems: tuple[str, ...] = BROKERS


@dataclasses.dataclass(frozen=True)
class Case:
    """The ratio to the plain case is of messages per second or, with `by_cpu`, per second of CPU time. More is better."""

    title: str
    measure: Callable[[Run], Sample]
    plain: str | None = "stream"
    target: float | None = 0.5
    by_cpu: bool = False
    systems: tuple[str, ...] = BROKERS
    # By system. These override `target`.
    own_targets: dict[str, float | None] = dataclasses.field(default_factory=dict)
    limit: Limit | None = None

    def target_on(self, system: str) -> float | None:
        return self.own_targets.get(system, self.target)

    def can_run(self, run: Run) -> bool:
        """An older binary may lack encryption."""
        needs_keys = isinstance(self.measure, Traffic) and self.measure.is_encrypted
        return run.system in self.systems and (not needs_keys or "encryption-keys" in output_of([str(run.binary), "--help"]))


def reference(title: str, measure: Callable[[Run], Sample], systems: tuple[str, ...] = BROKERS) -> Case:
    return Case(title, measure, None, None, systems=systems)


def publishing(title: str, traffic: Traffic, plain: str = "publish", target: float | None = 0.5) -> Case:
    return Case(title, dataclasses.replace(traffic, consume=None), plain, target)


ORDERED = {"enableMessageOrdering": True}
BACKOFF = {"retryPolicy": {"minimumBackoff": "600s", "maximumBackoff": "600s"}}
SCHEMA = {"schemaSettings": {"schema": f"{PROJECT}/schemas/event", "encoding": "JSON"}}
FILTER = {"filter": "attributes:id"}
SINGLY = "-batch=1 -workers=1"
MIXED = "-keys=100 -mixed"
LARGE = "-bytes=1000000 -batch=1"
PULL_ONE = Traffic(5000, consume="-via=grpc -batch=1")
IDENTITY = transform("")
PARSING = transform("const event = JSON.parse(message.data); event.id += 1; message.data = JSON.stringify(event);")

CASES = {
    "stream": reference("StreamingPull; a backlog of 200,000 that was published in batches of 100", Traffic()),
    "short": Case("A backlog of 20,000", Traffic(20_000)),
    "long": Case("A backlog of a million", Traffic(1_000_000)),
    "singly": Case(
        "A backlog that was published one message at a time",
        Traffic(10_000, SINGLY),
        own_targets={REDIS: None},
        limit=Limit("The broker's CPU time", lambda sample: sample.broker_cpu, 0.5, is_relative=True, systems=(REDIS,)),
    ),
    "tens": Case("A backlog that was published in batches of 10", Traffic(50_000, "-batch=10 -workers=1")),
    "one-key-one-stream": Case(
        "One ordering key, one stream", Traffic(100_000, "-keys=1", "-via=stream -workers=1", {}, ORDERED)
    ),
    "one-key": Case("One ordering key, four streams", Traffic(100_000, "-keys=1", subscription=ORDERED), "one-key-one-stream"),
    "keys": Case("100 ordering keys, one in each request", Traffic(100_000, "-keys=100", subscription=ORDERED)),
    "mixed-keys": Case(
        "100 ordering keys in each request", Traffic(100_000, MIXED, subscription=ORDERED), target=None, own_targets={REDIS: 0.25}
    ),
    "many-keys": Case(
        "An ordering key for each message", Traffic(100_000, "-keys=999999 -mixed", subscription=ORDERED), target=None
    ),
    "exactly-once": Case("Exactly-once delivery", Traffic(subscription={"enableExactlyOnceDelivery": True})),
    "retained": Case("Acknowledged messages are retained", Traffic(subscription={"retainAckedMessages": True})),
    "filter": Case("A filter that matches every message", Traffic(subscription=FILTER)),
    "delayed": Case("Delayed delivery, all due", Traffic(subscription={"labels": {"landline-deliver-at": "at"}})),
    "encrypted": Case("Encryption", Traffic(is_encrypted=True)),
    "backoff": Case(
        "Every message is nacked into a backoff", Traffic(100_000, consume=NACK, subscription=BACKOFF), own_targets={REDIS: 0.3}
    ),
    "dead-letters": Case(
        "Deliveries, if every message is nacked until it is dead-lettered",
        Traffic(30_000, consume=NACK, subscription=DEAD_LETTERS, deliveries_per_message=5),
        own_targets={REDIS: 0.2},
    ),
    "forwarding": Case("Messages that fail five times and arrive on the dead-letter topic", forwarding, "dead-letters", None),
    "identity": Case(
        "A subscription's transform only returns each message",
        Traffic(50_000, subscription=IDENTITY),
        target=None,
        limit=Limit("The node's CPU time", lambda sample: sample.node_cpu, 0.5, is_relative=True),
    ),
    "transform": Case(
        "A subscription's transform parses each message", Traffic(50_000, subscription=PARSING), "identity", 0.5, True
    ),
    "pull": Case("Pull in batches of 100", Traffic(100_000, consume="-via=grpc"), target=None),
    "pull-rest": Case("Pull over REST", Traffic(100_000, consume="-via=rest"), "pull", 1 / 1.5, True),
    "pull-gzip": Case("Pull over REST with gzip", Traffic(100_000, consume="-via=rest -gzip"), "pull-rest", None, True),
    "nats-fetch": reference("NATS with fsync: fetch and ack one message; it confirms acks before it writes them", nats_fetch),
    "pull-one-memory": Case("`memory:`, in every column: pull one message and ack it", in_memory(PULL_ONE), "nats-fetch", 1),
    "pull-one": Case("Pull one message and ack it", PULL_ONE, None, None, limit=Limit("Syncs", lambda sample: sample.syncs, 1.2)),
    "pull-one-rest": Case("Pull one message over REST", Traffic(5000, consume="-via=rest -batch=1"), "pull-one"),
    "large": reference("StreamingPull, 1 MB messages", Traffic(200, LARGE)),
    "large-pull": Case("Pull, 1 MB messages", Traffic(200, LARGE, "-via=grpc -batch=1"), "large"),
    "large-rest": Case("Pull over REST, 1 MB messages", Traffic(200, LARGE, "-via=rest -batch=1"), "large-pull"),
    "push": reference("Push", Traffic(50_000, consume="push")),
    "push-singly": Case("Push of a backlog that was published one message at a time", Traffic(10_000, SINGLY, "push"), "push"),
    "push-keys": Case(
        "Push with 100 ordering keys", Traffic(20_000, "-keys=100", "push", {}, ORDERED), "push", own_targets={REDIS: 0.6}
    ),
    "push-mixed-keys": Case("Push with 100 ordering keys in each request", Traffic(20_000, MIXED, "push", {}, ORDERED), "push"),
    "publish": reference("Publish in batches of 100", Traffic(consume=None)),
    "publish-rest": publishing("Publish over REST", Traffic(100_000, "-via=rest"), target=None),
    "publish-keys": publishing("Publish with ordering keys", Traffic(publish=MIXED, subscription=ORDERED)),
    "publish-filter": publishing("Publish to a filter", Traffic(subscription=FILTER)),
    "publish-schema": publishing("Publish with an Avro schema", Traffic(topic=SCHEMA)),
    "publish-encrypted": publishing("Publish with encryption", Traffic(is_encrypted=True)),
    "publish-transform": publishing("Publish through a transform", Traffic(50_000, topic=PARSING), target=None),
    "publish-duplicates": publishing(
        "Publish with duplicate detection", Traffic(50_000, topic={"labels": {"landline-deduplicate-by": "id"}}), target=None
    ),
    "publish-one": reference("Publish one message at a time", Traffic(5000, "-batch=1", None)),
    "publish-one-rest": publishing("Publish one message over REST", Traffic(5000, "-batch=1 -via=rest"), "publish-one"),
    "insert": reference("A bare `INSERT` of 1 MB", bare_insert, (POSTGRES,)),
    "publish-large": publishing("Publish 1 MB", Traffic(200, LARGE), "insert", 2 / 3),
    "publish-large-rest": publishing("Publish 1 MB over REST", Traffic(200, f"{LARGE} -via=rest"), "publish-large", None),
    "retention-few": reference("Subscriptions that follow a change of their topic's retention, of 300", RetentionChange(300)),
    "retention": Case("The same, of 3,000", RetentionChange(3000), "retention-few", 1, True),
}
