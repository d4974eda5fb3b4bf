"""Builds the bill of materials and compares it with the binary's dependencies. Run by `tests/run packaging:sbom`."""

import hashlib
import json
import subprocess
import sys
import tempfile
import tomllib
import unittest
from pathlib import Path

from support import ROOT

sys.path.append(str(ROOT / "deploy/release"))
from notices import linked_crates  # noqa: E402

VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["package"]["version"]
path: Path
sbom: dict


def setUpModule() -> None:
    global path, sbom
    out = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory()))
    subprocess.run([ROOT / "deploy/release/build", "sbom", f"--out={out}"], check=True)
    [path] = out.glob(f"landline-{VERSION}-*.cdx.json")
    sbom = json.loads(path.read_bytes())


class BillOfMaterials(unittest.TestCase):
    def test_it_describes_this_version(self) -> None:
        subject = sbom["metadata"]["component"]
        self.assertEqual((sbom["bomFormat"], sbom["specVersion"]), ("CycloneDX", "1.5"))
        self.assertEqual((subject["name"], subject["version"]), ("landline", VERSION))

    def test_it_lists_every_linked_crate_and_none_of_the_tests(self) -> None:
        target = path.name.removeprefix(f"landline-{VERSION}-").removesuffix(".cdx.json")
        linked = {(crate["name"], crate["version"]) for crate in linked_crates(target)}
        listed = {(component["name"], component["version"]) for component in sbom["components"]}

        self.assertGreater(len(linked), 100)
        self.assertEqual(linked - listed, set())
        self.assertEqual({"criterion", "proptest"} & {name for name, _ in listed}, set())

    def test_every_dependency_refers_to_a_component(self) -> None:
        components = {component["bom-ref"] for component in [sbom["metadata"]["component"], *sbom["components"]]}
        references = {name for entry in sbom["dependencies"] for name in [entry["ref"], *entry.get("dependsOn", [])]}
        self.assertEqual(references, components)

    def test_it_has_a_checksum(self) -> None:
        expected = f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n"
        self.assertEqual(path.with_name("SHA256SUMS").read_text(), expected)

    def test_it_neither_names_nor_litters_the_source_directory(self) -> None:
        self.assertFalse(ROOT.as_uri() in path.read_text())
        self.assertEqual(list(ROOT.glob("landline*.json")), [])


if __name__ == "__main__":
    unittest.main()
