"""Draws the charts of a load: its rates, backlog and latency over time, and its latency by percentile."""

import math
from pathlib import Path
from typing import Any, Final

from raftq.bench.extra import library
from raftq.bench.load.report import Report

_PERCENTILES: Final = (0, 25, 50, 75, 90, 95, 99, 99.5, 99.9, 99.95, 99.99)
_NAMED: Final = (0, 50, 90, 99, 99.9, 99.99)
_INCHES: Final = (8, 4)
_DOTS_PER_INCH: Final = 130


def prepare(directory: Path) -> None:
    """Check that charts can be drawn, and create their directory. Raises: NotInstalled, OSError."""
    library("matplotlib.figure")
    directory.mkdir(parents=True, exist_ok=True)


def draw(report: Report, directory: Path) -> list[Path]:
    """Write the charts, and return their paths. Raises: NotInstalled, OSError."""
    charts = {
        "throughput": ("Messages per second", _throughput),
        "backlog": ("Messages sent and not yet received", _backlog),
        "latency-over-time": ("p99 latency of each second, ms", _latency_over_time),
        "latency": ("Latency from the scheduled send, ms", _latency),
    }
    written = []
    for name, (title, draw_lines) in charts.items():
        figure = library("matplotlib.figure").Figure(figsize=_INCHES, layout="constrained")
        axis = figure.subplots()
        draw_lines(axis, report)
        axis.set_title(title, loc="left", weight="bold")
        axis.set_ylim(bottom=0)
        axis.spines[["top", "right"]].set_visible(False)
        axis.grid(alpha=0.3)
        axis.legend(frameon=False)
        written.append(directory / f"{name}.png")
        figure.savefig(written[-1], dpi=_DOTS_PER_INCH)
    return written


def _over_time(axis: Any, report: Report, label: str, field: str, *, is_rate: bool = False) -> None:
    shown = [second for second in report.timeline if second.phase != "fill" or report.workload.is_catch_up]
    values = []
    for second in shown:
        value = getattr(second, field)
        values.append(math.nan if value is None else value / (second.seconds if is_rate else 1))
    axis.plot([second.second for second in shown], values, label=label, marker=".")
    axis.set_xlabel("seconds")


def _throughput(axis: Any, report: Report) -> None:
    _over_time(axis, report, "sent", "sent", is_rate=True)
    _over_time(axis, report, "received", "received", is_rate=True)
    if report.workload.rate is not None:
        axis.axhline(report.workload.rate, label="--rate", color="gray", linestyle="--")


def _backlog(axis: Any, report: Report) -> None:
    _over_time(axis, report, "backlog", "backlog")


def _latency_over_time(axis: Any, report: Report) -> None:
    _over_time(axis, report, "to acknowledgement", "acknowledge_p99_ms")
    _over_time(axis, report, "to receive", "receive_p99_ms")


def _latency(axis: Any, report: Report) -> None:
    """Percentiles are on a scale of nines. Those with too few messages are left out."""
    histograms = {"to acknowledgement": report.acknowledge, "to receive": report.receive}
    for label, histogram in histograms.items():
        shown = [each for each in _PERCENTILES if histogram.count * (100 - each) >= 100]
        nines = [100 / (100 - each) for each in shown]
        axis.plot(nines, list(map(histogram.percentile_ms, shown)), label=label, marker=".")
    axis.set_xlim(1, 100 / (100 - _NAMED[-1]))
    axis.set_xscale("log")
    axis.set_xticks([100 / (100 - each) for each in _NAMED], [f"{each:g}" for each in _NAMED])
    axis.minorticks_off()
    axis.set_xlabel("percentile")
