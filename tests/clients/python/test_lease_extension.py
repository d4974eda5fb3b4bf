"""Exactly-once lease extension when one of many ack IDs is stale.

The client's lease thread waits for the result of every extension. While it retries one with exponential backoff, it extends
nothing else, and under load its other leases expire. The response must therefore give it nothing to retry.
"""

import queue
import threading
import types

import pytest
from google.cloud import pubsub_v1
from google.cloud.pubsub_v1.subscriber._protocol import leaser
from google.cloud.pubsub_v1.subscriber.exceptions import AcknowledgeStatus

# More IDs than fit in the error details that the client accepts.
MESSAGES = 100
DEADLINE_SECONDS = 10
SHORT_LEASES = pubsub_v1.types.FlowControl(
    min_duration_per_lease_extension=DEADLINE_SECONDS, max_duration_per_lease_extension=DEADLINE_SECONDS
)


@pytest.mark.parametrize("cause", ["nacked", "acknowledged"])
def test_one_stale_ack_id_does_not_stall_lease_extension(clients, inbox, monkeypatch, caplog, cause):
    topic, name = clients.pair(enable_exactly_once_delivery=True)
    extensions = []
    modify_ack_deadline = clients.subscriber.modify_ack_deadline

    def record(*, ack_ids, **request):
        ack_ids = list(ack_ids)
        extensions.append((threading.current_thread().name, ack_ids))
        return modify_ack_deadline(ack_ids=ack_ids, **request)

    monkeypatch.setattr(clients.subscriber, "modify_ack_deadline", record)
    # Extend every second instead of at a random time up to just before the deadline.
    monkeypatch.setattr(leaser, "random", types.SimpleNamespace(uniform=lambda *_: 1))
    box = inbox(clients, name, lambda message: None, flow_control=SHORT_LEASES)
    for _ in range(MESSAGES):
        clients.publisher.publish(topic, b"slow")
    stale, *held = box.take(MESSAGES)

    # These calls bypass the lease thread, which keeps extending the ID.
    extensions.clear()
    if cause == "nacked":
        modify_ack_deadline(subscription=name, ack_ids=[stale.ack_id], ack_deadline_seconds=0)
        held += box.take(1)
        assert held[-1].message_id == stale.message_id
    else:
        clients.subscriber.acknowledge(subscription=name, ack_ids=[stale.ack_id])

    with pytest.raises(queue.Empty):
        box.take(1, timeout=DEADLINE_SECONDS + 2)
    batches = [(thread, ids) for thread, ids in extensions if len(ids) > 1]
    assert any(stale.ack_id in ids for _, ids in batches)
    assert {thread for thread, _ in batches} == {"Thread-LeaseMaintainer"}, "an extension was retried"
    results = [message.ack_with_response() for message in held]
    assert {result.result(timeout=60) for result in results} == {AcknowledgeStatus.SUCCESS}
    if cause == "acknowledged":
        assert "AcknowledgeError" not in caplog.text
