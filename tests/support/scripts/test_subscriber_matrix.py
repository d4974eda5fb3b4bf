"""The subscriber matrix draws its cells, counts what workers report, and judges cells as its README says."""

import math
import re
import sys
import threading
import unittest
from collections import Counter
from dataclasses import replace

from support import ROOT

sys.path.append(str(ROOT / "tests/clients/matrix"))
import drawing  # noqa: E402
import fixed  # noqa: E402
import grid  # noqa: E402
import rules  # noqa: E402
from cell import BALANCERS, BROKERS, EVENTS, HTTP_PROXIES, Batch, Cell  # noqa: E402
# mypy takes this name for the directory tests/clients.
from clients import CLIENTS, PARTIAL  # type: ignore[attr-defined]  # noqa: E402
from pool import Task, run_all  # noqa: E402
from record import Outcome, Record  # noqa: E402

DRAWN = [drawing.draw(seed) for seed in range(600)]
CELL = Cell("a-cell", "python", (Batch(10, (25,)),), limit=5)
KILLED = replace(CELL, event="killed-worker")
CLEAN = Outcome(at_once=5, seconds=100)


def problems(cell, twin=CLEAN, **figures):
    return rules.judge(cell, replace(CLEAN, **figures), twin).problems


def record_of(jobs, *lines):
    """Each line is a time, a worker and what the worker printed."""
    record = Record(jobs)
    report(record, *lines)
    return record


def report(record, *lines):
    for line in lines:
        now, worker, *words = line.split()
        record.observe(int(worker), words, float(now))


class Drawing(unittest.TestCase):
    def test_a_seed_gives_the_same_cell_in_every_process(self):
        batches = (Batch(2, (25,), (30_000,)), Batch(2, (25, 25), (2000,), gap=0.3))
        expected = Cell("seed-7.none.node.postgres.haproxy", "node", batches, limit=2, is_exactly_once=True)
        self.assertEqual(drawing.draw(7), replace(expected, broker="postgres", balancer="haproxy"))

    def test_every_value_is_drawn(self):
        for field, values in {"client": CLIENTS, "event": EVENTS, "broker": BROKERS, "balancer": BALANCERS}.items():
            self.assertEqual({getattr(cell, field) for cell in DRAWN}, set(values), field)

        for field in ["has_backlog", "ordering_keys", "is_exactly_once", "is_sticky"]:
            self.assertEqual({bool(getattr(cell, field)) for cell in DRAWN}, {False, True}, field)

        jobs = [job for cell in DRAWN for job in cell.jobs]
        self.assertLessEqual({1, 360}, {job.seconds for job in jobs})
        self.assertLessEqual({100, 300_000}, {job.size for job in jobs})

    def test_defaults_are_drawn_most_often(self):
        for field in ["limit", "streams", "deadline"]:
            self.assertEqual(Counter(getattr(cell, field) for cell in DRAWN).most_common(1)[0][0], 0, field)

    def test_no_cell_is_large_or_long(self):
        for cell in DRAWN:
            self.assertLessEqual(sum(job.size for job in cell.jobs), 8_000_000, cell.name)
            self.assertLessEqual(cell.slow_seconds, 460, cell.name)

    def test_each_cell_can_be_finished(self):
        for cell in DRAWN:
            self.assertTrue(cell.client in PARTIAL or not any(job.fails for job in cell.jobs), cell.name)
            self.assertTrue(cell.client != "plain" or all(job.seconds < cell.deadline for job in cell.jobs), cell.name)
            self.assertTrue(cell.event != "hung-worker" or cell.workers > 1, cell.name)

    def test_jobs_follow_a_purge_or_a_hang(self):
        for cell in DRAWN:
            if cell.event in ("purge", "hung-worker"):
                self.assertGreater(max(job.at for job in cell.jobs), cell.event_at, cell.name)

    def test_a_printed_cell_can_be_pasted(self):
        for cell in DRAWN[:50]:
            self.assertEqual(eval(cell.source()), cell)

    def test_names_are_unique(self):
        names = [cell.name for cell in grid.all_cells() + fixed.CELLS + DRAWN]
        self.assertEqual(len(set(names)), len(names))

    def test_the_slow_schedule_respects_the_limit_and_ordering(self):
        cell = Cell("a-cell", "go", (Batch(14, (10,)),), limit=10)
        self.assertEqual(cell.slow_seconds, 20)
        self.assertEqual(replace(cell, ordering_keys=2).slow_seconds, 70)


