"""Renders the report of `raftq analyze` as one HTML file, which has no scripts and loads nothing.

Names, errors and keys come from users. The templates escape them, and their macro `text` also keeps them from
reordering the text around them.

A subscription's time series are laid out as small charts, which `templates/chart.html` draws as inline SVG.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, groupby
from statistics import fmean
from typing import Final, NamedTuple

from raftq.spark import html_pages
from raftq.spark.analysis import number_formats
from raftq.spark.analysis.aggregates import DETAILED_MAX, Bucket, Details
from raftq.spark.analysis.analysis_report import (
    COLUMNS,
    DONE_NOTE,
    GAP_NOTE,
    PREFETCH_NOTE,
    TASK_COLUMNS,
    AnalysisReport,
    task_rows,
)
from raftq.spark.analysis.causes.episode_evidence import OF_FAILURE
from raftq.spark.analysis.episodes import needs_no_consumer
from raftq.spark.analysis.facts import BREAKDOWN_COLUMNS
from raftq.spark.analysis.problems import FAILURES, Problem

_LABEL_WIDTH: Final = 52
"""The longest time label, with a space after it. Labels are centered, so the last needs a margin."""


class Frame(NamedTuple):
    """The size of a chart, and the edges of the area between its axes."""

    width: int = 280
    height: int = 112
    left: int = 46
    right: int = width - _LABEL_WIDTH // 2
    top: int = 8
    bottom: int = height - 20


_FRAME: Final = Frame()

_MINUTE: Final = 60
_HOUR: Final = 3_600
_DAY: Final = 86_400
_TICK_SECONDS: Final = (
    *(1, 2, 5, 10, 15, 30),
    *(minutes * _MINUTE for minutes in (1, 2, 5, 10, 15, 30)),
    *(hours * _HOUR for hours in (1, 2, 3, 6, 12)),
    *(days * _DAY for days in (1, 2, 4, 7, 14, 30, 90, 365)),
)
_TICKS_MAX: Final = (_FRAME.right - _FRAME.left) // _LABEL_WIDTH
_SMOOTH_ARRIVALS: Final = 12
_MERGED_MAX: Final = 3
_NEGLIGIBLE: Final = 1e-6


class ChartLine(NamedTuple):
    """One line of a chart. `value` gives None for a bucket that has nothing to show. `color` is a CSS class."""

    label: str
    color: str
    value: Callable[[Bucket], float | None]


class Chart(NamedTuple):
    """What a chart shows. The area under its first line is filled."""

    title: str
    lines: Sequence[ChartLine]
    is_duration: bool = False
    shows_slo: bool = False


class ShadedRange(NamedTuple):
    """A time to highlight, in seconds since 1970."""

    start: float
    stop: float


class Shade(NamedTuple):
    """Where a `ShadedRange` lies."""

    left: float
    width: float


class AxisTick(NamedTuple):
    """A label, and its coordinate along the axis."""

    position: float
    label: str


class ChartPath(NamedTuple):
    """An SVG path. `kind` and `color` are CSS classes."""

    kind: str
    color: str
    commands: str


class Drawing(NamedTuple):
    """A chart in coordinates."""

    chart: Chart
    shades: Sequence[Shade]
    value_ticks: Sequence[AxisTick]
    time_ticks: Sequence[AxisTick]
    paths: Sequence[ChartPath]
    slo_y: float | None
    frame: Frame = _FRAME


def _mean_in_flight_seconds(bucket: Bucket) -> float | None:
    return bucket.timed_seconds / bucket.timed if bucket.timed else None


RATES: Final = Chart(
    "Messages/s",
    [
        ChartLine("arrived", "blue", lambda bucket: bucket.arrived / bucket.seconds),
        ChartLine("handled", "green", lambda bucket: bucket.handled / bucket.seconds),
    ],
)
BACKLOG: Final = Chart("Backlog", [ChartLine("", "purple", lambda bucket: bucket.backlog)])
IN_FLIGHT: Final = Chart("Messages in flight", [ChartLine("", "green", lambda bucket: bucket.in_flight)])
TIME_IN_FLIGHT: Final = Chart(
    "Time in flight, with prefetching", [ChartLine("", "orange", _mean_in_flight_seconds)], is_duration=True
)
LONGEST_WAIT: Final = Chart(
    "Longest wait, by due time",
    [ChartLine("", "blue", lambda bucket: bucket.longest_wait)],
    is_duration=True,
    shows_slo=True,
)
FAILED: Final = Chart(
    "Failed attempts per minute", [ChartLine("", "red", lambda bucket: _MINUTE * bucket.failed / bucket.seconds)]
)


class _ChartScale(NamedTuple):
    """Converts times and values to coordinates."""

    start: float
    stop: float
    top: float

    def x(self, time: float) -> float:
        share = (time - self.start) / (self.stop - self.start)
        return round(_FRAME.left + min(max(share, 0), 1) * (_FRAME.right - _FRAME.left), 1)

    def y(self, value: float) -> float:
        return round(_FRAME.bottom - value / self.top * (_FRAME.bottom - _FRAME.top), 1)


def draw(chart: Chart, timeline: Sequence[Bucket], *, shaded: Sequence[ShadedRange], slo_seconds: float) -> Drawing:
    """Lay out a chart. `timeline` must not be empty."""
    timeline = _smoothed(timeline)
    values = [line.value(bucket) for line in chart.lines for bucket in timeline]
    highest = max((value for value in values if value is not None), default=0)
    if chart.shows_slo:
        highest = max(highest, slo_seconds)
    top = _round_duration_up(highest) if chart.is_duration else _round_up(highest)
    scale = _ChartScale(start=timeline[0].start, stop=timeline[-1].stop, top=top)
    paths = (_paths(scale, line, timeline, is_filled=line is chart.lines[0]) for line in chart.lines)
    return Drawing(
        chart,
        shades=[_shade(scale, time) for time in shaded],
        value_ticks=list(_value_axis(scale, number_formats.duration if chart.is_duration else _short_number)),
        time_ticks=list(_time_axis(scale)),
        paths=list(chain.from_iterable(paths)),
        slo_y=scale.y(slo_seconds) if chart.shows_slo else None,
    )


def _smoothed(timeline: Sequence[Bucket]) -> Sequence[Bucket]:
    """Merge neighboring buckets if each has only a few messages, whose random noise would hide the trend."""
    arrived = sum(bucket.arrived for bucket in timeline)
    size = min(math.ceil(_SMOOTH_ARRIVALS * len(timeline) / max(arrived, 1)), _MERGED_MAX)
    return [_merged(timeline[first : first + size]) for first in range(0, len(timeline), size)]


def _merged(buckets: Sequence[Bucket]) -> Bucket:
    """One bucket with the fields that charts show."""
    return Bucket(
        start=buckets[0].start,
        seconds=sum(bucket.seconds for bucket in buckets),
        arrived=sum(bucket.arrived for bucket in buckets),
        handled=sum(bucket.handled for bucket in buckets),
        failed=sum(bucket.failed for bucket in buckets),
        longest_wait=max(bucket.longest_wait for bucket in buckets),
        timed=sum(bucket.timed for bucket in buckets),
        timed_seconds=sum(bucket.timed_seconds for bucket in buckets),
        backlog=fmean(bucket.backlog for bucket in buckets),
        in_flight=fmean(bucket.in_flight for bucket in buckets),
    )


def _round_up(value: float) -> float:
    """The next round number whose half is round too."""
    if value < _NEGLIGIBLE:
        return 1
    power = 10.0 ** math.floor(math.log10(value))
    return next(factor * power for factor in (1, 1.2, 1.6, 2, 3, 4, 6, 8, 10, 12) if factor * power >= value)


def _round_duration_up(seconds: float) -> float:
    unit = next((unit for unit in (_DAY, _HOUR, _MINUTE) if seconds > 3 * unit), 1)
    return _round_up(seconds / unit) * unit


def _short_number(value: float) -> str:
    if value >= 1e6:
        return f"{value / 1e6:g}M"
    return f"{value / 1e3:g}k" if value >= 1e4 else f"{value:.4g}"


def _shade(scale: _ChartScale, time: ShadedRange) -> Shade:
    left = scale.x(time.start)
    width = max(scale.x(time.stop) - left, 1.5)
    return Shade(left, round(width, 1))


def _value_axis(scale: _ChartScale, write: Callable[[float], str]) -> Iterator[AxisTick]:
    for value in (0, scale.top / 2, scale.top):
        yield AxisTick(scale.y(value), write(value) if value else "0")


def _time_axis(scale: _ChartScale) -> Iterator[AxisTick]:
    length = scale.stop - scale.start
    step = next((step for step in _TICK_SECONDS if length <= _TICKS_MAX * step), length / 2)
    for count in range(math.ceil(scale.start / step), math.floor(scale.stop / step) + 1):
        time = count * step
        if step < _MINUTE:
            pattern = "%H:%M:%S"
        elif step >= _DAY or time % _DAY == 0:
            pattern = "%b %d"
        else:
            pattern = "%H:%M"
        yield AxisTick(scale.x(time), number_formats.moment(time, pattern))


def _paths(scale: _ChartScale, line: ChartLine, timeline: Sequence[Bucket], *, is_filled: bool) -> Iterator[ChartPath]:
    """A path for each run of buckets with values. A run of one bucket shows as a dot."""
    for has_values, run in groupby(timeline, key=lambda bucket: line.value(bucket) is not None):
        if not has_values:
            continue
        buckets = list(run)
        xs = [scale.x(bucket.start + bucket.seconds / 2) for bucket in buckets]
        ys = [scale.y(line.value(bucket) or 0) for bucket in buckets]
        points = "L".join(f"{x:g} {y:g}" for x, y in zip(xs, ys, strict=True))
        if is_filled:
            yield ChartPath("area", line.color, f"M{points}V{_FRAME.bottom}H{xs[0]:g}z")
        yield ChartPath("line", line.color, f"M{points}h0")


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


_FINDING_CHARTS: Final = (RATES, BACKLOG, TIME_IN_FLIGHT, IN_FLIGHT)
_FAILURE_CHARTS: Final = (RATES, FAILED, BACKLOG, TIME_IN_FLIGHT)
_SUBSCRIPTION_CHARTS: Final = (
    *(RATES, BACKLOG, LONGEST_WAIT),
    *(IN_FLIGHT, TIME_IN_FLIGHT, FAILED),
)


def render_html(report: AnalysisReport) -> str:
    """The complete page for `report`."""
    anchors = {
        (queue.totals.name, queue.totals.subscription): f"subscription-{number}"
        for number, queue in enumerate(report.queues)
        if queue.details is not None and not needs_no_consumer(queue.totals)
    }
    return html_pages.render(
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
        figures=number_formats,
        task_rows=task_rows,
        finding_charts=_finding_charts,
        subscription_charts=_subscription_charts,
    )


def _finding_charts(problem: Problem, slo_seconds: float) -> list[Drawing]:
    if problem.start is None or problem.stop is None or not problem.timeline:
        return []
    shaded = [ShadedRange(problem.start, problem.stop)]
    chosen = _FAILURE_CHARTS if OF_FAILURE & set(problem.causes) else _FINDING_CHARTS
    return [draw(chart, problem.timeline, shaded=shaded, slo_seconds=slo_seconds) for chart in chosen]


def _subscription_charts(details: Details, slo_seconds: float) -> list[Drawing]:
    shaded = [ShadedRange(period.start, period.stop) for period in details.periods]
    return [draw(chart, details.timeline, shaded=shaded, slo_seconds=slo_seconds) for chart in _SUBSCRIPTION_CHARTS]
