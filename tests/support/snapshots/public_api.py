#!/usr/bin/env python3
"""Compares the library's public items, as rustdoc lists them, with tests/support/snapshots/public-api.txt.

Run it after `cargo doc --no-deps --lib`. `--update` rewrites the list. It has the types and functions, and the methods of the
types that open or run a node. The documentation's examples check signatures, and the descriptor test checks the generated
protocol types.
"""

import argparse
import re
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
SNAPSHOT = ROOT / "tests" / "support" / "snapshots" / "public-api.txt"
GENERATED = "landline::api::proto::"
LINK = re.compile(r'<a class="\w+" href="(\w+)(?:/index|\.(\w+))\.html"')
METHOD = re.compile(r'id="(?:ty)?method\.(\w+)"')
WITH_METHODS = {"Node", "Connector", "Broker", "Embedded", "Redis"}
# What follows these headings belongs to other types or traits.
FOREIGN = re.compile(r'id="(?:deref-methods|trait-implementations|synthetic-implementations|foreign-impls|implementors)')


def methods(page: Path) -> list[str]:
    return METHOD.findall(FOREIGN.split(page.read_text(), maxsplit=1)[0])


def items(directory: Path, path: str) -> Iterator[str]:
    """Follows the links of a module's page, so that pages left by an earlier run do not count."""
    index = (directory / "index.html").read_text().partition('id="main-content"')[2]
    yield from (f"{path}::{name}" for name in re.findall(r'id="reexport\.(\w+)"', index))
    for term in re.findall(r"<dt[ >].*?</dt>", index, flags=re.DOTALL):
        link = LINK.search(term)
        if link is None or "reexport." in term or "pub use" in term:
            continue
        first, name = link.groups()
        yield f"{path}::{name or first}"
        if name is None:
            yield from items(directory / first, f"{path}::{first}")
        elif name in WITH_METHODS:
            yield from (f"{path}::{name}::{method}" for method in methods(directory / f"{first}.{name}.html"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--docs", type=Path, default=ROOT / "target" / "doc", help="rustdoc's output directory")
    parser.add_argument("--snapshot", type=Path, default=SNAPSHOT)
    parser.add_argument("--update", action="store_true")
    options = parser.parse_args()
    found = {item for item in items(options.docs / "landline", "landline") if not item.startswith(GENERATED)}
    known = set(options.snapshot.read_text().splitlines())
    if options.update:
        known = found
        options.snapshot.write_text("".join(f"{item}\n" for item in sorted(known)))
    problems = [f"removed: {item}" for item in sorted(known - found)] + [f"added: {item}" for item in sorted(found - known)]
    if problems:
        advice = "Make a new item pub(crate). If the change is intended, run tests/support/snapshots/public_api.py --update."
        sys.exit("\n".join([*problems, advice]))


if __name__ == "__main__":
    main()
