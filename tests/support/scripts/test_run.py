"""What tests/run reports. It runs from a copy, where cargo is a stand-in and gcloud and conda are missing."""

import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]


class Run(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name in ("bin", "tests/support"):
            (self.root / name).mkdir(parents=True)
        shutil.copytree(ROOT / "tests/support/steps", self.root / "tests/support/steps")
        for name in ("run", "support/tools.sh"):
            shutil.copy(ROOT / "tests" / name, self.root / "tests" / name)
        for name in ("bash", "dirname", "realpath", "cat", "cut", "sort", "mktemp", "rm", "sleep"):
            (self.root / "bin" / name).symlink_to(str(shutil.which(name)))
        for name in ("cc", "cargo", "cargo-nextest", "redis-server"):
            self.program(name, "echo 99.0")

    def program(self, name: str, script: str) -> None:
        path = self.root / "bin" / name
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)

    def run_steps(self, *arguments: str, **variables: str) -> tuple[int, str]:
        command, environment = [str(self.root / "tests/run"), *arguments], {"PATH": str(self.root / "bin"), **variables}
        result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        return result.returncode, result.stdout + result.stderr

    def listed_steps(self) -> set[str]:
        return set(re.findall(r"(?m)^([\w-]+)  ", self.run_steps("--list")[1]))

    def replace_steps(self, bodies: dict[str, str]) -> None:
        script = self.root / "tests/run"
        stand_ins = "".join(f"step_{step}() {{ {body}; }}\n" for step, body in bodies.items())
        script.write_text(script.read_text().replace("scratch=$(mktemp", f"{stand_ins}scratch=$(mktemp"))

    def test_a_small_machine_builds_with_one_job(self) -> None:
        script = self.root / "tests/run"
        script.write_text(script.read_text().replace("/proc/meminfo", "meminfo").replace("/sys/fs/cgroup/", ""))
        self.replace_steps({"format": 'echo "jobs=${CARGO_BUILD_JOBS:-all}"'})

        for total_gib, limit, jobs in [(8, "max", "1"), (16, str(8 << 30), "1"), (16, "max", "all")]:
            (self.root / "meminfo").write_text(f"MemTotal: {total_gib << 20} kB\n")
            (self.root / "memory.max").write_text(f"{limit}\n")
            self.assertIn(f"jobs={jobs}", self.run_steps("format")[1])

    def test_a_step_without_its_tool_is_skipped(self) -> None:
        status, output = self.run_steps("gcloud", "format", "redis-versions")
        self.assertEqual(status, 0, output)
        outcomes = re.findall(r"(?m)^-- (\S+) (\w+) in", output)
        self.assertEqual(outcomes, [("gcloud", "skipped"), ("format", "passed"), ("redis-versions", "skipped")])
        self.assertRegex(output, r"(?m)^== passed in \d+ s: format$")

    def test_ci_accepts_only_the_skip_of_an_optional_step(self) -> None:
        status, output = self.run_steps("gcloud", CI="1")
        self.assertEqual(status, 0, output)
        self.assertRegex(output, r"gcloud is optional in CI: \w+")

        status, output = self.run_steps("redis-versions", CI="1")
        self.assertEqual(status, 1, output)
        self.assertIn("is not optional in CI\n-- redis-versions FAILED", output)

    def test_ci_may_skip_the_benchmarks_whose_tools_are_not_installed(self) -> None:
        (self.root / "tests/bench").mkdir()
        for name in ("emulator", "hotspots"):
            (self.root / f"tests/bench/{name}.py").touch(0o755)

        status, output = self.run_steps("bench:emulator", "bench:hotspots:--only=latency", CI="1")
        self.assertEqual(status, 0, output)
        self.assertEqual(output.count("is optional in CI"), 2)

    def test_the_scheduled_tier_has_random_faults(self) -> None:
        self.replace_steps({step: f'echo "ran {step} $*"' for step in self.listed_steps()})
        status, output = self.run_steps("scheduled")
        self.assertEqual(status, 0, output)
        self.assertRegex(output, r"ran crash \d+\n")

    def test_the_upgrade_is_skipped_without_the_released_commit(self) -> None:
        self.program("git", "exit 128")
        status, output = self.run_steps("upgrade:short")
        self.assertEqual(status, 0, output)
        self.assertIn("-- upgrade:short skipped", output)

    def test_a_failure_in_the_fallback_is_not_hidden(self) -> None:
        self.program("cargo", "exit 100")
        status, output = self.run_steps("redis-versions")
        self.assertEqual(status, 1)
        self.assertIn("-- redis-versions FAILED", output)

    def test_the_checks_have_each_step_once_and_report_a_failure_in_the_background(self) -> None:
        listed = re.findall("tests/run checks: (.*)", self.run_steps("--list")[1])[0].split()
        # `lint` and `manual` each wait for the other to start.
        meet = ": >{}; for _ in {{1..600}}; do [ -e {} ] && return {}; sleep 0.1; done; return 77"
        bodies = {"lint": meet.format("a", "b", 1), "manual": meet.format("b", "a", 0)}
        self.replace_steps(dict.fromkeys(self.listed_steps(), ":") | bodies)
        status, output = self.run_steps("checks")
        self.assertEqual(status, 1, output)
        expected = [(step, "FAILED" if step == "lint" else "passed") for step in listed]
        self.assertCountEqual(re.findall(r"(?m)^-- (\S+) (\w+) in", output), expected)
        self.assertCountEqual(re.findall(r"(?m)^ +\d+ s  (\S+)$", output), listed)
        self.assertRegex(output, r"(?m)failed: lint$")

    def test_arguments_reach_the_script(self) -> None:
        self.program("cargo", 'echo "crashes=$LANDLINE_SIMULATION_CRASHES"')
        self.assertIn("crashes=12\n", self.run_steps("simulate", "--", "12")[1])

    def test_the_list_and_the_guide_have_every_step(self) -> None:
        steps = set(re.findall(r"(?m)^step_([\w-]+)\(\)", (ROOT / "tests/run").read_text()))
        self.assertEqual(self.listed_steps(), steps)
        first_cells = " ".join(re.findall(r"(?m)^\| (`.*?) \| ", (ROOT / "tests/README.md").read_text()))
        self.assertLessEqual(steps, set(re.findall(r"`([\w-]+)[ :`]", first_cells)))
