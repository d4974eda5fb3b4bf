#!/usr/bin/env python3
"""Compares the library's public items, as rustdoc lists them, with tests/snapshots/public-api.txt.

Run it after `RUSTDOCFLAGS="--cfg all_docs" cargo doc --no-deps --lib`, which also lists the items that are otherwise hidden.
`--update` adds the new items to the snapshot; it never removes one. Signatures are checked by `tests/run upgrade:api`, and the
generated protocol types by the descriptor test.
"""

import argparse
import re
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SNAPSHOT = ROOT / "tests" / "snapshots" / "public-api.txt"
GENERATED = "landline::api::proto::"
LINK = re.compile(r'<a class="\w+" href="(\w+)(?:/index|\.(\w+))\.html"')
MEMBER = re.compile(r'id="(structfield|variant|tymethod|method|associatedconstant|associatedtype)\.([\w.]+)"')
# What follows these headings belongs to other types or traits.
FOREIGN = re.compile(r'id="(?:deref-methods|trait-implementations|synthetic-implementations|foreign-impls|implementors)')


def members(page: str) -> Iterator[str]:
    for kind, name in MEMBER.findall(FOREIGN.split(page, maxsplit=1)[0]):
        yield f"{name} (required)" if kind == "tymethod" else name.replace(".field.", ".")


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
        else:
            yield from (f"{path}::{name}::{member}" for member in members((directory / f"{first}.{name}.html").read_text()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--docs", type=Path, default=ROOT / "target" / "doc", help="rustdoc's output directory")
    parser.add_argument("--snapshot", type=Path, default=SNAPSHOT)
    parser.add_argument("--update", action="store_true")
    options = parser.parse_args()
    found = {item for item in items(options.docs / "landline", "landline") if not item.startswith(GENERATED)}
    known = set(options.snapshot.read_text().splitlines())
    if options.update:
        known |= found
        options.snapshot.write_text("".join(f"{item}\n" for item in sorted(known)))
    problems = [f"removed, which breaks programs that use it: {item}" for item in sorted(known - found)]
    advice = "make it pub(crate), or run tests/snapshots/public_api.py --update"
    problems += [f"added; {advice}: {item}" for item in sorted(found - known)]
    sys.exit("\n".join(problems) or None)


if __name__ == "__main__":
    main()
