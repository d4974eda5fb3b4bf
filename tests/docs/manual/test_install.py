"""Fast checks of what the README's build commands require. `tests/run install` performs the installation."""

import json
import subprocess
import unittest

from pages import ROOT


def packages_with_features(edges):
    command = ["cargo", "tree", "--locked", "--no-dedupe", "--prefix=none", "--format={p} {f}", f"--edges={edges}"]
    return set(subprocess.check_output(command, cwd=ROOT, text=True).splitlines())


class Install(unittest.TestCase):
    def test_only_one_package_has_binaries(self):
        nested = [path for top in ROOT.iterdir() if top.is_dir() and top.name != "target" for path in top.rglob("Cargo.toml")]
        binaries = []
        for manifest in [ROOT / "Cargo.toml", *nested]:
            command = ["cargo", "metadata", "--no-deps", "--format-version=1", "--manifest-path", manifest]
            for package in json.loads(subprocess.check_output(command))["packages"]:
                binaries += [target["name"] for target in package["targets"] if "bin" in target["kind"]]
        self.assertEqual(binaries, ["landline"])

    def test_the_tests_add_no_feature_to_a_dependency_of_the_server(self):
        compiled_again = packages_with_features("normal,build") - packages_with_features("normal,build,dev")
        self.assertEqual(compiled_again, set(), "enable the tests' features of these packages in Cargo.toml")