class Counting(unittest.TestCase):
    def test_a_second_run_is_a_repeat_and_no_lost_attempt(self):
        outcome = record_of(1, "0 0 run 0 1", "5 0 done 0", "6 0 run 0 2", "11 0 done 0").outcome()
        self.assertEqual((outcome.repeats, outcome.lost_attempts, outcome.seconds), (1, 0, 5))

    def test_attempts_without_a_run_are_lost(self):
        self.assertEqual(record_of(1, "0 0 run 0 3").outcome().lost_attempts, 2)

    def test_a_job_that_failed_on_purpose_may_run_once_more(self):
        record = record_of(1, "0 0 run 0 1", "0 0 failed 0", "10 0 run 0 2", "11 0 done 0")
        self.assertEqual(record.outcome().repeats, 0)

        report(record, "20 0 run 0 3")
        self.assertEqual(record.outcome().repeats, 1)

    def test_a_kill_excuses_only_its_workers_running_and_just_finished_jobs(self):
        record = record_of(4, "0 0 run 0 1", "0 0 run 1 1", "0 0 run 2 1", "0 1 run 3 1", "1 0 done 0", "29 0 done 1")
        record.lose(0, 30)

        report(record, "40 2 run 1 2", "40 2 run 2 2")
        self.assertEqual(record.outcome().repeats, 0)

        report(record, "40 2 run 0 2", "40 2 run 3 2")
        self.assertEqual(record.outcome().repeats, 2)

    def test_an_event_hits_the_worker_with_the_oldest_running_job(self):
        record = record_of(3, "0 0 run 0 1", "0 0 run 2 1", "0 1 run 1 1", "1 0 done 0")
        self.assertEqual(record.owner_of_oldest_job(), 1)

    def test_jobs_at_once_are_counted_for_each_worker(self):
        record = record_of(4, "0 0 run 0 1", "0 0 run 1 1", "0 1 run 2 1", "1 0 done 0", "1 0 run 3 1")
        self.assertEqual(record.outcome().at_once, 2)

    def test_a_dead_letter_is_counted_once(self):
        record = record_of(2, "0 0 run 0 1", "1 0 done 0")
        self.assertEqual((record.outcome().unfinished, record.outcome().seconds), (1, math.inf))

        record.dead_letters.append(1)
        self.assertEqual((record.outcome().unfinished, record.outcome().dead_letters), (0, 1))

    def test_lost_acks_excuse_only_the_jobs_that_had_just_finished(self):
        record = record_of(3, "0 0 run 0 1", "0 0 run 1 1", "0 0 run 2 1", "5 0 done 0", "25 0 done 1")
        record.lose_acks(20)
        report(record, "90 0 run 1 2")
        self.assertEqual(record.outcome().repeats, 0)
        report(record, "90 0 run 0 2", "90 0 run 2 2")
        self.assertEqual(record.outcome().repeats, 2)

    def test_a_purged_job_need_not_run(self):
        record = record_of(2, "9 0 run 1 1", "10 0 done 1")
        record.purge({0})
        self.assertEqual((record.outcome().unfinished, record.outcome().seconds), (0, 10))


