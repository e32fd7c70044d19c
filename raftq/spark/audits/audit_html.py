"""Renders the report of `raftq audit` as one HTML file, with embedded plots and without scripts."""

import base64
import io
from collections import Counter
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any, Final

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from raftq.past.recorded_log import utc
from raftq.spark import html_pages
from raftq.spark.audit_report import ACTIVITY_COLUMNS, AuditReport, AuditSummary, activity_cells, queue_label

_QUEUES_PLOTTED: Final = 8
_ROWS_MAX: Final = 2_000
_BAR_HOURS_MAX: Final = 6
_HOUR: Final = timedelta(hours=1)
_COLORS: Final = {"audited": "#1a7f37", "gap": "#eac54f", "lost": "#8250df", "failed": "#cf222e"}

_PANELS: Final = {
    "published": "Published per hour",
    "redelivered": "Redeliveries per hour",
    "p50": "Time in queue, median (ms)",
    "p99": "Time in queue, 99th percentile (ms)",
}


def render_html(report: AuditReport) -> str:
    """The complete page for `report`."""
    lines = report.finding_lines()
    newest = sorted(report.activity, key=lambda row: row["hour"])[-_ROWS_MAX:]
    return html_pages.render(
        "audit.html",
        report=report,
        violations=[line for line in lines if not line.startswith("note ")],
        notes=[line.removeprefix("note ") for line in lines if line.startswith("note ")],
        audits=list(map(_audit_cells, report.audits)),
        activity=list(map(activity_cells, newest)),
        activity_columns=ACTIVITY_COLUMNS,
        plots=_plots(report.activity) if report.activity else "",
        panels=_PANELS.values(),
        queues_plotted=_QUEUES_PLOTTED,
        colors=_COLORS,
        utc=utc,
    )


def _audit_cells(audit: AuditSummary) -> Sequence[object]:
    if audit.skipped:
        result = "skipped"
        checked = audit.skipped
    else:
        result = "passed" if audit.passed else "FAILED"
        checked = f"{audit.checked:,} {audit.unit}"
    return audit.name, result, checked, audit.violations, audit.question


def _plots(rows: Sequence[dict[str, Any]]) -> str:
    """An SVG image of the busiest queues, in Base64."""
    traffic = Counter[int]()
    for row in rows:
        traffic[row["queue"]] += row["published"] + row["delivered"]
    queues = [[row for row in rows if row["queue"] == queue] for queue, _ in traffic.most_common(_QUEUES_PLOTTED)]
    figure = Figure(figsize=(11, 6), layout="constrained")
    for number, (name, title) in enumerate(_PANELS.items(), 1):
        _panel(figure.add_subplot(2, 2, number, title=title), queues, name)
    first_panel = figure.axes[0]
    handles: Any = first_panel.containers
    if not handles:  # The panel has lines instead of bars.
        handles = first_panel.lines
    labels = [queue_label(queue_rows[0]) for queue_rows in queues]
    figure.legend(handles, labels, loc="outside lower center", ncols=4, frameon=False)
    image = io.BytesIO()
    # Without these two fields, the image names neither the library nor the time.
    figure.savefig(image, format="svg", metadata=dict.fromkeys(("Creator", "Date")))
    return base64.b64encode(image.getvalue()).decode()


def _panel(axes: Axes, queues: list[list[dict[str, Any]]], name: str) -> None:
    """Plot the figure `name` from the rows of each queue: as bars for a few hours, and as lines for many."""
    times = [datetime.fromisoformat(row["hour"]) for rows in queues for row in rows]
    first = min(times)
    hours = range((max(times) - first) // _HOUR + 1)
    first_row = queues[0][0]
    is_count = name in first_row  # Otherwise it is a percentile of the time in queue.
    width = 0.8 / len(queues)
    for number, rows in enumerate(queues):
        # An hour without deliveries has no wait, so it gets a gap and not a zero.
        values = [0.0 if is_count else float("nan")] * len(hours)
        for row in rows:
            figures = row if is_count else row["time_in_queue_ms"]
            if figures:
                hour = (datetime.fromisoformat(row["hour"]) - first) // _HOUR
                values[hour] = figures[name]
        if len(hours) > _BAR_HOURS_MAX:
            axes.plot(hours, values, marker=".", markersize=3, linewidth=1)
        else:
            axes.bar([hour - 0.4 + number * width for hour in hours], values, width, align="edge")
    ticks = hours[:: 1 + len(hours) // 6]
    axes.set_xticks(ticks, [(first + hour * _HOUR).strftime("%b %d\n%H:%M UTC") for hour in ticks])
    axes.set(xlim=(-1, len(hours)), ylim=(0, max(axes.get_ylim()[1], 1)), axisbelow=True)
    axes.yaxis.set_major_locator(MaxNLocator(5, integer=is_count))
    axes.yaxis.set_major_formatter("{x:,.10g}")
    axes.grid(axis="y", alpha=0.3)
