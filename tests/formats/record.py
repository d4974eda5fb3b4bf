#!/usr/bin/env python3
"""Records what a Landline binary stores, as fixtures that every later version must open.

    tests/formats/record.py BINARY DIRECTORY [STORE]...

Each archive holds a store and `expected.json`, the responses that the binary gave while it wrote that store.
src/tests/formats.rs and tests/integration/brokers/formats.rs open the archives with the clock set to the time of the recording.
The store `backup` is archive-1.backup, restored and backed up again by the binary; tests/integration/recovery/backup.rs opens it.
The stores `init-*` are directories that `landline init` wrote; tests/deploy/test_recorded_init.py uses them.
Never record over an existing archive: add a directory for the new format.
"""

import base64
import json
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from datetime import datetime, timezone
from functools import partial
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))
from support import Node, Postgres, RedisProcess, free_port, wait_until
from support.postgres_server import program

Json = dict[str, Any]
PROJECT = "projects/shop"
KEY = f"{PROJECT}/locations/global/keyRings/landline/cryptoKeys/orders"
EMBEDDED = ["embedded-stopped", "embedded-killed", "embedded-restarted", "embedded-deduplication", "embedded-packed"]
DELAYED = ["embedded-delayed", "redis-delayed", "postgres-delayed"]
RESCHEDULED = ["embedded-rescheduled", "redis-rescheduled"]
UNDO = ["embedded-undo", "redis-undo"]
ENCRYPTED = ["embedded-encrypted", "redis-encrypted", "postgres-encrypted"]
OTHERS = ["embedded-tenants", "embedded-restored", "embedded-moved", "embedded-expiring", "embedded-sealed"]
REDIS_FIELDS = ["redis-overtaken", "redis-in-doubt"]
INIT = {
    "init-host": "host --name pubsub.shop.example",
    "init-host-encrypted": "host --name pubsub.shop.example --encrypt",
    "init-kubernetes-embedded": "kubernetes --namespace queues",
    "init-kubernetes": "kubernetes --namespace queues --image registry.example/landline --service-ip 10.96.0.11"
    " --postgres db1:5432,db2:5433",
}
STORES = [*EMBEDDED, *DELAYED, *RESCHEDULED, *UNDO, *ENCRYPTED, *OTHERS, *REDIS_FIELDS, *INIT]
STORES += ["redis", "redis-cluster", "postgres", "backup", "keys"]
# The ranges that `redis-cli --cluster create` gives to three primaries.
SLOTS = [(0, 5460), (5461, 10922), (10923, 16383)]
REDIS_OPTIONS = ["--appendonly", "no", "--rdbcompression", "no"]
# Lets a node start on such a server.
WITHOUT_FILE = "?persistence=managed"


class Recorder(Node):
    """A server process, and the record of what it confirmed."""

    def __init__(self, binary: str, broker_url: str, **settings: str) -> None:
        super().__init__({"BROKER_URL": broker_url, "LOG": "error", **settings}, command=[binary])
        self.expected: Json = {"messages": {}, "ack_ids": {}, "resources": {}}

    def start(self) -> None:
        super().start()
        wait_until(lambda: self.call("GET", "topics") is not None, "the broker", ignoring=OSError)

    def subscribe(self, name: str, topic: str, **fields: Any) -> None:
        self.call("PUT", f"subscriptions/{name}", {"topic": f"{PROJECT}/topics/{topic}", "ackDeadlineSeconds": 300, **fields})

    def publish(self, topic: str, texts: list[str]) -> None:
        """A message's first letter is its ordering key."""
        messages = [
            {"data": base64.b64encode(text.encode()).decode(), "attributes": {"text": text}, "orderingKey": text[0]}
            for text in texts
        ]
        self.call("POST", f"topics/{topic}:publish", {"messages": messages})

    def pull(self, subscription: str, count: int) -> list[Json]:
        received: list[Json] = []
        # A response may have fewer messages than are available.
        while len(received) < count:
            body = {"maxMessages": count - len(received), "returnImmediately": True}
            pull = partial(self.call, "POST", f"subscriptions/{subscription}:pull", body)
            received += wait_until(pull, "messages", ignoring=OSError)["receivedMessages"]
        return received

    def lease(self, subscription: str, count: int) -> None:
        for received in self.pull(subscription, count):
            self.expected["ack_ids"][f"{subscription}/{received['message']['attributes']['text']}"] = received["ackId"]

    def settle(self, subscription: str, texts: str, deadline: int | None = None) -> None:
        """Acks messages, or modifies their deadline."""
        body = {"ackIds": [self.expected["ack_ids"][f"{subscription}/{text}"] for text in texts.split()]}
        if deadline is None:
            self.call("POST", f"subscriptions/{subscription}:acknowledge", body)
        else:
            self.call("POST", f"subscriptions/{subscription}:modifyAckDeadline", {**body, "ackDeadlineSeconds": deadline})


