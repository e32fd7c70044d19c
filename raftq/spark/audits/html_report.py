"""Renders the report of `raftq audit` as one HTML file, with embedded plots and without scripts."""

import base64
import io
from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from html import escape
from typing import Any, Final

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from raftq.past.accounting.balance import html_table
from raftq.past.record import utc
from raftq.spark.report import ACTIVITY_COLUMNS, AuditReport, AuditSummary, activity_cells, queue_label

_QUEUES_PLOTTED: Final = 8
_ROWS_MAX: Final = 2_000
_BAR_HOURS_MAX: Final = 6
_HOUR: Final = timedelta(hours=1)
_AUDIT_COLUMNS: Final = ("audit", "result", "checked", "violations", "question")
_COLORS: Final = {"audited": "#1a7f37", "gap": "#eac54f", "lost": "#8250df", "failed": "#cf222e"}

_STYLE: Final = """
body { font: 15px/1.5 system-ui, sans-serif; color: #1f2328; max-width: 70em; margin: 2em auto; padding: 0 1em }
table { border-collapse: collapse; width: 100% }
th, td { text-align: left; padding: .3em .7em; border-bottom: 1px solid #d1d9e0; vertical-align: top }
.number { text-align: right; white-space: nowrap }
img { max-width: 100% } li, p { overflow-wrap: anywhere }
.timeline { display: grid; grid-template-columns: auto 1fr; gap: .3em 1em }
.track { position: relative; background: #f6f8fa } .track i { position: absolute; height: 100%; min-width: 3px }
.axis { display: flex; flex-wrap: wrap; justify-content: space-between }
.passed { color: #1a7f37 } .failed, .findings { color: #cf222e } .incomplete { color: #9a6700 }
"""


def render_html(report: AuditReport) -> str:
    """The complete page for `report`."""
    lines = report.finding_lines()
    violations = [line for line in lines if not line.startswith("note ")]
    notes = [line.removeprefix("note ") for line in lines if line.startswith("note ")]
    # A backup has no log, and so no events.
    activity = [] if report.backup else ["<h2>Activity</h2>", *_activity(report.activity)]
    parts = [
        '<!doctype html><html lang="en"><head><meta charset="utf-8">',
        '<meta name="viewport" content="width=device-width, initial-scale=1">',
        f"<title>raftq audit: {report.verdict}</title><style>{_STYLE}</style></head><body>",
        f'<h1>raftq audit: <span class="{report.verdict}">{report.verdict}</span></h1>',
        f"<p>{escape(report.summary_line())}<br>Source: {escape(', '.join(report.directories))}</p>",
        f"<h2>Balance</h2>{html_table(report.balance)}" if report.balance else "",
        _list("Findings", violations),
        *_timeline(report),
        "<h2>Audits</h2>",
        _table(_AUDIT_COLUMNS, map(_audit_cells, report.audits), numeric=["violations"]),
        *activity,
        _list("Notes", notes),
        "</body></html>\n",
    ]
    return "\n".join(parts)


def _audit_cells(audit: AuditSummary) -> Sequence[object]:
    if audit.skipped:
        result = "skipped"
        checked = audit.skipped
    else:
        result = "passed" if audit.passed else "FAILED"
        checked = f"{audit.checked:,} {audit.unit}"
    return audit.name, result, checked, audit.violations, audit.question


def _timeline(report: AuditReport) -> list[str]:
    """For a log archive, a bar for each group that shows the state of each period."""
    if report.archive is None or not report.archive.spans:
        return []
    rows = [
        f'<div>group {group}</div><div class="track">'
        + "".join(
            f'<i style="left:{start:.3%};width:{stop - start:.3%};background:{_COLORS[span.state]}" '
            f'title="{span.state}: {utc(span.since)} to {utc(span.until)}"></i>'
            for span, start, stop in spans
        )
        + "</div>"
        for group, spans in report.archive.placed().items()
    ]
    first, last = map(utc, report.archive.bounds)
    legend = " ".join(f'<b style="color:{color}">&#9632;</b> {state}' for state, color in _COLORS.items())
    proven = report.proven_lines()
    if not proven:
        proven = ["Nothing is proven."]
    facts = [*proven, *report.archive.identity_lines()]
    return [
        f"<h2>Timeline</h2><p>{'<br>'.join(map(escape, facts))}</p>",
        '<div class="timeline">',
        *rows,
        f'<div></div><div class="axis"><span>{first}</span><span>{legend}</span><span>{last}</span></div></div>',
    ]


def _list(title: str, lines: Sequence[str]) -> str:
    items = "".join(f"<li>{escape(line)}</li>" for line in lines)
    return f'<h2>{title}</h2><ul class="{title.lower()}">{items}</ul>' if lines else ""


def _activity(rows: Sequence[dict[str, Any]]) -> list[str]:
    if not rows:
        return ["<p>The logs hold no message events, or no audit on events was selected.</p>"]
    _queue, _hour, *figure_columns = ACTIVITY_COLUMNS
    newest = sorted(rows, key=lambda row: row["hour"])[-_ROWS_MAX:]
    return [
        (
            f"<p>The plots show up to {_QUEUES_PLOTTED} of the busiest queues. Time in queue (wait) runs "
            "from publish to first delivery.</p>"
        ),
        _plots(rows),
        _table(ACTIVITY_COLUMNS, map(activity_cells, newest), numeric=figure_columns),
        "<p>Earlier hours are in the JSON report.</p>" if len(rows) > len(newest) else "",
    ]


def _table(columns: Sequence[str], rows: Iterable[Sequence[object]], numeric: Sequence[str]) -> str:
    """Render an HTML table. The columns named in `numeric` are aligned to the right."""
    classes = ["number" if column in numeric else "text" for column in columns]

    def table_row(tag: str, cells: Sequence[object]) -> str:
        elements = (
            f'<{tag} class="{css_class}">{escape(str(cell))}</{tag}>'
            for css_class, cell in zip(classes, cells, strict=True)
        )
        return f"<tr>{''.join(elements)}</tr>"

    lines = [table_row("th", columns), *(table_row("td", row) for row in rows)]
    return "<table>" + "\n".join(lines) + "</table>"


def _plots(rows: Sequence[dict[str, Any]]) -> str:
    traffic = Counter[int]()
    for row in rows:
        traffic[row["queue"]] += row["published"] + row["delivered"]
    queues = [[row for row in rows if row["queue"] == queue] for queue, _ in traffic.most_common(_QUEUES_PLOTTED)]
    figure = Figure(figsize=(11, 6), layout="constrained")
    panels = {
        "published": "Published per hour",
        "redelivered": "Redeliveries per hour",
        "p50": "Time in queue, median (ms)",
        "p99": "Time in queue, 99th percentile (ms)",
    }
    for number, (name, title) in enumerate(panels.items(), 1):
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
    data = base64.b64encode(image.getvalue()).decode()
    return f'<img alt="{"; ".join(panels.values())}" src="data:image/svg+xml;base64,{data}">'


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
