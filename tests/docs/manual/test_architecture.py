"""The tree on the architecture page has the order that the layer test enforces, and omits no module of the connector."""

import re
import unittest

from pages import ROOT, code_blocks

PAGE = "docs/contributing/architecture.md"
TREE = code_blocks(PAGE, "text", "Layout")[0]
LAYER_TEST = (ROOT / "tests/integration/repository/layers.rs").read_text(encoding="utf-8")
# These are compiled only for tests.
TEST_MODULES = {"rig", "tests"}


def constant(name: str) -> str:
    return LAYER_TEST.split(f"const {name}:")[1].split("\n];")[0]


def connector_tree() -> list[str]:
    [entries] = re.findall(r"(?m)^connector/.*\n((?: .*\n)+)", TREE)
    return re.findall(r"(?m)^  (\w+)", entries)


class Architecture(unittest.TestCase):
    def test_the_top_level_is_in_the_order_of_the_layers(self) -> None:
        layers: dict[str, int] = {}
        for depth, layer in enumerate(re.findall(r'"(.+)"', constant("LAYERS"))):
            for part in layer.split():
                layers.setdefault(part.split("/")[0], depth)

        shown = re.findall(r"(?m)^(\w+)/", TREE)
        self.assertEqual(set(shown), {name for name in layers if (ROOT / "src" / name).is_dir()})
        self.assertEqual(shown, sorted(shown, key=layers.__getitem__))

    def test_the_connectors_parts_are_in_the_order_of_their_layers(self) -> None:
        parts = re.findall(r'\("(\w+)",', constant("CONNECTOR_PARTS"))

        self.assertEqual(connector_tree(), ["facade", *parts])

    def test_every_module_of_the_connector_is_listed(self) -> None:
        table = (ROOT / PAGE).read_text(encoding="utf-8").split("| Modules in `connector/` |")[1].split("\n\n")[0]
        listed = {*connector_tree(), *re.findall(r"`(\w+)(?:/|\.rs)`", table)}

        self.assertEqual(listed, {file.stem for file in (ROOT / "src/connector").glob("*.rs")} - TEST_MODULES)
