"""A site is lost and comes back under audited traffic, with the commands of the manual."""

import base64
import contextlib
import os
import re
import shutil
import subprocess
import tempfile
import threading
import time
import unittest
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path
from urllib.error import HTTPError

from pages import code_blocks, step_blocks
from support import BINARY, Node, Postgres, free_port, wait_until
from support.postgres_server import AS_OWNER, NOBODY, program

CREATE_ROLE, COPY = step_blocks("docs/operating/postgresql.md", "A standby at a second site")
[LAG] = code_blocks("docs/operating/postgresql.md", "sh", "A standby at a second site")
FENCE, CATCH_UP, PROMOTE, SALVAGE = code_blocks("docs/operating/recovery.md", "sh", "Switching to the second site")
POLICY = {"bindings": [{"role": "roles/pubsub.subscriber", "members": ["user:leaver@shop.example"]}]}


class Orders:
    """Numbered messages with one ordering key and duplicate detection, and an exactly-once subscriber that stays behind."""

    BACKLOG = 10

    def __init__(self, node: Node) -> None:
        self.node = node
        self.name = uuid.uuid4().hex
        self.ids: dict[int, str] = {}
        self.confirmed_at: dict[int, float] = {}
        self.acknowledged_at: dict[int, float] = {}
        self.deliveries: list[tuple[int, str]] = []
        self.outstanding: tuple[int, str] | None = None

    def publish(self, number: int) -> str:
        data = base64.b64encode(b"%d" % number).decode()
        message = {"data": data, "orderingKey": "key", "attributes": {"n": f"{self.name}-{number}"}}
        return self.node.call("POST", "topics/orders:publish", {"messages": [message]})["messageIds"][0]

    def consume(self) -> None:
        if not self.outstanding:
            response = self.node.call("POST", "subscriptions/worker:pull", {"maxMessages": 1, "returnImmediately": True})
            for item in response.get("receivedMessages", []):
                number = int(base64.b64decode(item["message"]["data"]))
                self.deliveries.append((number, item["message"]["messageId"]))
                self.outstanding = number, item["ackId"]

        if self.outstanding:
            self.node.call("POST", "subscriptions/worker:acknowledge", {"ackIds": [self.outstanding[1]]})
            self.acknowledged_at[self.outstanding[0]], self.outstanding = time.time(), None

    def step(self) -> None:
        number = len(self.ids)
        self.ids[number] = self.publish(number)
        self.confirmed_at[number] = time.time()
        if len(self.ids) - len(self.acknowledged_at) > self.BACKLOG:
            self.consume()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Retries while the node is unavailable."""
        stopping = threading.Event()

        def run() -> None:
            while not stopping.wait(0.02):
                try:
                    self.step()
                except OSError as error:
                    if isinstance(error, HTTPError) and error.code != 503:
                        raise

        with ThreadPoolExecutor() as executor:
            task = executor.submit(run)
            try:
                yield
            finally:
                stopping.set()
                task.result()

    def wait_for_progress(self) -> None:
        goal = len(self.acknowledged_at) + 2 * self.BACKLOG
        wait_until(lambda: len(self.acknowledged_at) >= goal, "more messages", self.node.output)

    def consume_up_to(self, last: int) -> list[tuple[int, str]]:
        """Returns the new deliveries."""
        first = len(self.deliveries)

        def has_arrived() -> bool:
            self.consume()
            return last in dict(self.deliveries[first:])

        wait_until(has_arrived, f"message {last}", interval=0.01)
        return self.deliveries[first:]


class SecondSite(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.directory / "landline").symlink_to(BINARY)
        (self.directory / "password").write_text("a password for the test")

        self.first = Postgres(free_port(), self.directory / "postgres.log")
        self.addCleanup(self.first.kill)
        self.first.sql("CREATE ROLE landline LOGIN")
        self.first.sql("CREATE DATABASE landline OWNER landline")
        # The standbys inherit these.
        with Path(self.first.directory, "postgresql.conf").open("a") as settings:
            settings.write("listen_addresses = '127.0.0.1'\nunix_socket_directories = ''\n")
        self.primary, self.standby = self.first.port, free_port()

    def follow(self, *blocks: str, user: tuple[str, ...] = (), **variables: str) -> str:
        variables |= {
            "PATH": f"{self.directory}:{Path(program('pg_ctl')).parent}:{os.environ['PATH']}",
            "DB_ADMIN_URL": f"postgres://postgres@127.0.0.1:{self.primary}/postgres",
            "STANDBY_ADMIN_URL": f"postgres://postgres@127.0.0.1:{self.standby}/postgres",
            "REPLICATION_PASSWORD": "secret",
            "REPLICATION_URL": f"postgres://replicator:secret@127.0.0.1:{self.primary}/",
        }
        command = [*user, "bash", "-euc", "\n".join(blocks)]
        result = subprocess.run(command, cwd=self.directory, env=variables, capture_output=True, text=True, timeout=180)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        return result.stdout

    def copy_primary(self) -> None:
        data = tempfile.mkdtemp(prefix="landline-standby-")
        self.addCleanup(shutil.rmtree, data)
        if AS_OWNER:
            os.chown(data, NOBODY, NOBODY)

        self.addCleanup(self.follow, "pg_ctl stop --mode immediate", user=tuple(AS_OWNER), PGDATA=data)
        self.follow(COPY, user=tuple(AS_OWNER), PGDATA=data, PGPORT=str(self.standby))

    def start_node(self, port: int) -> Node:
        settings = {
            "BROKER_URL": f"postgres://landline@127.0.0.1:{port}/landline?failover=managed",
            "ADMIN_ADDRESS": f"127.0.0.1:{free_port()}",
            "ADMIN_PASSWORD_FILE": self.directory / "password",
        }
        return self.enterContext(Node(settings, self.directory / f"{port}.log"))

    def promote(self, node: Node) -> float:
        """Returns the time until which the standby had replicated."""
        self.assertFalse(node.is_ready())
        # As if it had been copied from a primary with synchronous standbys.
        self.follow(
            """psql "$STANDBY_ADMIN_URL" -c "ALTER SYSTEM SET synchronous_standby_names = db2" -c 'SELECT pg_reload_conf()'"""
        )

        [printed] = re.findall("Replicated until (.+)", self.follow(PROMOTE))
        wait_until(node.is_ready, "the promoted site", node.output)
        return datetime.fromisoformat(printed).timestamp()

    def cut_replication(self) -> None:
        rules = Path(self.first.directory, "pg_hba.conf")
        rules.write_text("host replication all all reject\n" + rules.read_text())
        self.first.sql("SELECT pg_reload_conf()")
        self.first.sql("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_replication")

    def test_a_lost_site_costs_the_lag_and_the_return_costs_nothing(self) -> None:
        self.follow(CREATE_ROLE)
        self.copy_primary()
        old, new = self.start_node(self.primary), self.start_node(self.standby)
        wait_until(old.is_ready, "the first site", old.output)

        old.call("PUT", "topics/orders", {"labels": {"landline-deduplicate-by": "n"}})
        topic = {"topic": "projects/shop/topics/orders"}
        old.call("PUT", "subscriptions/worker", topic | {"enableMessageOrdering": True, "enableExactlyOnceDelivery": True})
        for name in ("billing", "deleted"):
            old.call("PUT", f"subscriptions/{name}", topic)
        old.call("POST", "subscriptions/billing:setIamPolicy", {"policy": POLICY})

        orders = Orders(old)
        with orders.running():
            orders.wait_for_progress()
            self.follow(CATCH_UP)
            self.cut_replication()
            cut = time.time()
            orders.wait_for_progress()

            old.call("DELETE", "subscriptions/deleted")
            old.call("PUT", "subscriptions/created", topic)
            old.call("POST", "subscriptions/billing:setIamPolicy", {"policy": {}})
            least_lag = time.time() - cut
            self.assertGreater(float(self.follow(LAG)), least_lag)
            old.kill()

        replicated_until = self.promote(new)
        self.check_resources(new)
        self.check_messages(orders, new, replicated_until, cut)

        self.follow(FENCE)
        old.start()
        wait_until(lambda: "not permitted to log in" in old.output(), "the old node to be locked out", old.output)
        self.check_salvage(orders, new)
        self.check_return(Orders(new), old)

    def check_resources(self, node: Node) -> None:
        names = [item["name"].rsplit("/")[-1] for item in node.call("GET", "subscriptions")["subscriptions"]]
        self.assertEqual(names, ["billing", "deleted", "worker"])
        self.assertEqual(node.call("GET", "subscriptions/billing:getIamPolicy")["bindings"], POLICY["bindings"])

    def check_messages(self, orders: Orders, node: Node, replicated_until: float, cut: float) -> None:
        acknowledged = dict(orders.acknowledged_at)
        orders.node, orders.outstanding = node, None

        # Publishing everything again stores only what was lost.
        again = {number: orders.publish(number) for number in orders.ids}
        lost = [number for number in orders.ids if again[number] != orders.ids[number]]
        self.assertEqual(lost, list(range(lost[0], len(again))))
        self.assertGreater(orders.confirmed_at[lost[0]], replicated_until)
        self.assertLess(orders.confirmed_at[lost[0] - 2], cut)
        self.assertGreater(int(again[lost[0]]), max(map(int, orders.ids.values())))

        delivered = orders.consume_up_to(lost[-1])
        first = delivered[0][0]
        self.assertEqual(delivered, list(again.items())[first:])
        self.assertGreater(acknowledged[first], replicated_until)
        self.assertLessEqual(set(range(first)), set(acknowledged))

        repeated = range(first, lost[0])
        lag = orders.confirmed_at[lost[-1]] - replicated_until
        counts = f"{len(again)} confirmed, {len(lost)} lost and {len(repeated)} repeated in a lag of {lag:.1f} s"
        print(f"[lost site: {counts}]", end=" ", flush=True)

    def check_salvage(self, orders: Orders, node: Node) -> None:
        def drain() -> list[int]:
            numbers: list[int] = []
            request = {"maxMessages": 1000, "returnImmediately": True}
            while items := node.call("POST", "subscriptions/billing:pull", request).get("receivedMessages"):
                node.call("POST", "subscriptions/billing:acknowledge", {"ackIds": [item["ackId"] for item in items]})
                numbers += [int(base64.b64decode(item["message"]["data"])) for item in items]
            return numbers

        drain()
        old_url = f"postgres://postgres@127.0.0.1:{self.primary}/landline"
        self.follow(SALVAGE, OLD_BROKER_URL=old_url, LANDLINE_ADMIN=node.admin, LANDLINE_PASSWORD_FILE="password")
        self.assertLessEqual(set(orders.ids), set(drain()))

    def check_return(self, orders: Orders, old: Node) -> None:
        new = orders.node
        self.follow("pg_ctl stop --mode immediate", user=tuple(AS_OWNER), PGDATA=self.first.directory)
        self.primary, self.standby = self.standby, self.primary
        self.copy_primary()

        with orders.running():
            orders.wait_for_progress()
            self.follow(FENCE, CATCH_UP)
            self.promote(old)
            orders.node = old
            orders.wait_for_progress()

        wait_until(lambda: not new.is_ready(), "the second site to be locked out")
        orders.step()
        orders.consume_up_to(len(orders.ids) - 1)
        self.assertEqual(orders.deliveries, list(orders.ids.items()))
        print(f"[return: {len(orders.ids)} confirmed, each delivered once and in order]", end=" ", flush=True)
