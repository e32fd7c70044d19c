"""Renders the report of `raftq analyze` as one HTML file, which has no scripts and loads nothing.

Names, errors and keys come from users. They reach the page only through `_text`, so that they cannot
add markup or reorder the text around them.
"""

from collections.abc import Iterable, Iterator, Sequence
from html import escape
from typing import Final

from raftq.past.accounting.balance import html_table
from raftq.spark.analysis import charts, figures
from raftq.spark.analysis.aggregates import DETAILED_MAX, Details, Totals
from raftq.spark.analysis.breakdown import BREAKDOWN_COLUMNS
from raftq.spark.analysis.causes.kinds import OF_FAILURE
from raftq.spark.analysis.episodes import needs_no_consumer
from raftq.spark.analysis.findings import ExplainedPeriod
from raftq.spark.analysis.problems import FAILURES, Problem
from raftq.spark.analysis.report import (
    COLUMNS,
    DONE_NOTE,
    GAP_NOTE,
    PREFETCH_NOTE,
    TASK_COLUMNS,
    AnalysisReport,
    SubscriptionReport,
    task_rows,
)

_LEADING_FINDINGS_MAX: Final = 5
"""This many get a line above the table of queues, which must begin on the first screen."""
_FINDINGS_MAX: Final = 50
_CHARTED_FINDINGS_MAX: Final = 8
_GAPS_MAX: Final = 50
_BALANCES_MAX: Final = 50
_ROWS_MAX: Final = 500

_FINDING_CHARTS: Final = (charts.RATES, charts.BACKLOG, charts.TIME_IN_FLIGHT, charts.IN_FLIGHT)
_FAILURE_CHARTS: Final = (charts.RATES, charts.FAILED, charts.BACKLOG, charts.TIME_IN_FLIGHT)
_SUBSCRIPTION_CHARTS: Final = (
    *(charts.RATES, charts.BACKLOG, charts.LONGEST_WAIT),
    *(charts.IN_FLIGHT, charts.TIME_IN_FLIGHT, charts.FAILED),
)

_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'"
_STYLE: Final = """
body { font: 15px/1.45 system-ui, sans-serif; color: #1f2328; background: #fff; max-width: 76em; margin: 1.5em auto; \
padding: 0 1.2em }
h1 { font-size: 1.7em; margin: 0 } h2 { font-size: 1.25em; margin: 1.6em 0 .4em } \
h3 { font-size: 1.05em; margin: 1.2em 0 .3em }
p { margin: .3em 0 } p, li, h2, h3, td { overflow-wrap: anywhere } a { color: #0969da; text-decoration: none }
header { margin-bottom: 1em } section { border-top: 2px solid #d1d9e0; margin-top: 2em } section h2 { margin-top: .8em }
.quiet, dd { color: #59636e; font-size: .9em } dt { font-weight: 600; font-size: .9em; margin-top: .4em } \
dd { margin: 0 }
.card { border: 1px solid #d1d9e0; border-left: 5px solid #cf222e; border-radius: 6px; padding: .6em 1em; \
margin: .7em 0; break-inside: avoid }
.card h2, .card h3 { margin: 0 } \
.card h3 .quiet { font-weight: 400; font-size: .85em; margin-left: .8em; display: inline-block }
ol.card { padding-left: 2.4em } ol.card a { font-weight: 600; margin-right: .5em }
.minor { border-left-color: #bf8700 } .gaps { background: #fff8c5; border-color: #bf8700 }
.facts { margin: .3em 0; padding-left: 1.2em } \
pre { background: #f6f8fa; padding: .5em; white-space: pre-wrap; overflow-wrap: anywhere; user-select: all }
.charts { display: grid; gap: .4em 1em; margin-top: .5em; grid-template-columns: repeat(auto-fit, minmax(230px, 1fr)) }
section .charts { grid-template-columns: repeat(auto-fit, minmax(min(320px, 100%), 1fr)) }
figure { margin: 0 } figcaption { font-size: .82em; font-weight: 600 } \
figcaption span { margin-left: .8em; font-weight: 400 }
figcaption span::before { content: ""; display: inline-block; width: .9em; height: 3px; margin-right: .3em; \
vertical-align: middle; background: currentColor }
svg { display: block; width: 100% } svg text { font-size: 10.5px; fill: #59636e } section svg text { font-size: 8.5px }
.grid { stroke: #d1d9e0; stroke-width: .6 } .bad { fill: #ffebe9 } \
.slo { stroke: #cf222e; stroke-dasharray: 3 3; stroke-width: .8 }
.line { fill: none; stroke: currentColor; stroke-width: 1.3; stroke-linejoin: round; stroke-linecap: round } \
.area { fill: currentColor; opacity: .14 }
.blue { color: #0969da } .green { color: #1a7f37 } .purple { color: #8250df } .orange { color: #bc4c00 } \
.red { color: #cf222e }
.scroll { overflow-x: auto } \
table { border-collapse: collapse; width: 100%; font-size: .93em; font-variant-numeric: tabular-nums }
th, td { text-align: left; padding: .3em .5em; border-bottom: 1px solid #d1d9e0; vertical-align: top } \
td { min-width: 5em }
th { color: #59636e; font-size: .9em; white-space: nowrap } \
.number { text-align: right; white-space: nowrap; min-width: 0 }
.tiles { display: flex; flex-wrap: wrap; gap: .6em; margin: .6em 0 } \
.tiles div { background: #f6f8fa; border-radius: 6px; padding: .4em .9em; flex: 1 1 auto }
.tiles b { display: block; font-size: 1.1em } .tiles .quiet { font-size: .8em } \
code { font: .92em ui-monospace, monospace }
"""

