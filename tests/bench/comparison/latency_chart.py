"""Draws p50 and p99 against the publish rate, as SVG."""

import io
import itertools

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator

from .curves import P99_LIMIT_MS, Curve
from .deployment import SYSTEMS, System
from .many_topics_tables import title

# The background is transparent, and every colour has a contrast of at least 3:1 with both white and GitHub's dark background.
GREY = "#737d88"
COLOURS = ["#c27c0e", "#e0533d", "#2f81f7", "#1a9e77", "#b362d6", GREY]
# Markers tell the systems apart without colour.
MARKERS = "v^osDPX"
STYLES = dict(zip(SYSTEMS, zip(itertools.cycle(COLOURS), itertools.cycle(MARKERS)), strict=False))
PANELS = {"p50_ms": "Median latency (p50)", "p99_ms": "Tail latency (p99)"}


def draw_panel(axes: Axes, curves: dict[System, Curve], percentile: str) -> None:
    for system, curve in curves.items():
        colour, marker = STYLES[system.broker]
        axes.loglog(
            list(curve),
            [result[percentile] for result in curve.values()],
            label=title(system),
            color=colour,
            marker=marker,
            markersize=5,
            linestyle="--" if system.is_before else "-",
            fillstyle="none" if system.is_before else "full",
        )

    axes.set_title(PANELS[percentile])
    axes.set_xlabel("Publishes per second")
    axes.grid(color=GREY, alpha=0.25)
    axes.spines[:].set_visible(False)

    axes.minorticks_off()
    axes.tick_params(length=0)
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.xaxis.set_major_formatter("{x:,g}")
    axes.yaxis.set_major_locator(LogLocator(subs=(1, 3)))
    axes.yaxis.set_major_formatter("{x:,g}")


def draw(curves: dict[System, Curve]) -> str:
    # The salt makes the element IDs, and so the file, depend only on the results.
    matplotlib.rcParams.update({"svg.hashsalt": "landline", "font.size": 11})
    matplotlib.rcParams.update({"text.color": GREY, "axes.labelcolor": GREY, "xtick.color": GREY, "ytick.color": GREY})

    figure = Figure(figsize=(10, 5), layout="constrained")
    median, tail = figure.subplots(1, 2, sharex=True, sharey=True)
    draw_panel(median, curves, "p50_ms")
    draw_panel(tail, curves, "p99_ms")

    median.set_ylabel("Milliseconds from publish to receipt")
    tail.tick_params(labelleft=True)
    tail.axhline(P99_LIMIT_MS, color=GREY, linestyle=":")
    figure.legend(handles=median.get_lines(), loc="outside lower center", ncols=min(len(curves), 4), frameon=False)

    svg = io.StringIO()
    figure.savefig(svg, format="svg", transparent=True, metadata={"Date": None, "Title": "Latency against publish rate"})
    return svg.getvalue()