def create_resources(node: Recorder) -> None:
    fields = [{"name": "id", "type": "long"}]
    revisions = [fields, [*fields, {"name": "note", "type": "string", "default": ""}]]
    first, second = ({"type": "AVRO", "definition": json.dumps({"type": "record", "name": "R", "fields": f})} for f in revisions)
    node.call("POST", "schemas?schemaId=avro", first)
    node.call("POST", "schemas/avro:commit", {"schema": {"name": f"{PROJECT}/schemas/avro", **second}})
    proto = 'syntax = "proto3"; message R { int64 id = 1; }'
    node.call("POST", "schemas?schemaId=proto", {"type": "PROTOCOL_BUFFER", "definition": proto})
    for schema in ("avro", "proto"):
        node.call("PUT", f"topics/{schema}", {"schemaSettings": {"schema": f"{PROJECT}/schemas/{schema}", "encoding": "JSON"}})
    transforms = [{"javascriptUdf": {"functionName": "f", "code": "function f(message) { return message; }"}}]
    regions = {"allowedPersistenceRegions": ["europe-west1"]}
    node.call("PUT", "topics/idle", {"labels": {"team": "a"}, "messageTransforms": transforms, "messageStoragePolicy": regions})
    node.call("PUT", "topics/history", {"messageRetentionDuration": "86400s"})
    for topic in ("orders", "dead", "bulk", "deleted"):
        node.call("PUT", f"topics/{topic}", {})
    for name in ("witness", "backlog", "leased", "replayed", "purged", "detached"):
        node.subscribe(name, "orders")
    node.subscribe("once", "orders", enableExactlyOnceDelivery=True)
    node.subscribe("ordered", "orders", enableMessageOrdering=True)
    node.subscribe("backoff", "orders", retryPolicy={"minimumBackoff": "200s", "maximumBackoff": "600s"})
    node.subscribe("filtered", "orders", filter='hasPrefix(attributes.text, "b")')
    node.subscribe("retained", "orders", retainAckedMessages=True, messageRetentionDuration="7200s")
    node.subscribe("failing", "orders", deadLetterPolicy={"deadLetterTopic": f"{PROJECT}/topics/dead", "maxDeliveryAttempts": 5})
    node.subscribe("dead", "dead", expirationPolicy={})
    node.subscribe("bulk", "bulk")
    node.subscribe("orphan", "deleted")
    token = {"serviceAccountEmail": "push@example.com", "audience": "shop"}
    push = {"pushEndpoint": "https://push.example.com/", "oidcToken": token, "noWrapper": {"writeMetadata": True}}
    node.subscribe("push", "idle", pushConfig=push, labels={"team": "b"}, messageTransforms=transforms)
    for resource, role in (("topics/orders", "publisher"), ("subscriptions/backlog", "subscriber")):
        binding = {"role": f"roles/pubsub.{role}", "members": ["serviceAccount:app@example.com"]}
        node.call("POST", f"{resource}:setIamPolicy", {"policy": {"bindings": [binding]}})
    node.expected["jwks"] = node.call("GET", "/.well-known/jwks.json")


