"""Every alert links to its section of the runbooks."""

import re
import unittest
from pathlib import Path

import helm
import yaml

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy/helm"
PAGE = "docs/operating/runbooks.md"


def links(rule_file: dict) -> dict[str, str | None]:
    """The runbook_url of each alert."""
    rules = [rule for group in rule_file["groups"] for rule in group["rules"]]
    return {rule["alert"]: rule["annotations"].get("runbook_url") for rule in rules if "alert" in rule}


def shipped_links() -> dict[str, str | None]:
    return links(yaml.safe_load((CHART / "files/rules.yaml").read_text(encoding="utf-8")))


def rendered_links(url: str | None) -> dict[str, str | None]:
    values = {"metrics": {"prometheusRule": {"enabled": True, "runbookUrl": url}}, "settings": {"AUTH": "off"}}
    rendered = helm.run("template", str(CHART), "--show-only=templates/monitoring.yaml", values=values)
    return links(yaml.safe_load(rendered)["spec"])


class Runbooks(unittest.TestCase):
    def test_every_alert_links_to_the_heading_with_its_name(self):
        headings = re.findall(r"^#+ (Landline\w+)$", (ROOT / PAGE).read_text(encoding="utf-8"), re.MULTILINE)

        self.assertTrue(headings)
        self.assertCountEqual(headings, shipped_links())
        self.assertEqual(shipped_links(), {heading: f"{PAGE}#{heading.lower()}" for heading in headings})

    def test_the_chart_sets_the_base_of_every_link(self):
        url = "https://git.example.com/landline/docs/operating/runbooks.md?at=main&plain=0"

        self.assertEqual(rendered_links(url), {alert: f"{url}#{alert.lower()}" for alert in shipped_links()})

    def test_the_links_are_unchanged_without_a_base(self):
        # None removes the value, as `helm upgrade --reuse-values` from an older chart does.
        for url in ("", None):
            with self.subTest(url=url):
                self.assertEqual(rendered_links(url), shipped_links())

    def test_a_base_that_would_break_the_links_is_rejected(self):
        for url in ("example.com/runbooks", "https://example.com/#top", 'https://example.com/"', "https://example.com/{{"):
            with self.subTest(url=url), self.assertRaisesRegex(helm.HelmError, "runbookUrl"):
                rendered_links(url)