_TERMS: Final = {
    "Wait": (
        "From when a message is due to its delivery. Delays and backoff are not waiting. A message "
        "that a consumer gives back from its prefetch buffer has not failed, and goes on waiting. The "
        "percentiles cover deliveries; what was never delivered is in the backlog and the SLO share."
    ),
    "Time in flight": PREFETCH_NOTE,
    "Done": "From when a message is first due to its success, through retries and consumers' buffers.",
    "Late": "The messages that had neither succeeded nor died within the SLO of being first due.",
    "Met SLO": (
        "The share of messages none of whose waits was longer than the SLO. A message that still waits "
        "counts against it once it is overdue, and so does one that was removed while it was due."
    ),
    "Bad period": "A stretch of time in which some message was in a wait that missed the SLO. Charts shade it.",
    "Backlog": "The messages that are due and not delivered. Charts show its mean, so a short peak can be higher.",
}


def render_html(report: AnalysisReport) -> str:
    """The complete page for `report`."""
    anchors = {
        (queue.totals.name, queue.totals.subscription): f"subscription-{number}"
        for number, queue in enumerate(report.queues)
        if queue.details is not None and not needs_no_consumer(queue.totals)
    }
    is_well = bool(report.queues) and not report.findings and not report.gaps
    terms = "".join(f"<dt>{term}</dt><dd>{meaning}</dd>" for term, meaning in _TERMS.items())
    parts = [
        '<!doctype html><html lang="en"><head><meta charset="utf-8">',
        '<meta name="viewport" content="width=device-width, initial-scale=1">',
        f'<meta http-equiv="Content-Security-Policy" content="{_POLICY}">',
        f"<title>raftq analyze: {report.headline()}</title><style>{_STYLE}</style></head><body>",
        f'<header><p class="quiet">raftq analyze {_text(report.source)}</p>',
        f'<h1 class="{"green" if is_well else ""}">{report.headline()}</h1>',
        f'<p class="quiet">{report.scope()}</p></header>',
        *_balances(report),
        *_gaps(report.gaps),
        *_leading_findings(report.findings),
        *_overview(report, anchors),
        *_findings(report, anchors),
    ]
    for queue in report.queues:
        anchor = anchors.get((queue.totals.name, queue.totals.subscription))
        if queue.details is not None and anchor is not None:
            parts += _subscription(queue, queue.details, anchor, report.slo_seconds)
    parts.append(f"<section><h2>Terms</h2><dl>{terms}</dl></section></body></html>\n")
    return "\n".join(parts)


def _text(text: str) -> str:
    """A user's text as HTML. Control characters and other invisible ones are shown as escapes."""
    visible = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)
    return f"<bdi>{escape(visible)}</bdi>"


def _link(html: str, anchor: str | None) -> str:
    return html if anchor is None else f'<a href="#{anchor}">{html}</a>'


def _more(count: int, noun: str) -> str:
    """A note on the items that the page leaves out."""
    if count <= 0:
        return ""
    return f'<p class="quiet">The JSON report has {figures.counted(count, f"more {noun}")}.</p>'


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]], *, text_columns: int) -> str:
    """Render a table whose cells are HTML. All but the first `text_columns` columns are aligned to the right."""

    def row(tag: str, cells: Sequence[str]) -> str:
        texts = "".join(f"<{tag}>{cell}</{tag}>" for cell in cells[:text_columns])
        numbers = "".join(f'<{tag} class="number">{cell}</{tag}>' for cell in cells[text_columns:])
        return f"<tr>{texts}{numbers}</tr>"

    lines = [row("th", columns), *(row("td", cells) for cells in rows)]
    return '<div class="scroll"><table>' + "\n".join(lines) + "</table></div>"


