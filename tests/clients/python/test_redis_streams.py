"""redis-py on one side of the stream bridge, Google's client on the other."""

import contextlib
import json

import pytest
import redis
from cluster import Redis
from conftest import Clients, Server
from support import wait_until
from support.redis_server import documented_permissions

LABELS = {"redis-stream": "true"}
PAYLOADS = [bytes([number, 0, 255]) for number in range(200)]


@pytest.fixture
def sides(tmp_path):
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(contextlib.closing(Redis(tmp_path)))
        native = stack.enter_context(redis.Redis("127.0.0.1", store.port, protocol=2, socket_timeout=90))
        native.execute_command("ACL", "SETUSER", "node", "on", ">secret", *documented_permissions())
        settings = {
            "BROKER_URL": f"redis://node:secret@127.0.0.1:{store.port}",
            "DURABILITY_DECLARATIONS": "appendfsync-always",
            "ADMIN_ADDRESS": "",
            "REDIS_STREAMS": "true",
            "REDIS_STREAMS_MAX_LENGTH": "50",
        }
        server = Server(tmp_path, {f"CONNECTORS_GCP_{key}": value for key, value in settings.items()})
        stack.callback(server.kill)
        google = Clients(server.address, enable_message_ordering=True)
        stack.callback(google.subscriber.close)
        yield native, google


def test_a_consumer_group_reads_what_google_s_client_publishes(sides):
    native, google = sides
    topic, _ = google.pair(labels=LABELS)
    stream = f"gcp.sub.{google.project}/billing"
    native.xgroup_create(stream, "workers", id="0", mkstream=True)
    futures = [google.publisher.publish(topic, data, ordering_key="key", city="Zürich") for data in PAYLOADS]
    ids = [future.result(timeout=60) for future in futures]

    received = []
    while len(received) < len(PAYLOADS):
        [(_, entries)] = native.xreadgroup("workers", "worker-1", {stream: ">"}, block=60_000)
        assert native.xlen(stream) <= 50
        received += [fields for _, fields in entries]
        native.xack(stream, "workers", *[entry_id for entry_id, _ in entries])
    assert [fields[b"data"] for fields in received] == PAYLOADS
    assert [fields[b"message_id"].decode() for fields in received] == ids
    assert json.loads(received[0][b"attributes"]) == {"city": "Zürich"}
    wait_until(lambda: native.xlen(stream) == 0, what="trimming")


def test_google_s_client_receives_what_is_added_to_a_stream(sides, inbox):
    native, google = sides
    topic, subscription = google.pair(enable_message_ordering=True)
    google.publisher.update_topic(request={"topic": {"name": topic, "labels": LABELS}, "update_mask": {"paths": ["labels"]}})
    stream = f"gcp.in.{google.project}/orders"
    invalid = native.xadd(stream, {"data": "kept", "ordering_key": b"\xff"})
    for data in PAYLOADS:
        native.xadd(stream, {"data": data, "attributes": json.dumps({"city": "Zürich"}), "ordering_key": "key"})

    received = []

    def handle(message):
        received.append((message.data, dict(message.attributes), message.ordering_key))
        message.ack()

    inbox(google, subscription, handle).take(len(PAYLOADS))
    assert received == [(data, {"city": "Zürich"}, "key") for data in PAYLOADS]
    wait_until(lambda: native.xlen(stream) == 0, what="an empty input")
    [(_, rejected)] = native.xrange(f"gcp.rejects.{google.project}/orders")
    assert (rejected[b"entry_id"], rejected[b"data"]) == (invalid, b"kept")
    assert b"UTF-8" in rejected[b"reason"]
