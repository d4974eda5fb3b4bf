"""Telegraf, the OpenTelemetry Collector and stackdriver_exporter add up the counts of two nodes, one of which restarts.

    collectors.py MINUTES PROGRAMS_DIRECTORY

Each sum must equal the number of messages. The setup is that of run.py, with Redis and HAProxy. The collectors keep their default
intervals and delays, so the run takes about eight minutes longer than the traffic.
"""

import json
import os
import re
import subprocess
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path

from brokers import BALANCER
from google.cloud import pubsub_v1
from isolation import SECURITY, application_environment, isolate, resolving
from docs.manual.pages import code_blocks
from run import NAMES, create_credentials, reader_environment
from support import Node, RedisProcess, accepts, fetch, free_port, wait_until

PUBLISHED = "send_message_operation_count"
ACKNOWLEDGED = "ack_message_count"
SCRAPE_SECONDS = 10
# Telegraf reads five minutes behind, and the OpenTelemetry Collector up to six.
LAG_SECONDS = 600
# The response for the time before the nodes started.
NO_SAMPLE = "Landline has no sample in this interval"

# The sums by metric and by the ID of the topic or subscription.
Sums = Counter[tuple[str, str]]


@contextmanager
def running(name: str, *command: str | Path) -> Iterator[None]:
    with (
        open(f"{name}.log", "w", encoding="utf-8") as log,
        subprocess.Popen(command, env=reader_environment("go"), stdout=log, stderr=log) as process,
    ):
        try:
            yield
            assert process.poll() is None, f"{name} exited:\n{Path(log.name).read_text(encoding='utf-8')}"
        finally:
            process.kill()


def whole_lines(file: str) -> list[str]:
    return Path(file).read_text(encoding="utf-8").split("\n")[:-1]


class Telegraf:
    name = "telegraf"
    ready = "Loaded inputs"
    error = " E! "

    def command(self) -> list[str]:
        [plugin] = code_blocks("docs/using/cloud-monitoring.md", "toml", "Queries")
        Path("telegraf.conf").write_text(plugin + '[[outputs.file]]\nfiles = ["telegraf.json"]\ndata_format = "json"\n')
        Path("telegraf.json").touch()
        return ["--config=telegraf.conf"]

    def sums(self) -> Sums:
        sums = Sums()
        for point in map(json.loads, whole_lines("telegraf.json")):
            resource = point["tags"].get("subscription_id") or point["tags"]["topic_id"]
            sums.update({(metric, resource): value for metric, value in point["fields"].items()})
        return sums


class OpenTelemetry:
    name = "otelcol"
    ready = "Everything is ready"
    error = "\terror\t"

    def command(self) -> list[str]:
        metrics = [{"metric_descriptor_filter": 'metric.type = starts_with("pubsub.googleapis.com/")'}]
        config = {
            "receivers": {"googlecloudmonitoring": {"project_id": "shop", "metrics_list": metrics}},
            "exporters": {"debug": {"verbosity": "normal", "use_internal_logger": False}},
            "service": {"pipelines": {"metrics": {"receivers": ["googlecloudmonitoring"], "exporters": ["debug"]}}},
        }
        Path("otelcol.json").write_text(json.dumps(config))
        return ["--config=file:otelcol.json"]

    def sums(self) -> Sums:
        sums = Sums()
        resource = ""
        for line in whole_lines("otelcol.log"):
            if found := re.search(r"ResourceMetrics .*\b(?:subscription|topic)_id=(\w+)", line):
                resource = found[1]
            elif found := re.fullmatch(r"pubsub\.googleapis\.com/\w+/(\w+)\{.*\} (\d+)", line):
                sums[found[1], resource] += int(found[2])
        return sums


class Exporter:
    name = "stackdriver_exporter"
    ready = "Listening on"
    error = "level=ERROR"

    def __init__(self) -> None:
        self.port = free_port()

    def command(self) -> list[str]:
        options = ["--google.project-ids=shop", "--monitoring.metrics-prefixes=pubsub.googleapis.com/"]
        return [*options, "--monitoring.aggregate-deltas", f"--web.listen-address=127.0.0.1:{self.port}"]

    def sums(self) -> Sums:
        """Scrapes the exporter, which queries a node only then."""
        page = fetch(f"http://127.0.0.1:{self.port}/metrics").decode()
        pattern = r'(?m)^stackdriver_\w+_com_(?:subscription|topic)_(\w+)\{.*\b(?:subscription|topic)_id="(\w+)".*\} (\S+)'
        return Sums({(metric, resource): int(float(value)) for metric, resource, value in re.findall(pattern, page)})


Collector = Telegraf | OpenTelemetry | Exporter