def _with_separators(cells: Sequence[str]) -> list[str]:
    return [f"{int(cell):,}" if cell.isdecimal() else cell for cell in cells]


def _balances(report: AnalysisReport) -> Iterator[str]:
    balances = report.consumed_balances()
    yield f'<div class="scroll">{html_table(balances[:_BALANCES_MAX])}</div>'
    yield _more(len(balances) - _BALANCES_MAX, "balance")


def _gaps(gaps: Sequence[str]) -> Iterator[str]:
    if gaps:
        yield f'<div class="card gaps"><h2>The source has {figures.counted(len(gaps), "gap")}</h2>'
        yield f"<p>{GAP_NOTE}</p><ul>"
        yield from (f"<li>{_text(gap)}</li>" for gap in gaps[:_GAPS_MAX])
        yield f"</ul>{_more(len(gaps) - _GAPS_MAX, 'gap')}</div>"


def _leading_findings(problems: Sequence[Problem]) -> Iterator[str]:
    if not problems:
        return
    yield '<ol class="card">'
    for number, problem in enumerate(problems[:_LEADING_FINDINGS_MAX]):
        heading = _text(f"{problem.label}: {problem.title}")
        yield f"<li>{_link(heading, f'finding-{number}')} {_when(problem)}</li>"
    yield "</ol>"


def _when(problem: Problem) -> str:
    if problem.start is None or problem.stop is None:
        return ""
    return f'<span class="quiet">{figures.span(problem.start, problem.stop)}</span>'


def _findings(report: AnalysisReport, anchors: dict[tuple[str, str], str]) -> Iterator[str]:
    if report.findings:
        yield "<h2>Findings</h2>"
    for number, problem in enumerate(report.findings[:_FINDINGS_MAX]):
        link = _link(_text(problem.label), anchors.get((problem.name, problem.subscription)))
        heading = f"{link}: {_text(problem.title)}{_when(problem)}"
        is_minor = problem.kind == FAILURES
        yield f'<div id="finding-{number}" class="card{" minor" if is_minor else ""}"><h3>{heading}</h3>'
        facts = "".join(f"<li>{_text(each)}</li>" for each in problem.facts.sentences())
        yield f'<ul class="facts">{facts}</ul><p>{_text(problem.explanation)}</p>'
        if (breakdown := problem.facts.breakdown) is not None:
            yield f'<p class="quiet">{_text(breakdown.caption())}</p>'
            rows = (list(map(_text, row.cells())) for row in breakdown.rows)
            yield _table(BREAKDOWN_COLUMNS, rows, text_columns=2)
        if problem.replay is not None:
            yield f"<p>{_text(problem.replay.reason)}</p><pre>{_text(problem.replay.command)}</pre>"
        if number < _CHARTED_FINDINGS_MAX:
            yield _finding_charts(problem, report.slo_seconds)
        yield "</div>"
    yield _more(len(report.findings) - _FINDINGS_MAX, "finding")


def _finding_charts(problem: Problem, slo_seconds: float) -> str:
    if problem.start is None or problem.stop is None or not problem.timeline:
        return ""
    shaded = [charts.ShadedRange(problem.start, problem.stop)]
    drawn = (
        charts.draw(chart, problem.timeline, shaded=shaded, slo_seconds=slo_seconds)
        for chart in (_FAILURE_CHARTS if OF_FAILURE & set(problem.causes) else _FINDING_CHARTS)
    )
    return f'<div class="charts">{"".join(drawn)}</div>'


def _overview(report: AnalysisReport, anchors: dict[tuple[str, str], str]) -> Iterator[str]:
    if not report.queues:
        return
    rows = []
    for queue in report.queues[:_ROWS_MAX]:
        name, subscription, *cells = queue.cells()
        *numbers, share, done, late = _with_separators(cells)
        if queue.totals.missed and not queue.note:
            share = f'<b class="red">{share}</b>'
        if queue.totals.late and not queue.note:
            late = f'<b class="red">{late}</b>'
        link = _link(_text(name), anchors.get((name, subscription)))
        rows.append([link, _text(subscription), *numbers, share, done, late])
    yield "<h2>Queues</h2>"
    yield _table(COLUMNS, rows, text_columns=2)
    yield f'<p class="quiet">{PREFETCH_NOTE} {DONE_NOTE}</p>'
    for queue in report.queues[:DETAILED_MAX]:
        if queue.note:
            name = _text(figures.label(queue.totals.name, queue.totals.subscription))
            yield f'<p class="quiet"><b>{name}</b>: {queue.note}</p>'
    yield _more(len(report.queues) - _ROWS_MAX, "subscription")
    if report.omitted_subscriptions:
        omitted = figures.counted(report.omitted_subscriptions, "more subscription")
        yield f'<p class="quiet">The analysis leaves out {omitted}, which fared no worse.</p>'
    if any(queue.details is None for queue in report.queues):
        yield (
            f'<p class="quiet">The first {DETAILED_MAX} have details below. For those of another, '
            "analyze its queue with <code>--queue</code>.</p>"
        )


