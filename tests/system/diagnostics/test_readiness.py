"""`/readyz` and `landline healthcheck` fail together while a node cannot serve, and succeed again when it can."""

import signal

from harness import Case, redis_url
from support import Node, free_port, http_status, wait_until


class Readiness(Case):
    def assert_ready(self, node: Node) -> None:
        wait_until(node.is_ready, "readiness", node.output)
        # A broker that responds slowly on a busy machine fails a single check.
        wait_until(lambda: self.landline("healthcheck", "--address", node.address).returncode == 0, "SERVING", node.output)

    def assert_not_ready(self, node: Node, cause: str = "") -> None:
        """`cause` is a part of what `landline diagnose` prints."""
        wait_until(lambda: http_status(f"{node.admin}/readyz") == 503, "the end of readiness", node.output)
        self.assert_result(self.landline("healthcheck", "--address", node.address, "--timeout-seconds=60"), 1, "NOT_SERVING")
        self.assertEqual(http_status(f"{node.admin}/livez"), 200)

        if cause:
            self.assert_result(self.landline("diagnose", "--admin", node.admin), 2, cause)

    def test_a_draining_node_is_not_ready(self) -> None:
        node = self.start_node(BROKER_URL="memory:", DRAIN_DELAY_SECONDS=600)
        self.assert_ready(node)

        node.process.terminate()
        self.assert_not_ready(node)

    def test_healthcheck_says_why_it_gets_no_status(self) -> None:
        node = self.start_node(BROKER_URL="memory:")
        healthcheck = ["healthcheck", "--address", node.address]

        node.process.send_signal(signal.SIGSTOP)
        self.assert_result(self.landline(*healthcheck, "--timeout-seconds=1"), 1, "no response within 1 s")

        node.kill()
        self.assert_result(self.landline(*healthcheck), 1, "Connection refused")

    def test_redis(self) -> None:
        server = self.start_redis()
        node = self.start_node(BROKER_URL=redis_url(server))
        self.assert_ready(node)

        for fault, remedy, cause in [
            ("CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0", "replicas"),
            ("ACL SETUSER default -xadd", "ACL SETUSER default +xadd", "XADD"),
            (f"REPLICAOF 127.0.0.1 {free_port()}", "REPLICAOF NO ONE", "replica"),
        ]:
            with self.subTest(fault):
                server.ask(*fault.split())
                self.assert_not_ready(node, cause)
                server.ask(*remedy.split())
                self.assert_ready(node)

        with self.subTest("consumers can still drain a full broker"):
            server.ask("CONFIG", "SET", "maxmemory", "1")
            self.assert_ready(node)

        server.kill()
        self.assert_not_ready(node, "broker_unavailable")

    def test_postgresql(self) -> None:
        server = self.start_postgres()
        node = self.start_node(BROKER_URL=server.url)
        self.assert_ready(node)

        for setting, value, cause in [
            ("default_transaction_read_only", "on", "read-only"),
            ("default_transaction_isolation", "serializable", "read committed"),
            ("synchronous_standby_names", "absent", "standby"),
        ]:
            with self.subTest(setting):
                server.sql(f"ALTER SYSTEM SET {setting} = '{value}'")
                server.sql("SELECT pg_reload_conf()")
                self.assert_not_ready(node, cause)

                server.sql(f"ALTER SYSTEM RESET {setting}")
                server.sql("SELECT pg_reload_conf()")
                self.assert_ready(node)
