"""Collects the README, the manual and every file that they link to into a directory for mdBook.

Pages and images keep their paths in the repository, so the links between them need no change. A link to any other file leads to a
generated page that shows the file, so the site needs no address for the repository. The manual's index becomes the sidebar.
"""

import os
import re
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
HOME = ROOT / "README.md"
INDEX = ROOT / "docs/README.md"
IMAGES = {".gif", ".jpg", ".png", ".svg"}
# Code is matched first, so that text in it is not taken for a link. A link to another host has a colon before its path.
CODE_OR_LINK = re.compile(r"^ *```.*?^ *```$|`[^`]+`|\]\((?P<path>[^)\s#:]+)(?P<anchor>#[^)\s]*)?\)", re.MULTILINE | re.DOTALL)
# A heading begins a part of the sidebar, unless it only groups other headings.
INDEX_ENTRY = re.compile(r"^###? (?P<part>.+)(?=\n+[^#\n])|^\| \[(?P<title>[^]]+)\]\((?P<path>[^)#]+)\)", re.MULTILINE)


def is_source(file: Path) -> bool:
    return file.suffix != ".md" and file.suffix not in IMAGES


def site_path(file: Path) -> Path:
    path = file.relative_to(ROOT)
    if not is_source(file):
        return path

    # Web servers often hide names that begin with a dot.
    visible = "/".join(part.lstrip(".") for part in path.parts)
    return Path("source", f"{visible}.md")


def markdown(file: Path) -> str:
    title = f"# `{file.relative_to(ROOT)}`\n\n"
    if file.is_dir():
        return title + "".join(f"- [`{entry.name}`]({entry.name})\n" for entry in sorted(file.iterdir()) if entry.is_file())

    text = file.read_text(encoding="utf-8")
    return f"{title}````````{file.suffix[1:]}\n{text}\n````````\n" if is_source(file) else text


def convert(file: Path) -> tuple[str, list[Path]]:
    """Returns the file's page on the site, and the files that the page links to."""
    if is_source(file) and file.is_file():
        return markdown(file), []

    targets = []

    def relink(found: re.Match[str]) -> str:
        if not found["path"]:
            return found[0]

        target = ((file if file.is_dir() else file.parent) / found["path"]).resolve()
        if not target.exists() or ROOT not in target.parents:
            sys.exit(f"{file.relative_to(ROOT)} links to {found['path']}, which is not in the repository")
        targets.append(target)

        return f"]({os.path.relpath(site_path(target), site_path(file).parent)}{found['anchor'] or ''})"

    return CODE_OR_LINK.sub(relink, markdown(file)), targets


def collect(directory: Path) -> set[Path]:
    """Writes everything that can be reached from the README and the index, and returns the files that became pages."""
    pages: set[Path] = set()
    waiting = [HOME, INDEX]

    while waiting:
        file = waiting.pop()
        copy = directory / site_path(file)
        copy.parent.mkdir(parents=True, exist_ok=True)

        if file.suffix in IMAGES:
            shutil.copyfile(file, copy)
        elif file not in pages:
            text, targets = convert(file)
            copy.write_text(text, encoding="utf-8")
            pages.add(file)
            waiting += targets

    return pages


def sidebar(pages: set[Path]) -> str:
    """mdBook builds only the pages in its sidebar, so those that the index does not list come last."""
    lines = [f"[Overview]({site_path(HOME)})", f"[Contents]({site_path(INDEX)})"]
    unlisted = pages - {HOME, INDEX}

    for entry in INDEX_ENTRY.finditer(INDEX.read_text(encoding="utf-8")):
        if entry["part"]:
            lines.append(f"\n# {entry['part']}\n")
        elif (page := (INDEX.parent / entry["path"]).resolve()) in unlisted:
            lines.append(f"- [{entry['title']}]({site_path(page)})")
            unlisted.remove(page)

    lines.append("- [Files in the repository]()")
    lines += [f"  - [{page.relative_to(ROOT)}]({site_path(page)})" for page in sorted(unlisted)]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    out = Path(sys.argv[1])
    (out / "SUMMARY.md").write_text(sidebar(collect(out)), encoding="utf-8")
