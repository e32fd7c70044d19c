"""Renders the report of `raftq analyze` as one HTML file, which has no scripts and loads nothing.

Names, errors and keys come from users. The templates escape them, and their macro `text` also keeps them from
reordering the text around them.
"""

from typing import Final, NamedTuple

from raftq.spark import pages
from raftq.spark.analysis import charts, figures
from raftq.spark.analysis.aggregates import DETAILED_MAX, Details
from raftq.spark.analysis.breakdown import BREAKDOWN_COLUMNS
from raftq.spark.analysis.causes.kinds import OF_FAILURE
from raftq.spark.analysis.episodes import needs_no_consumer
from raftq.spark.analysis.problems import FAILURES, Problem
from raftq.spark.analysis.report import (
    COLUMNS,
    DONE_NOTE,
    GAP_NOTE,
    PREFETCH_NOTE,
    TASK_COLUMNS,
    AnalysisReport,
    task_rows,
)


class _Shown(NamedTuple):
    """How many of each the page shows at most."""

    leading_findings: int = 5
    """These get a line above the table of queues, which must begin on the first screen."""
    findings: int = 50
    charted_findings: int = 8
    gaps: int = 50
    balances: int = 50
    rows: int = 500
    details: int = DETAILED_MAX


_FINDING_CHARTS: Final = (charts.RATES, charts.BACKLOG, charts.TIME_IN_FLIGHT, charts.IN_FLIGHT)
_FAILURE_CHARTS: Final = (charts.RATES, charts.FAILED, charts.BACKLOG, charts.TIME_IN_FLIGHT)
_SUBSCRIPTION_CHARTS: Final = (
    *(charts.RATES, charts.BACKLOG, charts.LONGEST_WAIT),
    *(charts.IN_FLIGHT, charts.TIME_IN_FLIGHT, charts.FAILED),
)


def render_html(report: AnalysisReport) -> str:
    """The complete page for `report`."""
    anchors = {
        (queue.totals.name, queue.totals.subscription): f"subscription-{number}"
        for number, queue in enumerate(report.queues)
        if queue.details is not None and not needs_no_consumer(queue.totals)
    }
    return pages.render(
        "analysis.html",
        report=report,
        anchors=anchors,
        shown=_Shown(),
        minor_kind=FAILURES,
        columns=COLUMNS,
        task_columns=TASK_COLUMNS,
        breakdown_columns=BREAKDOWN_COLUMNS,
        gap_note=GAP_NOTE,
        prefetch_note=PREFETCH_NOTE,
        done_note=DONE_NOTE,
        figures=figures,
        task_rows=task_rows,
        finding_charts=_finding_charts,
        subscription_charts=_subscription_charts,
    )


def _finding_charts(problem: Problem, slo_seconds: float) -> list[charts.Drawing]:
    if problem.start is None or problem.stop is None or not problem.timeline:
        return []
    shaded = [charts.ShadedRange(problem.start, problem.stop)]
    chosen = _FAILURE_CHARTS if OF_FAILURE & set(problem.causes) else _FINDING_CHARTS
    return [charts.draw(chart, problem.timeline, shaded=shaded, slo_seconds=slo_seconds) for chart in chosen]


def _subscription_charts(details: Details, slo_seconds: float) -> list[charts.Drawing]:
    shaded = [charts.ShadedRange(period.start, period.stop) for period in details.periods]
    return [
        charts.draw(chart, details.timeline, shaded=shaded, slo_seconds=slo_seconds) for chart in _SUBSCRIPTION_CHARTS
    ]