def publish_messages(node: Recorder) -> None:
    node.publish("orders", ["a1", "b1", "a2", "b2"])
    node.lease("replayed", 4)
    node.settle("replayed", "a1 b2")
    node.call("PUT", "snapshots/before", {"subscription": f"{PROJECT}/subscriptions/replayed", "labels": {"why": "deploy"}})
    time.sleep(0.05)
    node.call("POST", "subscriptions/purged:seek", {"time": datetime.now(timezone.utc).isoformat()})
    time.sleep(0.05)
    node.publish("orders", ["a3", "c1"])
    node.publish("history", ["h1", "h2"])
    node.publish("deleted", ["o1"])
    # More than one block of the embedded index.
    for start in (0, 550):
        node.publish("bulk", [f"n{number:04}" for number in range(start, start + 550)])
    for received in node.pull("witness", 6):
        node.expected["messages"][received["message"]["attributes"]["text"]] = received["message"]
    node.lease("leased", 4)


def consume_messages(node: Recorder) -> None:
    node.settle("leased", "a1")
    node.settle("leased", "b2", 600)
    node.lease("once", 3)
    node.expected["ack_ids"]["once/superseded"] = node.expected["ack_ids"]["once/a2"]
    node.settle("once", "a2", 0)
    node.lease("once", 4)
    node.settle("once", "a1 a2 a3 c1")
    node.lease("ordered", 1)
    node.lease("ordered", 3)
    node.settle("ordered", "c1")
    node.settle("ordered", "b1", 0)
    node.lease("backoff", 2)
    node.settle("backoff", "a1 b1", 0)
    node.lease("retained", 6)
    node.settle("retained", "a1 b1 a2 b2 a3")
    node.lease("replayed", 2)
    node.settle("replayed", "b1 a2 a3 c1")
    # a1 becomes a dead letter, b1 is on its last attempt, and a2 has failed twice.
    node.lease("failing", 6)
    node.settle("failing", "b2 a3 c1")
    for texts in ("a1 b1 a2", "a1 b1", "a1 b1", "a1 b1"):
        node.settle("failing", texts, 0)
        node.lease("failing", len(texts.split()))
    node.settle("failing", "a1 a2", 0)
    node.lease("dead", 1)
    node.settle("dead", "a1", 0)
    received = [message["ackId"] for message in node.pull("bulk", 1000)]
    node.call("POST", "subscriptions/bulk:acknowledge", {"ackIds": [ack for n, ack in enumerate(received) if n % 400]})
    node.call("POST", "subscriptions/detached:detach", {})
    node.call("DELETE", "subscriptions/witness")
    node.call("DELETE", "topics/deleted")
    lists = ["topics", "subscriptions", "snapshots", "schemas?view=FULL", "schemas/avro:listRevisions?view=FULL"]
    for path in (*lists, "topics/orders/subscriptions", "topics/orders:getIamPolicy", "subscriptions/backlog:getIamPolicy"):
        node.expected["resources"][path] = node.call("GET", path)


def fill_outbox(database: Postgres, node: Recorder) -> None:
    """Kills the node, and leaves one outbox row that is published, one rejected and one pending."""
    node.call("PUT", "topics/outbox", {})
    node.subscribe("outbox", "outbox")

    def publish(topic: str, text: str) -> None:
        database.sql(f"SELECT landline.publish('{PROJECT}/topics/{topic}', '{text}', jsonb_build_object('text', '{text}'))")

    publish("outbox", "published")
    publish("missing", "rejected")
    wait_until(lambda: database.sql("SELECT count(*) FROM landline.outbox") == "0", "an empty outbox")
    for path in ("topics", "subscriptions"):
        node.expected["resources"][path] = node.call("GET", path)
    node.stop(signal.SIGKILL)
    publish("outbox", "pending")


def dump_postgres(database: Postgres, work: Path) -> None:
    dump = subprocess.check_output([program("pg_dump"), "--schema=landline", "--no-owner", database.url], text=True)
    # Earlier versions of psql do not know these commands.
    (work / "dump.sql").write_text(re.sub(r"(?m)^\\(un)?restrict .*\n", "", dump))


def record_backup(binary: str, work: Path) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        broker = f"--set=BROKER_URL=embedded:{scratch}/data"
        subprocess.run([binary, "restore", broker, Path(__file__).with_name("archive-1.backup")], check=True)
        subprocess.run([binary, "backup", broker, "--out", work / "archive"], check=True)