class Judging(unittest.TestCase):
    def test_a_cell_fails_with_more_of_anything_than_its_twin(self):
        for figure in ["repeats", "dead_letters", "lost_attempts", "unfinished", "at_once"]:
            twin = replace(CLEAN, **{figure: 6})
            self.assertEqual(problems(KILLED, twin, **{figure: 6}), [], figure)
            self.assertEqual(problems(KILLED, twin, **{figure: 7}), [f"more {figure.replace('_', ' ')}"])

    def test_a_twins_dead_letter_counts_as_the_attempts_that_it_lost(self):
        twin = replace(CLEAN, dead_letters=1)
        self.assertEqual(problems(KILLED, twin, lost_attempts=4), [])
        self.assertEqual(problems(KILLED, twin, lost_attempts=5), ["more lost attempts"])
        self.assertEqual(problems(KILLED, twin, lost_attempts=1, dead_letters=1), ["more lost attempts"])

    def test_a_worker_may_use_more_of_its_limit_than_its_twin(self):
        self.assertEqual(problems(CELL, replace(CLEAN, at_once=2)), [])

    def test_slower_means_by_an_ack_deadline_and_by_a_tenth(self):
        for twin_seconds, seconds, is_slower in [(100, 160, False), (100, 161, True), (900, 999, False), (900, 1001, True)]:
            found = problems(CELL, replace(CLEAN, seconds=twin_seconds), seconds=seconds)
            self.assertEqual(found, ["slower"] if is_slower else [], seconds)

    def test_a_twin_with_a_repeat_a_dead_letter_or_too_many_jobs_sets_no_time(self):
        self.assertEqual(problems(CELL, replace(CLEAN, repeats=1), seconds=900), [])
        self.assertEqual(problems(CELL, replace(CLEAN, dead_letters=1), seconds=900), [])
        self.assertEqual(problems(CELL, replace(CLEAN, at_once=6), seconds=900), [])

    def test_an_equally_bad_twin_excuses_nothing_unless_something_failed(self):
        cases = {"repeats": "repeats", "dead_letters": "dead letters", "at_once": "over the limit", "unfinished": "unfinished"}
        for figure, problem in cases.items():
            twin = replace(CLEAN, **{figure: 6})
            for event in ["none", "close", "rolling-restart", "resubscribe"]:
                self.assertEqual(problems(replace(CELL, event=event), twin, **{figure: 6}), [f"{problem} without a fault"])

    def test_a_fixed_cell_can_forbid_lost_attempts(self):
        twin = replace(CLEAN, lost_attempts=15)
        self.assertEqual(problems(CELL, twin, lost_attempts=9), [])
        self.assertEqual(problems(replace(CELL, keeps_attempts=True), twin, lost_attempts=9), ["lost attempts"])

    def test_a_cost_is_named_and_has_a_bound(self):
        cell = replace(CELL, client="node5", streams=3)
        self.assertEqual(rules.judge(cell, CLEAN, CLEAN), rules.Verdict([], []))
        self.assertEqual(rules.judge(cell, replace(CLEAN, at_once=15), CLEAN), rules.Verdict([], ["node-js-limit-per-stream"]))
        self.assertEqual(problems(cell, at_once=16), ["more at once", "over the limit without a fault"])
        self.assertEqual(problems(replace(cell, streams=1), at_once=6), ["more at once", "over the limit without a fault"])

    def test_an_outage_excuses_no_repeat(self):
        outages = [cell for cell in DRAWN if cell.has_outage]
        self.assertEqual({cell.broker for cell in outages}, set(BROKERS))

        twin = replace(CLEAN, repeats=1)
        for cell in outages:
            if cell.balancer not in HTTP_PROXIES:
                self.assertIn("repeats without a fault", problems(cell, twin, repeats=1), cell.name)

    def test_each_cost_is_in_the_manual(self):
        for cost in rules.COSTS + grid.COSTS:
            page, anchor = cost.section.split("#")
            headings = re.findall(r"(?m)^#+ (.*)", (ROOT / "docs" / page).read_text())
            self.assertIn(anchor, [re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings], cost.name)

    def test_a_problem_is_confirmed_if_every_run_has_it(self):
        self.assertEqual(rules.confirmed([["slower", "more repeats"], ["slower"], ["more repeats", "slower"]]), ["slower"])
        self.assertEqual(rules.confirmed([["slower"], ["slower"], []]), [])

    def test_only_a_flawless_cell_does_not_wait_for_its_twin(self):
        self.assertFalse(rules.needs_twin(CELL, CLEAN))
        for figure in ["repeats", "dead_letters", "lost_attempts", "unfinished", "at_once"]:
            self.assertTrue(rules.needs_twin(CELL, replace(CLEAN, **{figure: 6})), figure)


class Comparing(unittest.TestCase):
    def problems(self, cell, **figures):
        return grid.problems(cell, Outcome(**figures), Outcome(seconds=75), is_timed=True)

    def test_a_further_round_passes_only_with_a_named_cost(self):
        for cell, costs in [
            (grid.combine("none", "python", 5, 1), ["python-idle-threads"]),
            (grid.combine("close", "node", 10, 2), ["node-js-limit-per-stream"]),
            (grid.combine("killed-node", "node", 5, 1, "ordered"), ["key-restarts-with-one-message"]),
            (grid.combine("none", "python", 1, 1), []),
            (grid.combine("none", "node", 5, 1, "ordered"), []),
            (grid.combine("killed-node", "go", 5, 1, "ordered"), []),
        ]:
            self.assertEqual(grid.costs(cell, Outcome(seconds=101)), costs, cell.name)
            self.assertEqual("worse than the previous release" in self.problems(cell, seconds=101), not costs, cell.name)
            self.assertEqual(grid.costs(cell, Outcome(seconds=76)), [], cell.name)

    def test_a_cost_excuses_neither_two_further_rounds_nor_a_repeat(self):
        cell = grid.combine("killed-node", "python", 5, 1)
        self.assertEqual(self.problems(cell, seconds=126), ["worse than the previous release"])
        self.assertEqual(self.problems(cell, seconds=101, repeats=1), ["repeated", "worse than the previous release"])


class Pool(unittest.TestCase):
    def test_a_slow_task_does_not_hold_up_the_others(self):
        last_has_run = threading.Event()
        order = []

        def task(name, action=lambda: None):
            def run():
                action()
                order.append(name)
                return list

            return Task(cells=1, mib=100, run=run)

        tasks = [task("slow", lambda: last_has_run.wait(600)), task("first"), task("second"), task("last", last_has_run.set)]
        run_all(tasks, max_cells=70, max_mib=200)
        self.assertEqual(order[:2], ["first", "second"])

    def test_an_urgent_task_starts_first_and_even_after_the_end(self):
        order = []

        def task(name, *further):
            return Task(cells=1, mib=100, run=lambda: order.append(name) or (lambda: list(further)))

        run_all([task("failing", task("again")), task("next")], max_cells=1, max_mib=1000, may_start=lambda: not order)
        self.assertEqual(order, ["failing", "again"])
