"""Plots the throughput, lag and latency of `raftq replay`, and the waits of simulated consumers."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from matplotlib.axes import Axes
from matplotlib.figure import Figure, SubFigure

from raftq.base.text.quantities import counted
from raftq.spark.pipeline.replay_report import ReplayReport, SubscriptionReport

_SUBSCRIPTIONS_MAX: Final = 6
_WAITS: Final = ("p50", "p90", "p99", "max")
_BAR_WIDTH: Final = 0.4


def plot_replay(report: ReplayReport, path: Path) -> None:
    """Save the figure in the format that the suffix of `path` names."""
    shown = sorted(report.subscriptions, key=lambda one: -one.replayed.backlog_max)
    shown = shown[:_SUBSCRIPTIONS_MAX]
    columns = 2 if report.lag_ms is None else 3
    figure = Figure(figsize=(4.5 * columns, 3.6 * (1 + len(shown))), layout="constrained")
    publishing, *rows = figure.subfigures(1 + len(shown), 1, squeeze=False)[:, 0]
    _plot_publishing(publishing.subplots(1, columns), report)
    for row, subscription in zip(rows, shown, strict=True):
        _plot_subscription(row, subscription, report.speed)
    speed = report.speed if isinstance(report.speed, str) else f"{report.speed:g}x"
    title = f"Replay of {counted(report.messages, 'message', grouped=True)} at speed {speed}"
    if len(shown) < len(report.subscriptions):
        title += f"; the {len(shown)} of {counted(len(report.subscriptions), 'subscription')} with the largest backlog"
    figure.suptitle(title)
    figure.savefig(path, dpi=120)


def _plot_publishing(all_axes: Sequence[Axes], report: ReplayReport) -> None:
    series = {"messages_per_second": ("Throughput", "messages/s")}
    if report.lag_ms is not None:
        series["lag_ms"] = ("Behind schedule", "ms (largest in each interval)")
    *over_time, latency = all_axes
    seconds = [point["seconds"] for point in report.timeline]
    for axes, (name, (title, unit)) in zip(over_time, series.items(), strict=True):
        axes.plot(seconds, [point[name] for point in report.timeline], marker=".", markersize=3)
        axes.set(title=title, xlabel="seconds", ylabel=unit, ylim=(0, None))
        axes.yaxis.set_major_formatter("{x:,.10g}")
        axes.grid(alpha=0.3)
    percentiles = report.latency_ms or {}
    labels = [name.replace("p999", "p99.9") for name in percentiles]
    latency.bar_label(latency.bar(labels, list(percentiles.values())), fmt="%.1f")
    latency.set(title="Publish to acknowledgement", ylabel="ms", ymargin=0.1)


def _plot_subscription(row: SubFigure, subscription: SubscriptionReport, speed: float | str) -> None:
    backlog, waits = row.subplots(1, 2, width_ratios=(2, 1))
    # The recorded time is scaled like the arrivals, so that a burst is at the same position in both curves.
    recorded_scale = 1 if isinstance(speed, str) else speed
    sides = (
        ("recorded", subscription.recorded, recorded_scale, "tab:gray"),
        ("replayed", subscription.replayed, 1, "tab:blue"),
    )
    for number, (name, figures, scale, color) in enumerate(sides):
        backlog.step(
            [point.seconds / scale for point in figures.backlog],
            [point.messages for point in figures.backlog],
            where="post",
            color=color,
            label=f"{name} (slots: {figures.slots:,})",
        )
        positions = [position + (number - 0.5) * _BAR_WIDTH for position in range(len(_WAITS))]
        seconds = [(figures.wait_seconds or {}).get(percentile, 0) for percentile in _WAITS]
        bars = waits.bar(positions, seconds, _BAR_WIDTH, color=color)
        waits.bar_label(bars, fmt="{:,.2f}", fontsize="small")
    unit = "seconds" if recorded_scale == 1 else f"seconds (the recording's divided by {speed:g})"
    title = f"Backlog of {subscription.queue}, subscription {subscription.subscription}"
    backlog.set(title=title, xlabel=unit, ylabel="messages", ylim=(0, None))
    backlog.grid(alpha=0.3)
    backlog.legend()
    waits.set(title="Wait for a handler", ylabel="seconds", ymargin=0.1)
    waits.set_xticks(range(len(_WAITS)), _WAITS)