def record_deduplication(node: Recorder) -> None:
    """Leaves keys in a page in the log, in the checkpoint, and in records after the checkpoint."""

    def publish(keys: range) -> list[str]:
        messages = [{"attributes": {"text": str(key)}} for key in keys]
        return node.call("POST", "topics/orders:publish", {"messages": messages})["messageIds"]

    node.call("PUT", "topics/orders", {"labels": {"landline-deduplicate-by": "text"}})
    ids = publish(range(600))
    node.stop(signal.SIGTERM)
    node.start()
    ids += publish(range(600, 602))
    node.subscribe("backlog", "orders")
    node.expected["message_ids"] = ids + publish(range(601, 604))[1:]


def record_delayed(node: Recorder) -> None:
    """Leaves waiting messages in a checkpoint and in the records after it. Even ones are due in 100 s, and odd ones in 200."""
    node.call("PUT", "topics/later", {})
    node.subscribe("delayed", "later", enableMessageOrdering=True, labels={"landline-deliver-at": "at"})
    start = int(time.time())
    for first in range(0, 6000, 500):
        messages: list[Json] = [
            {"attributes": {"text": f"n{number:04}", "at": str(start + 100 + number % 2 * 100)}}
            for number in range(first, first + 500)
        ]
        # The second has no time of its own.
        messages.append({"attributes": {"text": f"k{first:04}", "at": str(start + 200)}, "orderingKey": f"k{first}"})
        messages.append({"attributes": {"text": f"l{first:04}"}, "orderingKey": f"k{first}"})
        node.call("POST", "topics/later:publish", {"messages": messages})
        assert not node.call("POST", "subscriptions/delayed:pull", {"maxMessages": 1000, "returnImmediately": True})
        if first == 4500:
            node.stop(signal.SIGTERM)
            node.start()


def record_rescheduled(node: Recorder) -> None:
    """Leaves one subscription after a replay by delivery time, and one whose label was removed. Takes a minute."""
    node.call("PUT", "topics/later", {})
    for name in ("replayed", "released"):
        node.subscribe(name, "later", labels={"landline-deliver-at": "at"}, messageRetentionDuration="600s")

    start = int(time.time())
    messages = [{"attributes": {"text": "now"}}, {"attributes": {"text": "later", "at": str(start + 3600)}}]
    node.call("POST", "topics/later:publish", {"messages": messages})
    node.call("POST", "subscriptions/released:pull", {"maxMessages": 2})

    # A seek to the last minute would be a purge.
    time.sleep(66)
    node.call("POST", "subscriptions/replayed:seek", {"time": datetime.fromtimestamp(start + 5, timezone.utc).isoformat()})
    node.call("PATCH", "subscriptions/released", {"subscription": {}, "updateMask": "labels"})


def record_tenants(node: Recorder) -> None:
    """Enough filtered subscriptions for the embedded log to list recipients."""
    node.call("PUT", "topics/tenants", {})
    node.subscribe("all", "tenants")
    for tenant in range(20):
        node.subscribe(f"tenant{tenant}", "tenants", filter=f'attributes.text = "t{tenant}"')
    node.publish("tenants", ["t1", "t2"])


def record_undo(node: Recorder) -> None:
    """Leaves closed snapshots in a checkpoint and in the records after it, and the record of a deleted topic."""
    node.call("PUT", "topics/orders", {})
    for name in ("deleted", "purged"):
        node.subscribe(name, "orders")
    node.publish("orders", ["a1", "a2"])
    node.call("DELETE", "subscriptions/deleted")
    node.stop(signal.SIGTERM)
    node.start()

    node.publish("orders", ["a3"])
    node.call("POST", "subscriptions/purged:seek", {"time": "2100-01-01T00:00:00Z"})
    node.publish("orders", ["a4"])
    node.call("DELETE", "topics/orders")


def record_expiring(node: Recorder) -> None:
    """Leaves a topic with the field `expiry`."""
    node.call("PUT", "topics/events", {"labels": {"landline-expire-after": "10m", "landline-expire-prefix": "pod-"}})


