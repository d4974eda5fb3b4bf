"""Each Rust block of the contributors' tour is an excerpt from the file that is linked above it."""

import re
import unittest

from pages import CODE_BLOCK, ROOT

TOUR = ROOT / "docs/contributing/tour.md"
SOURCE = re.compile(r"^From \[(.+)\]\(\.\./\.\./\1\):\n\n\Z", re.MULTILINE)


def unindented(text: str) -> str:
    """Every line has a newline on both sides, so that an excerpt matches only whole lines."""
    return "".join(f"\n{line.strip()}" for line in text.splitlines()) + "\n"


class Tour(unittest.TestCase):
    def test_every_excerpt_is_in_its_file(self) -> None:
        tour = TOUR.read_text(encoding="utf-8")
        blocks = [block for block in CODE_BLOCK.finditer(tour) if block[1] == "rust"]
        self.assertTrue(blocks, "the tour has no excerpts")
        self.assertEqual(len(blocks), tour.count("```rust"), "a Rust block is indented or has attributes")

        for block in blocks:
            before, excerpt = tour[: block.start()], block[2]
            with self.subTest(page=TOUR.name, line=before.count("\n") + 1):
                source = SOURCE.search(before)
                if not source:
                    self.fail(f"this block needs the line 'From [PATH](../../PATH):' above it:\n{excerpt}")

                file = ROOT / source[1]
                code = file.read_text(encoding="utf-8") if file.is_file() else ""
                if unindented(excerpt) not in unindented(code):
                    self.fail(f"this excerpt is no longer in {source[1]}:\n{excerpt}")


if __name__ == "__main__":
    unittest.main()
