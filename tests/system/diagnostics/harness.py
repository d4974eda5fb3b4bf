"""Runs the commands that check something, in a directory of their own."""

import os
import subprocess
import tempfile
import unittest
from collections.abc import Mapping
from pathlib import Path

from support import BINARY, Node, Postgres, RedisProcess, free_port
from support.redis_server import documented_permissions

REDIS_PERMISSIONS = documented_permissions()


def redis_url(server: RedisProcess, scheme: str = "redis") -> str:
    return f"{scheme}://127.0.0.1:{server.port}"


class Case(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="landline-diagnostics-")))

    def write(self, name: str, text: str) -> str:
        (self.directory / name).write_text(text, encoding="utf-8")
        return name

    def start_redis(self, *options: str, sentinel: str = "") -> RedisProcess:
        server = RedisProcess(self.directory, list(options), sentinel)
        self.addCleanup(server.kill)
        return server

    def start_postgres(self, primary_port: int | None = None) -> Postgres:
        server = Postgres(free_port(), self.directory / "postgres.log", primary_port=primary_port)
        self.addCleanup(server.kill)
        return server

    def start_node(self, **settings: object) -> Node:
        port = free_port()
        return self.enterContext(Node({"ADMIN_ADDRESS": f"127.0.0.1:{port}", **settings}, self.directory / f"node-{port}.log"))

    def landline(self, *arguments: str, settings: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[str]:
        variables = os.environ | {f"CONNECTORS_GCP_{name}": value for name, value in (settings or {}).items()}
        command = [BINARY, *arguments]
        return subprocess.run(command, cwd=self.directory, env=variables, capture_output=True, text=True, timeout=120)

    def assert_result(self, result: subprocess.CompletedProcess[str], code: int, *causes: str) -> None:
        output = result.stdout + result.stderr
        self.assertEqual(result.returncode, code, output)
        for cause in causes:
            self.assertIn(cause, output)
