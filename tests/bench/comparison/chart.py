"""Draws one bar chart per workload, as SVG."""

from collections.abc import Iterator

from . import cases
from .markdown import number
from .runner import Results
from .systems import FSYNC, NATS, NATS_SYNC, NO_SYNC, POSTGRES, REDIS

WIDTH, HEIGHT, LABEL, BAR = 440, 168, 130, 230
# The vertical position of each bar. A gap separates the two durability levels.
BARS = {NO_SYNC: 34, NATS: 52, FSYNC: 78, REDIS: 96, POSTGRES: 114, NATS_SYNC: 132}


def panel(results: Results, title: str, row: str, figure: str) -> Iterator[str]:
    values = {system: results.median(row, system, figure) for system in BARS}
    yield f'<text x="12" y="22" font-weight="bold">{title}</text>'
    for system, y in BARS.items():
        width, color = BAR * values[system] / max(values.values()), "#9aa0a6" if system in (NATS, NATS_SYNC) else "#1a66c2"
        yield f'<text x="{LABEL - 6}" y="{y + 11}" text-anchor="end">{system}</text>'
        yield f'<rect x="{LABEL}" y="{y}" width="{width:.1f}" height="14" fill="{color}"/>'
        yield f'<text x="{LABEL + width + 5:.1f}" y="{y + 11}">{number(values[system])}</text>'


def draw(results: Results) -> str:
    panels = [(f"{row}: messages per second", row, "rate") for row in cases.THROUGHPUT]
    panels += [(f"Latency, {figure}: milliseconds (lower is better)", cases.AFTER_START, figure) for figure in ("p50", "p99")]
    size = f"0 0 {2 * WIDTH} {(len(panels) + 1) // 2 * HEIGHT}"
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="{size}" font-family="sans-serif" font-size="12" fill="#202124">',
        "<title>Landline and NATS JetStream</title>",
        '<rect width="100%" height="100%" fill="#fff"/>',
    ]
    for index, arguments in enumerate(panels):
        lines += [f'<g transform="translate({index % 2 * WIDTH} {index // 2 * HEIGHT})">', *panel(results, *arguments), "</g>"]
    return "\n".join([*lines, "</svg>\n"])
