"""The client table names everything that did not pass."""

import runpy
import unittest
from pathlib import Path

TABLE = runpy.run_path(str(Path(__file__).resolve().parents[2] / "clients/table"))


def passing(broker: str, **changes: str | None) -> dict:
    found = dict.fromkeys(TABLE["scenarios"]("Go"), "ok") | changes
    return {"client": "Go 2.9.0", "broker": broker, "found": {name: result for name, result in found.items() if result}}


class Table(unittest.TestCase):
    def test_a_complete_run_has_no_exceptions(self) -> None:
        results = [passing("two-nodes"), *(passing(name, failover=None) for name in ("embedded", "redis", "postgres"))]
        self.assertIn("| Go | 2.9.0 | None |", TABLE["table"](results))

    def test_failed_missing_and_absent_scenarios_are_named(self) -> None:
        results = [passing("embedded", large="absent: ", seek="failed: why"), passing("redis", large="absent: ", idle=None)]
        text = TABLE["table"](results)
        self.assertIn("**Failed**: `seek` (embedded). Not run: `idle` (Redis). Not applicable: `large`.", text)
        self.assertIn("Deployments not run: two nodes on Redis, PostgreSQL.", text)
        self.assertIn("| Java | | Not run |", text)
