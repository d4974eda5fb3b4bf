"""Python applications written for Google's service, for run.py. The argument names one of them."""

import sys
import time
from datetime import UTC, datetime, timedelta

from celery import Celery
from google.api_core.exceptions import PermissionDenied
from google.cloud import monitoring_v3, pubsub_v1
from google.cloud.monitoring_v3.query import Query

PROJECT = "projects/shop"
PREFIX = "pubsub.googleapis.com/subscription/"


def traffic() -> None:
    """Leaves seven of ten messages in the subscription `billing`, and all ten in `audit`."""
    publisher = pubsub_v1.PublisherClient()
    subscriber = pubsub_v1.SubscriberClient()
    topic = publisher.create_topic(name=f"{PROJECT}/topics/orders").name
    billing = subscriber.create_subscription(name=f"{PROJECT}/subscriptions/billing", topic=topic).name
    subscriber.create_subscription(name=f"{PROJECT}/subscriptions/audit", topic=topic)

    for _ in range(10):
        publisher.publish(topic, b"order").result()
    received = subscriber.pull(subscription=billing, max_messages=3).received_messages
    subscriber.acknowledge(subscription=billing, ack_ids=[message.ack_id for message in received])


def python() -> None:
    client = monitoring_v3.MetricServiceClient()
    now = int(time.time())

    request = {
        "name": PROJECT,
        "filter": f'metric.type = "{PREFIX}num_undelivered_messages"',
        "interval": {"start_time": {"seconds": now - 30}, "end_time": {"seconds": now}},
        "page_size": 1,
    }
    for series in client.list_time_series(request):
        [point] = series.points
        assert now - point.interval.end_time.timestamp() <= 15, point
        print(series.resource.labels["subscription_id"], point.value.int64_value)

    query = Query(client, "shop", f"{PREFIX}num_unacked_messages_by_region", minutes=1).select_interval(*last_minute())
    [total] = query.align("ALIGN_MAX", minutes=1).reduce("REDUCE_MEAN", "metric.label.region")
    print(total.metric.labels["region"], total.points[0].value.double_value)

    descriptors = client.list_metric_descriptors({"name": PROJECT, "page_size": 4})
    print("descriptors", len(list(descriptors)))

    try:
        client.create_time_series(name=PROJECT, time_series=[{"metric": {"type": "custom.googleapis.com/orders"}}])
    except PermissionDenied:
        print("write denied")


def last_minute() -> tuple[datetime, datetime]:
    """The end and the start. By default, a Query ends at the last whole minute."""
    end = datetime.now(UTC)
    return end, end - timedelta(minutes=1)


def celery() -> None:
    app = Celery("lengths", broker="gcpubsub://projects/shop")
    for _ in range(5):
        app.send_task("greet")

    with app.connection_for_write() as connection:
        deadline = time.monotonic() + 60
        while (length := connection.default_channel.queue_declare("celery").message_count) < 5 and time.monotonic() < deadline:
            assert length >= 0, "Kombu was denied the queue's length"
            time.sleep(0.5)
    print("length", length)


if __name__ == "__main__":
    {"traffic": traffic, "python": python, "celery": celery}[sys.argv[1]]()
