"""Reads the manual's Markdown pages."""

import pathlib
import re
import textwrap

ROOT = pathlib.Path(__file__).resolve().parents[3]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), ROOT / "tests/README.md", *ROOT.glob("tests/bench/*.md")])
CODE_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
STEP_BLOCK = re.compile(r"^ +```sh\n(.*?)^ +```$", re.MULTILINE | re.DOTALL)


def prose(page: pathlib.Path) -> str:
    return CODE_BLOCK.sub("", page.read_text(encoding="utf-8"))


def links(page: pathlib.Path) -> list[str]:
    """The targets of the page's links and images within the repository."""
    return [target for target in re.findall(r"\]\(([^)\s]+)\)", prose(page)) if "://" not in target]


def anchors(page: pathlib.Path) -> set[str]:
    headings = re.findall(r"^#+ (.+)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def code_blocks(page: str, language: str, heading: str = "") -> list[str]:
    """The code blocks of a page, or of one of its second-level sections."""
    text = (ROOT / page).read_text(encoding="utf-8")
    if heading:
        text = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return [code for found, code in CODE_BLOCK.findall(text) if found == language]


def step_blocks(page: str, heading: str) -> list[str]:
    """The commands in the numbered steps of a second-level section."""
    section = (ROOT / page).read_text(encoding="utf-8").split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return [textwrap.dedent(code) for code in STEP_BLOCK.findall(section)]
