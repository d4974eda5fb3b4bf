"""The quick checks of a release. `tests/run packaging:release` builds and installs one."""

import json
import subprocess
import sys
import unittest

from support import ROOT

sys.path.append(str(ROOT / "deploy/release"))
from notices import cargo, third_party_notices  # noqa: E402

TARGETS = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu", "x86_64-apple-darwin", "aarch64-apple-darwin"]


def version(text: str) -> list[int]:
    return [int(part) for part in f"{text}.0.0".split(".")[:3]]


class Dependencies(unittest.TestCase):
    def test_none_needs_a_newer_rust_than_landline_declares(self) -> None:
        platforms = [f"--filter-platform={target}" for target in TARGETS]
        packages = json.loads(cargo("metadata", "--format-version=1", *platforms))["packages"]
        declared = {
            (package["name"], package["version"]): package["rust_version"] for package in packages if package["rust_version"]
        }
        [ours] = [rust for (name, _), rust in declared.items() if name == "landline"]
        self.assertGreater(len(declared), 100)
        self.assertEqual({package: rust for package, rust in declared.items() if version(rust) > version(ours)}, {})

    def test_the_notices_cover_crates_bundled_c_libraries_and_console_scripts(self) -> None:
        for target in TARGETS:
            with self.subTest(target=target):
                notices = third_party_notices(target)
                for text in ("\ntokio 1.", "Fabrice Bellard", "Meta Platforms", "\nhtmx\n", "\nuplot\n"):
                    self.assertTrue(text in notices, text)
                self.assertFalse("\nproptest " in notices)


class BillOfMaterials(unittest.TestCase):
    def build_without_tools(self, *parts: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-B", str(ROOT / "deploy/release/build"), *parts]
        return subprocess.run(command, env={"PATH": "/nonexistent"}, capture_output=True, text=True, check=False)

    def test_naming_it_without_its_tool_is_an_error(self) -> None:
        result = self.build_without_tools("sbom")
        self.assertEqual(result.returncode, 2)
        self.assertIn("sbom needs cargo-cyclonedx", result.stderr)

    def test_the_default_parts_leave_it_out_with_a_warning(self) -> None:
        self.assertIn("warning: leaving out the bill of materials", self.build_without_tools().stderr)

    def test_the_workflow_builds_one_with_each_archive(self) -> None:
        lines = (ROOT / ".github/workflows/release.yaml").read_text().splitlines()
        builds = [line for line in lines if "deploy/release/build archive" in line]
        self.assertTrue(builds)
        self.assertEqual([line for line in builds if " sbom " not in line], [])
