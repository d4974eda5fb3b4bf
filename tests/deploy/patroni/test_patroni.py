"""Two nodes behind HAProxy keep their guarantees while Patroni replaces the primary, if it is set up as the manual says."""

import contextlib
import re
import subprocess
import tempfile
import time
import unittest
from collections.abc import Mapping
from pathlib import Path

from brokers import OnRedis
from cluster import PASSWORD, Cluster
from google.cloud.pubsub_v1.subscriber.message import Message
from support import BINARY, ROOT, wait_until
from traffic import Traffic


def recommended() -> tuple[dict[str, bool], dict[str, str]]:
    """Patroni's settings and Landline's, from the manual's table of managed services."""
    page = (ROOT / "docs/operating/brokers.md").read_text(encoding="utf-8")
    row = next(line for line in page.splitlines() if line.startswith("| Patroni |"))
    *_, switches, durability = row.strip("| ").split(" | ")
    return dict.fromkeys(re.findall(r"`(\w+): true`", switches), True), {"DURABILITY": durability.strip("`")}


class OnPatroni(OnRedis):
    """The nodes have a role that is set up as in the manual, and a URL that lists all members."""

    def __init__(self, cluster: Cluster, directory: Path, settings: dict[str, str], parameters: str) -> None:
        cluster.member("primary").sql(
            f"CREATE ROLE landline LOGIN PASSWORD '{PASSWORD}';"
            "CREATE SCHEMA landline AUTHORIZATION landline;"
            "GRANT pg_read_all_stats TO landline"
        )
        self.url = f"postgres://landline:{PASSWORD}@{','.join(member.address for member in cluster.members)}/postgres{parameters}"
        self.cluster = cluster
        self.settings = settings
        super().__init__(directory, settings)

    def start_redis(self, folder: Path) -> str:
        self.redis: list[object] = []
        return self.url

    def durability(self) -> str:
        """The effective durability and the warnings, as `landline check-config` prints them."""
        options = [f"--set={name}={value}" for name, value in {"BROKER_URL": self.url, **self.settings}.items()]
        output = subprocess.check_output([BINARY, "check-config", *options], text=True)
        return output.partition("# effective durability: ")[2].strip()

    def is_drained(self, subscription: str) -> bool:
        query = f"SELECT messages FROM landline.backlog WHERE subscription = '{subscription}'"
        return self.cluster.member("primary").sql(query) == "0"


class LateTraffic(Traffic):
    """Acks late, and has a second subscription that is read at the end.

    A prompt subscriber would notice nothing, because a failover loses its messages together with their acks.
    """

    def __init__(self, nodes: OnPatroni, ordered: bool = False) -> None:
        super().__init__(nodes.address, ordered=ordered)
        self.nodes = nodes

    def create_resources(self) -> None:
        super().create_resources()
        self.backlog = f"{self.subscription}-backlog"
        self.subscriber.create_subscription({"name": self.backlog, "topic": self.topic, "enable_message_ordering": self.ordered})

    def receive(self, message: Message) -> None:
        # The library handles ten messages at a time, but only one of each ordering key.
        time.sleep(0.1 if self.ordered else 1)
        super().receive(message)

    def read_backlog(self) -> list[bytes]:
        received: list[bytes] = []
        while batch := self.subscriber.pull(subscription=self.backlog, max_messages=1000).received_messages:
            received += [item.message.data for item in batch]
            self.subscriber.acknowledge(subscription=self.backlog, ack_ids=[item.ack_id for item in batch])
        return received

    def check_deliveries(self) -> None:
        # A message whose ack was lost stays in the subscription until its ack deadline expires.
        wait_until(lambda: self.is_healthy() and self.nodes.is_drained(self.subscription), "the last ack", interval=1)

        backlog = self.read_backlog()
        lost = set(self.confirmed) - set(backlog)
        assert not lost and not self.redelivered, f"{len(lost)} lost, {len(self.redelivered)} redelivered after a confirmed ack"

        self.check_order(backlog)
        super().check_deliveries()


class Failovers(unittest.TestCase):
    def start(self, patroni: Mapping[str, object], landline: dict[str, str], parameters: str = "") -> None:
        self.cluster = Cluster(patroni, self.enterContext(contextlib.ExitStack()))
        self.nodes = OnPatroni(self.cluster, Path(self.enterContext(tempfile.TemporaryDirectory())), landline, parameters)
        self.addCleanup(self.nodes.stop)

    def test_the_recommended_settings_lose_nothing(self) -> None:
        self.start(*recommended())

        for event in (self.cluster.switch_over, self.cluster.kill_primary, self.cluster.kill_primary_ahead_of_standbys):
            print(f"\n{event.__name__}:", end=" ", flush=True)
            with LateTraffic(self.nodes), LateTraffic(self.nodes, ordered=True):
                event()

            self.assertEqual(self.nodes.durability(), "fsync, replicas:1")

    def test_the_audit_finds_the_loss_if_asynchronous_standbys_are_promoted(self) -> None:
        self.start({}, {}, "?failover=managed")

        with self.assertRaisesRegex(AssertionError, r"^[1-9]\d* lost, [1-9]\d* redelivered") as caught:
            with LateTraffic(self.nodes):
                self.cluster.kill_primary_ahead_of_standbys()

        print(f"[{caught.exception}]", end=" ", flush=True)
