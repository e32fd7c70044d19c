"""A replay's throughput, lag and latency as one figure."""

from pathlib import Path

from matplotlib.figure import Figure

from raftq.spark.pipeline.measurements import ReplayReport


def plot_replay(report: ReplayReport, path: Path) -> None:
    """Save the figure in the format that the suffix of `path` names."""
    series = {"messages_per_second": ("Throughput", "messages/s")}
    if report.lag_ms is not None:
        series["lag_ms"] = ("Behind schedule", "ms (largest in each interval)")
    figure = Figure(figsize=(4.5 * (len(series) + 1), 3.6), layout="constrained")
    *over_time, latency = figure.subplots(1, len(series) + 1)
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
    speed = report.speed if isinstance(report.speed, str) else f"{report.speed:g}x"
    figure.suptitle(f"Replay of {report.messages:,} messages at speed {speed}")
    figure.savefig(path, dpi=120)