def record_overtaken(node: Recorder) -> None:
    """Leaves a key whose first message was delivered again, and acknowledged, after its second."""
    node.call("PUT", "topics/orders", {})
    node.subscribe("ordered", "orders", enableMessageOrdering=True)
    node.publish("orders", ["a1", "a2"])
    node.lease("ordered", 2)
    node.settle("ordered", "a1", 0)
    node.lease("ordered", 1)
    node.settle("ordered", "a1")


def record_in_doubt(node: Recorder, redis: RedisProcess) -> None:
    """Kills the node after it has kept an expired lease for 20 seconds, because it could not renew the record `pulse`."""
    node.call("PUT", "topics/orders", {})
    node.subscribe("leased", "orders", ackDeadlineSeconds=10)
    node.publish("orders", ["a1"])
    node.lease("leased", 1)
    queue = redis.ask("KEYS", "gcp.sub.*:cx").split()[2].removesuffix(":cx")

    def has_doubted() -> bool:
        times = re.search(r"(\d+) (\d+)", redis.ask("HGET", queue, "od"))
        return times is not None and int(times[2]) - int(times[1]) >= 20_000

    assert redis.ask("ACL", "SETUSER", "default", "resetkeys", "~gcp.sub.*", "~gcp.topic.*").startswith("+OK")
    wait_until(has_doubted, "20 seconds of doubt")
    node.stop(signal.SIGKILL)


def record_encrypted(binary: str, node: Recorder, work: Path) -> None:
    """Leaves a message in plain text, and one for each of three versions of a key. The first version is destroyed."""
    node.settings["ENCRYPTION_KEYS_FILE"] = str(work / "encryption-keys.yaml")

    def change_key(command: str, *options: str) -> None:
        node.stop(signal.SIGTERM)
        file = f"--set=ENCRYPTION_KEYS_FILE={node.settings['ENCRYPTION_KEYS_FILE']}"
        subprocess.run([binary, "encryption-keys", command, KEY, file, *options], check=True)
        node.start()

    node.call("PUT", "topics/orders", {})
    for name in ("witness", "backlog"):
        node.subscribe(name, "orders")
    node.publish("orders", ["plain"])

    change_key("create", "--project=shop")
    node.call("PATCH", "topics/orders", {"topic": {"kmsKeyName": KEY}, "updateMask": "kmsKeyName"})
    node.publish("orders", ["version1"])
    for text in ("version2", "version3"):
        change_key("rotate")
        node.publish("orders", [text])

    for received in node.pull("witness", 4):
        node.expected["messages"][received["message"]["attributes"]["text"]] = received["message"]
    node.call("DELETE", "subscriptions/witness")
    help_text = subprocess.run([binary, "encryption-keys", "destroy", "--help"], capture_output=True, text=True, check=True)
    change_key("destroy", "--version=1", "--yes", *["--offline"] * ("--offline" in help_text.stdout))


