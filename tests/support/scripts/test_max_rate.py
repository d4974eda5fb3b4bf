"""The benchmark of the highest rate: its turns, its medians, and what it derives from them."""

import contextlib
import io
import math
import sys
import unittest
from unittest import mock

from support import ROOT

sys.path.append(str(ROOT / "tests/bench"))
import readme  # noqa: E402
from comparison import max_rate  # noqa: E402
from comparison.curves import highest_rate, keeps_up, medians  # noqa: E402
from comparison.deployment import Load, System  # noqa: E402
from servers import Failed  # noqa: E402


def sample(p99, **changes):
    return {"p50_ms": 2, "p99_ms": p99, "servers": 300, "failed_calls": 0, "lost": 0} | changes


def curve(p99_by_rate):
    return {rate: sample(p99) for rate, p99 in p99_by_rate.items()}


class Medians(unittest.TestCase):
    def test_one_stall_does_not_move_a_point(self):
        self.assertEqual(medians([sample(10), sample(3000), sample(12)])["p99_ms"], 12)

    def test_a_system_whose_calls_fail_in_most_samples_does_not_keep_up(self):
        failed = sample(10, failed_calls=1)

        self.assertTrue(keeps_up(medians([failed, sample(10), sample(10)])))
        self.assertFalse(keeps_up(medians([failed, failed, sample(10)])))


class HighestRate(unittest.TestCase):
    def test_it_is_interpolated_on_logarithmic_axes(self):
        self.assertAlmostEqual(highest_rate(curve({200: 5, 400: 50, 1600: 200, 3200: 900})), 800)

    def test_it_does_not_jump_when_a_point_crosses_the_limit(self):
        for p99 in (99.9, 100, 100.1):
            self.assertAlmostEqual(highest_rate(curve({300: 20, 600: p99, 1200: 400})), 600, delta=1)

    def test_it_does_not_jump_when_a_dip_crosses_the_limit(self):
        under, over = (highest_rate(curve({300: 20, 600: 130, 1200: p99, 2400: 400})) for p99 in (99.9, 100.1))
        self.assertAlmostEqual(under, over, delta=5)

    def test_it_is_not_extrapolated(self):
        self.assertEqual(highest_rate(curve({300: 150, 600: 900})), 0)
        self.assertEqual(highest_rate(curve({300: 10, 600: 90})), math.inf)


class Summary(unittest.TestCase):
    def setUp(self):
        curves = {
            System("nats"): curve({300: 150, 600: 900}),
            System("nats-no-sync"): curve({300: 50, 1200: 200}),
            System("embedded"): curve({600: 50, 2400: 200}),
            System("embedded", ROOT / "older"): curve({600: 100, 2400: 200}),
            System("redis"): curve({300: 5, 600: 9}),
        }
        self.table = readme.first_table(max_rate.summary(curves) + "\n")

    def row(self, title):
        return list(self.table[title].values())

    def test_a_row_has_the_rate_its_ratios_and_the_results_at_the_reference_rate(self):
        self.assertEqual(self.row("Embedded, fsync"), ["1,200", "", "2.0", "2.0", "50.0", "300"])

    def test_a_rate_that_was_not_found_is_a_bound_without_ratios(self):
        self.assertEqual(self.row("NATS, fsync"), ["under 300", "", "", "", "", ""])
        self.assertEqual(self.row("Redis, fsync")[:3], ["over 600", "", ""])

    def test_an_older_binary_has_its_own_row(self):
        self.assertEqual(self.row("Embedded, fsync, before")[0], "under 600")


class Turns(unittest.TestCase):
    def measure(self, result_of):
        """Returns the deployments, turns and shutdowns in their order."""
        events = []

        @contextlib.contextmanager
        def deploy(system, load):
            def run(rate, seconds):
                events.append(f"{system} {rate}")
                return result_of(system.broker, rate)

            events.append(f"start {system}")
            yield mock.Mock(run=run, close=lambda: events.append(f"stop {system}"))

        with mock.patch.multiple(max_rate, deploy=deploy, os=mock.DEFAULT, RECOVERY_SECONDS=0):
            with contextlib.redirect_stderr(io.StringIO()):
                max_rate.measure([System("nats"), System("redis")], Load(), [600, 300], seconds=1, rounds=2)
        return events

    def test_systems_alternate_until_one_cannot_keep_up(self):
        events = self.measure(lambda broker, rate: sample(900 if broker == "nats" else 10))

        rounds = ["nats 300", "redis 300"] * 2
        self.assertEqual(events, ["start nats", "start redis", *rounds, "stop nats", "redis 600", "redis 600"])

    def test_a_lost_message_fails_the_benchmark(self):
        with self.assertRaisesRegex(Failed, "nats lost 3 deliveries"):
            self.measure(lambda broker, rate: sample(10, lost=3))
