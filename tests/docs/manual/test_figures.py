"""The figures of the README and the sizing page are those of the performance page."""

import sys
import unittest

from pages import ROOT

sys.path.append(str(ROOT / "tests/bench"))
import readme  # noqa: E402
import sizing  # noqa: E402

README = (ROOT / "README.md").read_text(encoding="utf-8")


class Figures(unittest.TestCase):
    def test_the_readme_is_current(self) -> None:
        self.assertEqual(readme.updated(), README, "run tests/bench/readme.py")

    def test_the_summary_of_the_performance_page_is_current(self) -> None:
        self.assertIn(readme.summary(), readme.PAGE.read_text(encoding="utf-8"), "run tests/bench/readme.py")

    def test_the_sizing_page_is_current(self) -> None:
        page = sizing.PAGE.read_text(encoding="utf-8")
        self.assertEqual(page.count("<!-- Generated: "), 2)
        self.assertEqual(sizing.updated(), page, "run tests/bench/sizing.py")

    def test_the_readme_rounds_to_one_digit(self) -> None:
        row = {readme.CPU_TIME: "1,420", readme.LATENCY: "0.44 / 1,290"}
        results = {f"{broker}, secured": row for broker in readme.BROKERS}

        self.assertIn("| Redis | 700 | 0.4 | 1,000 |", readme.rates(results))

    def test_the_readme_has_one_generated_table(self) -> None:
        self.assertEqual(README.count("<!-- Generated: "), 1)