def _subscription(queue: SubscriptionReport, details: Details, anchor: str, slo_seconds: float) -> Iterator[str]:
    totals = queue.totals
    yield f'<section id="{anchor}"><h2>{_text(figures.label(totals.name, totals.subscription))}</h2>'
    yield _tiles(totals)
    shaded = [charts.ShadedRange(period.start, period.stop) for period in details.periods]
    drawn = (
        charts.draw(chart, details.timeline, shaded=shaded, slo_seconds=slo_seconds) for chart in _SUBSCRIPTION_CHARTS
    )
    yield f'<div class="charts">{"".join(drawn)}</div>'
    yield from _tasks(queue)
    yield from _periods(queue.periods)
    yield from _failures(totals, details)
    yield from _keys(details)
    yield "</section>"


def _tiles(totals: Totals) -> str:
    def durations(*seconds: float | None) -> str:
        return " / ".join(map(figures.duration, seconds))

    waiting = "waiting at the end"
    if totals.waiting:
        waiting += f", for up to {figures.duration(totals.oldest_waiting_seconds)}"
    tiles = {
        f"met the SLO; {totals.missed:,} missed it": figures.percentage(totals.slo_share),
        "wait: p50 / p99 / max": durations(*totals.wait),
        "in flight, with prefetching: p50 / p99 / max": durations(*totals.in_flight),
        "done: p50 / p99 / max": durations(*totals.completion),
        waiting: f"{totals.waiting:,}",
    }
    cells = (f'<div><b>{value}</b><span class="quiet">{name}</span></div>' for name, value in tiles.items())
    return f'<div class="tiles">{"".join(cells)}</div>'


def _tasks(queue: SubscriptionReport) -> Iterator[str]:
    rows = [[_text(task), *_with_separators(cells)] for _, task, *cells in task_rows([queue])]
    if rows:
        yield "<h3>Tasks</h3>"
        yield _table(TASK_COLUMNS[1:], rows, text_columns=1)


def _periods(periods: Sequence[ExplainedPeriod]) -> Iterator[str]:
    if not periods:
        return
    rows = [
        [
            figures.span(explained.period.start, explained.period.stop),
            _text(explained.title),
            f"{explained.period.missed:,}",
            figures.duration(explained.period.longest_wait),
            f"{explained.peak_backlog:,}",
        ]
        for explained in periods
    ]
    yield "<h3>Worst periods</h3>"
    columns = ("when", "cause", "missed waits", "longest wait", "peak backlog")
    yield _table(columns, rows, text_columns=2)


def _failures(totals: Totals, details: Details) -> Iterator[str]:
    retries = totals.retries
    if not totals.failed and not retries.attempts:
        return
    yield "<h3>Failures and retries</h3>"
    yield (
        f"<p>{totals.failed:,} of {figures.counted(totals.attempts, 'attempt')} failed. "
        f"Retries: {retries.attempts:,}, of which {retries.succeeded:,} succeeded and "
        f"{retries.failed:,} failed. The failed retries spent {figures.duration(retries.failed_seconds)} "
        "in flight, including prefetching.</p>"
    )
    rows = []
    for group in details.errors:
        error = f"<code>{_text(group.error)}</code>"
        if group.example != group.error:
            error += f'<br><span class="quiet">such as {_text(group.example)}</span>'
        rows.append(
            [
                error,
                f"{group.attempts:,}",
                f"{group.dead:,}",
                figures.duration(group.in_flight_seconds),
                figures.moment(group.last_at),
            ]
        )
    if rows:
        columns = ("error", "attempts", "dead", "in flight, with prefetching", "last seen")
        yield _table(columns, rows, text_columns=1)
    if others := totals.failed - sum(group.attempts for group in details.errors):
        yield f'<p class="quiet">Rarer errors account for {figures.counted(others, "attempt")}.</p>'


def _keys(details: Details) -> Iterator[str]:
    if not details.keys:
        return
    rows = [
        [
            f"<code>{_text(figures.key_text(load.key))}</code>",
            f"{load.attempts:,}",
            f"{load.failed:,}",
            figures.duration(load.in_flight_seconds),
            figures.percentage(load.share),
        ]
        for load in details.keys
    ]
    yield "<h3>Keys with the most load</h3>"
    columns = ("key", "attempts", "failed", "in flight, with prefetching", "share")
    yield _table(columns, rows, text_columns=1)