class Queue:
    """A topic and a subscription with the same ID."""

    def __init__(self, name: str) -> None:
        self.publisher = pubsub_v1.PublisherClient()
        self.subscriber = pubsub_v1.SubscriberClient()
        self.topic = self.publisher.create_topic(name=f"projects/shop/topics/{name}").name
        self.subscription = self.subscriber.create_subscription(name=f"projects/shop/subscriptions/{name}", topic=self.topic).name
        self.acknowledged: set[str] = set()

    def send(self, count: int) -> None:
        """Publishes and acknowledges messages."""
        published = {future.result() for future in [self.publisher.publish(self.topic, b"order") for _ in range(count)]}

        while not published <= self.acknowledged:
            if received := self.subscriber.pull(subscription=self.subscription, max_messages=count).received_messages:
                self.subscriber.acknowledge(subscription=self.subscription, ack_ids=[item.ack_id for item in received])
                self.acknowledged.update(item.message.message_id for item in received)


def start_nodes(stack: ExitStack) -> list[Node]:
    redis = RedisProcess(Path.cwd(), [])
    stack.callback(redis.kill)

    # Short connections make each collector alternate between the nodes.
    settings = SECURITY | {"AUTH_POLICY_FILE": "policy.json", "MAX_CONNECTION_AGE_SECONDS": "20"}
    settings["BROKER_URL"] = f"redis://127.0.0.1:{redis.port}"
    nodes = [
        stack.enter_context(Node(settings | {"ADMIN_ADDRESS": f"127.0.0.1:{free_port()}"}, Path(f"node-{number}.log")))
        for number in range(2)
    ]

    servers = "".join(f"    server node-{node.port} {node.address}\n" for node in nodes)
    Path("haproxy.cfg").write_text(f"{BALANCER}    bind 127.0.0.1:443\n{servers}")
    stack.enter_context(running("haproxy", "haproxy", "-db", "-f", "haproxy.cfg"))
    wait_until(lambda: accepts(443), "HAProxy")
    return nodes


def start_collector(stack: ExitStack, collector: Collector, programs: Path) -> None:
    stack.enter_context(running(collector.name, programs / collector.name, *collector.command()))

    log = Path(f"{collector.name}.log")
    wait_until(lambda: collector.ready in log.read_text(), collector.name, log.read_text)


def send_for(seconds: float, queue: Queue) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        # Uneven batches keep a repeated minute from making up for a missed one.
        queue.send(1 + int(time.time()) % 7)
        time.sleep(1)


@contextmanager
def scraping(exporter: Exporter) -> Iterator[None]:
    stopping = threading.Event()

    def scrape() -> None:
        while not stopping.wait(SCRAPE_SECONDS):
            exporter.sums()

    with ThreadPoolExecutor() as executor:
        task = executor.submit(scrape)
        try:
            yield
        finally:
            stopping.set()
        task.result()


def final_sums(collector: Collector) -> tuple[int, int]:
    def has_read_marker() -> bool:
        return {(PUBLISHED, "marker"), (ACKNOWLEDGED, "marker")} <= set(+collector.sums())

    log = Path(f"{collector.name}.log")
    wait_until(
        has_read_marker, f"{collector.name} to read the marker", log.read_text, seconds=LAG_SECONDS, interval=SCRAPE_SECONDS
    )

    sums = collector.sums()
    return sums[PUBLISHED, "orders"], sums[ACKNOWLEDGED, "orders"]


def main() -> None:
    minutes, directory = isolate()
    programs = Path(directory).resolve()
    exporter = Exporter()
    collectors: list[Collector] = [Telegraf(), OpenTelemetry(), exporter]

    with tempfile.TemporaryDirectory() as work, chdir(work), ExitStack() as stack:
        create_credentials()
        os.environ.update(application_environment("python"))
        stack.enter_context(resolving(NAMES))
        nodes = start_nodes(stack)
        orders = Queue("orders")
        marker = Queue("marker")

        for collector in collectors:
            start_collector(stack, collector, programs)

        with scraping(exporter):
            send_for(float(minutes) * 30, orders)
            assert nodes[0].stop() == 0, nodes[0].output()
            nodes[0].start()
            send_for(float(minutes) * 30, orders)

            # A collector that has read the marker's minute has read all earlier ones.
            time.sleep(75 - time.time() % 60)
            marker.send(1)
            results = {collector.name: final_sums(collector) for collector in collectors}

        count = len(orders.acknowledged)
        print(f"{count} messages; published and acknowledged, by collector: {results}", flush=True)
        assert set(results.values()) == {(count, count)}

        for collector in collectors:
            errors = [line for line in whole_lines(f"{collector.name}.log") if collector.error in line and NO_SAMPLE not in line]
            assert not errors, "\n".join(errors)


if __name__ == "__main__":
    main()
