"""Every step, longer run and benchmark at least starts in some tier."""

import contextlib
import io
import os
import re
import subprocess
import sys
import tempfile
import tomllib
import unittest
from pathlib import Path

from support import ROOT

BENCH = ROOT / "tests/bench"
sys.path.append(str(BENCH))
import short  # noqa: E402

LIST = subprocess.check_output([ROOT / "tests/run", "--list"], text=True)
TIERS = {tier: steps.split() for tier, steps in re.findall(r"(?m)^(tests/run[ \w]*): (.*)", LIST)}
SCHEDULED = TIERS["tests/run scheduled"]
# These scripts are executable, but measure nothing.
NOT_BENCHMARKS = {"readme", "short", "sizing"}


def starts(command: str, steps: list[str]) -> bool:
    return any(f"{step}:".startswith(f"{command}:") for step in steps)


def scheduled_benchmarks() -> set[str]:
    names = {step.split(":")[1] for step in SCHEDULED if step.startswith("bench:")}
    if "short" in names:
        names |= set(short.ARGUMENTS)
    if "neighbours" in SCHEDULED:
        names.add("neighbours")
    return names


class Tiers(unittest.TestCase):
    def test_every_step_is_in_a_tier(self) -> None:
        steps = re.findall(r"(?m)^([\w-]+)  ", LIST)
        in_tiers = [step for tier in TIERS.values() for step in tier]

        self.assertIn("simulate", steps)
        self.assertEqual([step for step in steps if not starts(step, in_tiers)], [], "add these to SMALL_RUNS in tests/run")

    def test_every_longer_run_is_scheduled(self) -> None:
        section = (ROOT / "tests/README.md").read_text().partition("### Longer runs")[2]
        runs = re.findall(r"(?m)^\| `([\w:-]+)", section)
        steps = SCHEDULED + [f"bench:{name}" for name in scheduled_benchmarks()]

        self.assertIn("packaging:image", runs)
        self.assertEqual([run for run in runs if not starts(run, steps)], [], "add these to SMALL_RUNS in tests/run")

    def test_every_benchmark_script_is_scheduled(self) -> None:
        scripts = {path.stem for path in BENCH.glob("*.py") if os.access(path, os.X_OK)}
        self.assertEqual(scripts - NOT_BENCHMARKS, scheduled_benchmarks() - NOT_BENCHMARKS, "update tests/bench/short.py")

    def test_every_cargo_benchmark_is_scheduled(self) -> None:
        declared = {bench["name"] for bench in tomllib.loads((ROOT / "Cargo.toml").read_text())["bench"]}
        self.assertEqual(declared, set(re.findall(r"--bench=(\w+)", " ".join(SCHEDULED))), "update SMALL_RUNS in tests/run")


class ShortBenchmarks(unittest.TestCase):
    def test_the_scripts_have_the_options_that_they_are_given(self) -> None:
        for name, arguments in short.ARGUMENTS.items():
            declared = re.findall(r'add_argument\(\s*"(--[\w-]+)"', (BENCH / f"{name}.py").read_text())
            self.assertLessEqual(set(re.findall(r"--[\w-]+", arguments)), set(declared), name)

    def test_only_a_missed_ratio_is_tolerated(self) -> None:
        script = Path(self.enterContext(tempfile.TemporaryDirectory()), "benchmark.py")
        cases = {"pass": True, "exit('a ratio is below 0.7')": True, "exit('a message was lost')": False, "exit(1)": False}

        for source, expected in cases.items():
            script.write_text(source)
            with contextlib.redirect_stderr(io.StringIO()):
                self.assertEqual(short.passes(script, []), expected, source)