def record_sealed(binary: str, work: Path) -> None:
    """Leaves the directory `source`, which `landline move` has sealed, and its data in the directory `data`."""
    node = Recorder(binary, f"embedded:{work / 'source'}")
    try:
        node.call("PUT", "topics/orders", {})
        node.subscribe("backlog", "orders")
        node.publish("orders", ["a1", "a2"])
    finally:
        node.stop(signal.SIGTERM)

    settings = [f"--set=MOVE_FROM={work / 'source'}", f"--set=BROKER_URL=embedded:{work / 'data'}"]
    subprocess.run([binary, "move", *settings], check=True)
    (work / "expected.json").write_text(json.dumps({**node.expected, "now_ms": time.time_ns() // 1_000_000}, indent=1))


def move_backlog(node: Recorder) -> None:
    """Leaves a snapshot and a subscription with the field `sources`."""
    node.call("PUT", "snapshots/moving", {"subscription": f"{PROJECT}/subscriptions/first"})
    node.subscribe("moved", "orders")
    node.call("POST", "subscriptions/moved:seek", {"snapshot": f"{PROJECT}/snapshots/moving"})


def record_restored(binary: str, store: str, work: Path) -> None:
    """Leaves messages that a partial restore has stored once for two of three subscriptions."""
    with tempfile.TemporaryDirectory() as scratch:
        password = Path(scratch, "password")
        password.write_text("correct horse battery")
        admin = f"127.0.0.1:{free_port()}"
        online = [f"--admin={admin}", f"--password-file={password}"]

        node = Recorder(binary, f"embedded:{work / 'data'}", ADMIN_ADDRESS=admin, ADMIN_PASSWORD_FILE=str(password))
        try:
            node.call("PUT", "topics/orders", {"messageRetentionDuration": "86400s"})
            for name in ("first", "second"):
                node.subscribe(name, "orders")
            node.publish("orders", ["a1", "a2"])
            subprocess.run([binary, "backup", f"--out={scratch}/archive", *online], check=True)

            for path in ("subscriptions/first", "subscriptions/second", "topics/orders"):
                node.call("DELETE", path)
            subprocess.run([binary, "restore", f"{scratch}/archive", "--only=shop/orders", *online], check=True)
            node.subscribe("other", "orders")
            if store == "embedded-moved":
                move_backlog(node)
        finally:
            node.stop(signal.SIGKILL)
    (work / "expected.json").write_text(json.dumps({**node.expected, "now_ms": time.time_ns() // 1_000_000}, indent=1))


def record_broker(binary: str, store: str, work: Path) -> None:
    with ExitStack() as cleanup:
        scratch = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        url = f"embedded:{work / 'data'}"
        if store.startswith("redis"):
            redis = RedisProcess(scratch, REDIS_OPTIONS)
            cleanup.callback(redis.kill)
            url = f"redis://127.0.0.1:{redis.port}{WITHOUT_FILE}"
        elif store.startswith("postgres"):
            database = Postgres(free_port(), scratch / "postgres.log")
            cleanup.callback(database.kill)
            url = database.url
        node = Recorder(binary, url, UNDO_WINDOW="1d") if store in UNDO else Recorder(binary, url)
        cleanup.callback(node.stop, signal.SIGTERM if store == "embedded-stopped" else signal.SIGKILL)
        if store == "embedded-deduplication":
            record_deduplication(node)
        elif store == "embedded-tenants":
            record_tenants(node)
        elif store == "embedded-expiring":
            record_expiring(node)
        elif store == "redis-overtaken":
            record_overtaken(node)
        elif store == "redis-in-doubt":
            record_in_doubt(node, redis)
        elif store in UNDO:
            record_undo(node)
        elif store in ENCRYPTED:
            record_encrypted(binary, node, work)
        elif store in DELAYED:
            record_delayed(node)
        elif store in RESCHEDULED:
            record_rescheduled(node)
        else:
            create_resources(node)
            publish_messages(node)
            if store == "embedded-restarted":
                node.stop(signal.SIGTERM)
                node.start()
            consume_messages(node)
        if store == "postgres":
            fill_outbox(database, node)
        if store.startswith("redis"):
            if store not in REDIS_FIELDS + ENCRYPTED:
                time.sleep(8)  # for compaction
            node.stop(signal.SIGKILL)
            assert redis.ask("SAVE").startswith("+OK")
            shutil.copy(redis.folder / "dump.rdb", work)
        elif store.startswith("postgres"):
            dump_postgres(database, work)
    (work / "expected.json").write_text(json.dumps({**node.expected, "now_ms": time.time_ns() // 1_000_000}, indent=1))


def start_cluster(cleanup: ExitStack) -> list[RedisProcess]:
    scratch = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
    shards: list[RedisProcess] = []
    for first, last in SLOTS:
        bus_port = str(free_port())
        shard = RedisProcess(scratch, [*REDIS_OPTIONS, "--cluster-enabled", "yes", "--cluster-port", bus_port])
        cleanup.callback(shard.kill)
        shard.ask("CLUSTER", "ADDSLOTSRANGE", str(first), str(last))
        for other in shards:
            other.ask("CLUSTER", "MEET", "127.0.0.1", str(shard.port), bus_port)
        shards.append(shard)

    wait_until(lambda: all("cluster_state:ok" in shard.ask("CLUSTER", "INFO") for shard in shards), "the cluster")
    return shards


def record_cluster(binary: str, work: Path) -> None:
    """One dump for each range of SLOTS. Every subscription is in its topic's slot, except `spread`."""
    with ExitStack() as cleanup:
        shards = start_cluster(cleanup)
        node = Recorder(binary, "redis+cluster://" + ",".join(f"127.0.0.1:{shard.port}" for shard in shards) + WITHOUT_FILE)
        cleanup.callback(node.stop, signal.SIGKILL)

        create_resources(node)
        node.call("PATCH", "topics/orders", {"topic": {"labels": {"landline-placement": "spread"}}, "updateMask": "labels"})
        node.subscribe("spread", "orders")
        publish_messages(node)
        consume_messages(node)
        time.sleep(8)  # for compaction
        node.stop(signal.SIGKILL)

        for number, shard in enumerate(shards):
            assert shard.ask("SAVE").startswith("+OK")
            shutil.copy(shard.folder / "dump.rdb", work / f"shard-{number}.rdb")
    (work / "expected.json").write_text(json.dumps({**node.expected, "now_ms": time.time_ns() // 1_000_000}, indent=1))


def record_packed(binary: str, work: Path) -> None:
    """Enough messages behind one key, and in backoff, for the embedded broker to pack the last of them."""
    node = Recorder(binary, f"embedded:{work / 'data'}")
    try:
        node.call("PUT", "topics/long", {})
        node.subscribe("ordered", "long", enableMessageOrdering=True)
        node.subscribe("backoff", "long", retryPolicy={"minimumBackoff": "200s", "maximumBackoff": "200s"})
        for start in range(0, 10_500, 500):
            node.publish("long", [f"n{number:05}" for number in range(start, start + 500)])
            ack_ids = [received["ackId"] for received in node.pull("backoff", 500)]
            node.call("POST", "subscriptions/backoff:modifyAckDeadline", {"ackIds": ack_ids, "ackDeadlineSeconds": 0})
        node.publish("long", ["other"])
        node.lease("ordered", 1)
        node.lease("ordered", 1)
    finally:
        node.stop(signal.SIGTERM)
    (work / "expected.json").write_text(json.dumps({**node.expected, "now_ms": time.time_ns() // 1_000_000}, indent=1))


def main() -> None:
    if len(sys.argv) < 3 or not set(sys.argv[3:]) <= set(STORES):
        sys.exit(f"{__doc__}\nStores: {', '.join(STORES)}")
    binary, directory = sys.argv[1], Path(sys.argv[2])
    directory.mkdir(exist_ok=True)
    for store in sys.argv[3:] or STORES:
        archive = directory / f"{store}.tar.gz"
        if archive.exists():
            sys.exit(f"{archive} exists")
        with tempfile.TemporaryDirectory() as work:
            if store == "keys":
                options = [f"--set=AUTH_KEYS_FILE={work}/public.json", f"--out={work}/client.json", "--email=app@example.com"]
                subprocess.run([binary, "keys", "create", *options], check=True)
            elif store in INIT:
                subprocess.run([binary, "init", *INIT[store].split(), "--app=shop/app", "--team=billing", work], check=True)
            elif store == "backup":
                record_backup(binary, Path(work))
            elif store == "redis-cluster":
                record_cluster(binary, Path(work))
            elif store in ("embedded-restored", "embedded-moved"):
                record_restored(binary, store, Path(work))
            elif store == "embedded-sealed":
                record_sealed(binary, Path(work))
            elif store == "embedded-packed":
                record_packed(binary, Path(work))
            else:
                record_broker(binary, store, Path(work))
            # Log segments are preallocated and almost empty.
            options = ["--sparse", "--hole-detection=raw", "--owner=0", "--group=0", "--numeric-owner"]
            for file in Path(work).rglob("*"):
                if file.stat().st_size > 1 << 20:
                    subprocess.run(["cp", "--sparse=always", file, f"{file}.sparse"], check=True)
                    Path(f"{file}.sparse").replace(file)
            subprocess.run(["tar", *options, "-czf", archive, "-C", work, "."], check=True)


if __name__ == "__main__":
    main()
