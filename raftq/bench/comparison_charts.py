"""Draws the charts of `raftq bench compare`: a file for each figure, with a panel for each workload.

They show the median over the rounds, and its range as a line or a band. The throughput chart leaves
out workloads that do not saturate a broker. The legend gives each broker's durability.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from raftq.bench.cases import CASES
from raftq.bench.optional_packages import library
from raftq.bench.result_rows import CaseSummary, Row, percentile_ms, summarise

_COLORS: Final = (
    *("#0072b2", "#e69f00", "#009e73", "#cc79a7", "#d55e00", "#56b4e9"),
    *("#7f7f7f", "#8c564b", "#bcbd22", "#332288"),
)
"""The colorblind-safe ones come first."""
_BARS: Final = {
    "throughput": ("messages_per_second", "Messages a second (more is better)"),
    "cpu": ("node_cpu_seconds_per_million", "Processor seconds of all nodes for a million messages (less is better)"),
    "memory": ("node_rss_megabytes_max", "Memory of the largest node, MB (less is better)"),
    "failover": (
        "longest_gap_ms",
        "Longest time without an acknowledgement when the leader is killed, ms (less is better)",
    ),
    "idle": ("idle_cpu_share", "Cores used by all nodes while workers wait (less is better)"),
    "flood": ("p99_factor", "A quiet queue's p99 beside a flood, relative to alone (less is better)"),
    "failed": ("longest_wait_ms", "Longest send to a quiet queue while jobs fail, ms (less is better)"),
}
"""By file: a field of the rows, and the title."""
_PERCENTILES: Final = (0, 25, 50, 75, 90, 95, 99, 99.5, 99.9, 99.95, 99.99)
_NAMED: Final = (0, 50, 90, 99, 99.9, 99.99)
_COLUMNS: Final = 3
_PANEL_WIDTH_INCHES: Final = 4.4
_FRAME_INCHES: Final = 1.0
"""The height of a panel without its bars."""
_CURVES_INCHES: Final = 3.2
_TITLE_INCHES: Final = 8.0
_BAR_INCHES: Final = 0.24
_LINE_INCHES: Final = 0.2
_DOTS_PER_INCH: Final = 130

DrawPanel = Callable[[Any, list[CaseSummary], dict[str, str]], None]


class _Chart(NamedTuple):
    name: str
    title: str
    panels: dict[str, list[CaseSummary]]
    """By workload: the brokers that have something to show."""
    draw_panel: DrawPanel
    panel_inches: float


def draw(rows: Sequence[Row], directory: Path) -> list[Path]:
    """Write the charts that these rows have data for, and return their paths.

    Raises: NotInstalled when there is no matplotlib; OSError.
    """
    found = summarise(row for row in rows if "not_measured" not in row)
    titles = dict.fromkeys(each.title for brokers in found.values() for each in brokers)
    colors = dict(zip(titles, _COLORS * len(titles), strict=False))
    rounds = len({row["round"] for row in rows})
    note = f"Median, smallest and largest value of {'up to ' * (rounds > 1)}{rounds} round{'s' * (rounds > 1)}"
    written = []
    for picture in _pictures(found, len(titles)):
        if picture.panels:
            written.append(directory / f"{picture.name}.png")
            _render(picture, note, colors).savefig(written[-1], dpi=_DOTS_PER_INCH)
    return written


def _pictures(found: dict[str, list[CaseSummary]], brokers: int) -> Iterator[_Chart]:
    for name, (field, title) in _BARS.items():
        shown = {case: [each for each in all_ if each.values(field)] for case, all_ in found.items()}
        panels = {
            case: each for case, each in shown.items() if each and (CASES[case].is_saturated or name != "throughput")
        }
        yield _Chart(name, title, panels, partial(_bars, field), _FRAME_INCHES + _BAR_INCHES * brokers)
    shown = {case: [each for each in all_ if each.latencies()] for case, all_ in found.items()}
    timed = {case: each for case, each in shown.items() if each}
    title = "Latency in milliseconds, by percentile (less is better)"
    yield _Chart("latency", title, timed, _curves, _CURVES_INCHES)


def _render(picture: _Chart, note: str, colors: dict[str, str]) -> Any:
    """A matplotlib figure: a grid of panels above the legend."""
    panels = picture.panels
    brokers = {each.title: each for summaries in panels.values() for each in summaries}
    columns = min(_COLUMNS, len(panels))
    lines = math.ceil(len(panels) / columns)
    foot = _LINE_INCHES * (len(brokers) + 2)
    width = max(_PANEL_WIDTH_INCHES * columns, _TITLE_INCHES)
    height = picture.panel_inches * lines + foot
    figure = library("matplotlib.figure").Figure(figsize=(width, height), layout="constrained")
    above, below = figure.subfigures(2, 1, height_ratios=(height - foot, foot))
    above.suptitle(picture.title, x=0.01, ha="left", weight="bold", fontsize=11)
    axes = list(above.subplots(lines, columns, squeeze=False).flat)
    for axis, (case, summaries) in zip(axes, panels.items(), strict=False):
        axis.set_title(case, loc="left", fontsize=10)
        axis.spines[["top", "right"]].set_visible(False)
        axis.tick_params(labelsize=8)
        picture.draw_panel(axis, summaries, colors)
    for axis in axes[len(panels) :]:
        axis.remove()
    patch = library("matplotlib.patches").Patch
    handles = [
        patch(color=colors[title], label=f"{title}: acknowledged when {each.durability}")
        for title, each in brokers.items()
    ]
    legend = below.legend(handles=handles, loc="upper left", frameon=False, fontsize=8)
    legend.set_title(note, {"size": 8})
    legend.set_alignment("left")
    return figure


def _bars(field: str, axis: Any, summaries: list[CaseSummary], colors: dict[str, str]) -> None:
    """One labelled bar per broker, with raftq's on top."""
    largest = max(max(each.values(field)) for each in summaries)
    for position, each in enumerate(summaries):
        values = each.values(field)
        middle = median(values)
        axis.barh(position, middle, color=colors[each.title], height=0.7)
        axis.plot([min(values), max(values)], [position, position], color="black", linewidth=1)
        text = f" {middle:,.{0 if middle >= 100 else 1 if middle >= 1 else 3}f}"
        if lost := sum(each.values("lost")):
            text += f", {lost:,.0f} messages lost"
        axis.text(max(values), position, text, va="center", fontsize=8)
    axis.set_yticks(range(len(summaries)), [each.broker for each in summaries])
    axis.set_xlim(0, largest * 1.25 or 1)
    axis.invert_yaxis()
    axis.xaxis.set_major_locator(library("matplotlib.ticker").MaxNLocator(4))
    axis.xaxis.set_major_formatter(library("matplotlib.ticker").EngFormatter(sep=""))


def _curves(axis: Any, summaries: list[CaseSummary], colors: dict[str, str]) -> None:
    """Latency by percentile, on a scale of nines. Percentiles with too few messages are left out."""
    for each in summaries:
        rounds = each.latencies()
        count = min(latencies.get_total_count() for latencies in rounds)
        shown = [p for p in _PERCENTILES if count * (100 - p) >= 100]
        values = [[percentile_ms(latencies, p) for latencies in rounds] for p in shown]
        nines = [100 / (100 - p) for p in shown]
        color = colors[each.title]
        axis.plot(nines, [median(found) for found in values], color=color)
        axis.fill_between(nines, list(map(min, values)), list(map(max, values)), color=color, alpha=0.2)
    axis.set_xscale("log")
    axis.set_yscale("log")
    axis.set_xticks([100 / (100 - p) for p in _NAMED], [f"{p:g}" for p in _NAMED])
    axis.yaxis.set_major_locator(library("matplotlib.ticker").LogLocator(subs=(1, 2, 5)))
    axis.yaxis.set_major_formatter(library("matplotlib.ticker").FormatStrFormatter("%g"))
    axis.minorticks_off()
    axis.grid(alpha=0.3)
