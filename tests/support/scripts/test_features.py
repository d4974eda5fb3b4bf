"""The benchmark of all features: how it judges samples against their targets."""

import pathlib
import sys
import unittest
from unittest import mock

from support import ROOT

sys.path.append(str(ROOT / "tests/bench"))
# Only a measurement needs PostgreSQL's driver.
sys.modules.setdefault("psycopg", mock.Mock())
import features  # noqa: E402
from breadth.cases import CASES  # noqa: E402
from breadth.sample import Sample  # noqa: E402
from comparison.systems import FSYNC, REDIS  # noqa: E402
from servers import BINARY  # noqa: E402

SYSTEMS = [FSYNC, REDIS]
OLDER = pathlib.Path("older")


def report(by_binary):
    """Each case has the same sample on both systems."""
    samples = {
        (name, system, binary): [sample]
        for binary, cases in by_binary.items()
        for name, sample in cases.items()
        for system in SYSTEMS
    }
    return features.report(samples, SYSTEMS, list(by_binary))


class Targets(unittest.TestCase):
    def test_every_case_is_compared_with_one_that_exists(self):
        self.assertLessEqual({case.plain for case in CASES.values()}, {*CASES, None})

    def test_only_the_broker_without_durable_acks_is_compared_with_nats(self):
        self.assertEqual([name for name, case in CASES.items() if case.plain == "nats-fetch"], ["pull-one-memory"])

    def test_the_target_of_a_system_overrides_the_usual_one(self):
        text = report({BINARY: {"stream": Sample(1000), "backoff": Sample(400)}})
        self.assertIn("| **400 (0.40)** | 400 (0.40) | `stream` | 0.50; Redis: 0.30 |", text)

    def test_a_cost_above_its_limit_is_bold(self):
        self.assertIn("Syncs | 1.10 | 1.10 | 1.20 |", report({BINARY: {"pull-one": Sample(1000, syncs=1.1)}}))
        self.assertIn("Syncs | **1.30** | **1.30** | 1.20 |", report({BINARY: {"pull-one": Sample(1000, syncs=1.3)}}))

    def test_syncs_that_the_kernel_does_not_count_are_not_judged(self):
        self.assertNotIn("Syncs", report({BINARY: {"pull-one": Sample(1000)}}))

    def test_a_relative_limit_needs_the_older_binary(self):
        old, new = {"singly": Sample(1000, broker_cpu=50)}, {"singly": Sample(1000, broker_cpu=30)}

        self.assertIn("older binary |  | **0.60** | 0.50 |", report({OLDER: old, BINARY: new}))
        self.assertNotIn("At most", report({BINARY: new}))
