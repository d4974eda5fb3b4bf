"""Formats results and replaces the generated parts of a page."""

import re
from collections.abc import Iterable, Sequence

GENERATED = re.compile(r"(<!-- Generated: ([\w-]+) -->\n).*?(<!-- End of generated results\. -->)", re.DOTALL)


def number(value: float) -> str:
    """At most three significant digits."""
    return f"{float(f'{value:.3g}'):,.0f}" if value >= 10 else f"{value:.2f}"


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    first, *others = ("| " + " | ".join(row) + " |" for row in (head, *rows))
    return "\n".join([first, "|---" * len(head) + "|", *others])


def fill(page: str, sections: dict[str, str]) -> str:
    """Parts that are not among the sections stay as they are."""
    return GENERATED.sub(lambda found: f"{found[1]}{sections[found[2]]}\n{found[3]}" if found[2] in sections else found[0], page)
