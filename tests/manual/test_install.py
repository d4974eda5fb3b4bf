"""A fast check of what `cargo install --git` requires. `tests/run install` performs the installation."""

import json
import subprocess
import unittest

from pages import ROOT


class Install(unittest.TestCase):
    def test_only_one_package_has_binaries(self):
        nested = [path for top in ROOT.iterdir() if top.is_dir() and top.name != "target" for path in top.rglob("Cargo.toml")]
        binaries = []
        for manifest in [ROOT / "Cargo.toml", *nested]:
            command = ["cargo", "metadata", "--no-deps", "--format-version=1", "--manifest-path", manifest]
            for package in json.loads(subprocess.check_output(command))["packages"]:
                binaries += [target["name"] for target in package["targets"] if "bin" in target["kind"]]
        self.assertEqual(binaries, ["landline"])
