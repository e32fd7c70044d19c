"""Prints the progress and the report of `raftq bench load`."""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from raftq.base.text.plurals import counted
from raftq.bench.histogram import PERCENTILES, Histogram
from raftq.bench.load.report import BacklogDrain, Report, Second
from raftq.cli.framework.output import print_json, print_note, print_text
from raftq.client.transport.url import parse_url
from raftq.errors import RaftqError

_SECOND_LINE: Final = "{:>6}  {:<7} {:>10} {:>10} {:>10} {:>11} {:>15}"
_SECOND_HEADINGS: Final = (*("second", "phase", "sent/s", "received/s", "backlog"), *("ack p99 ms", "receive p99 ms"))
_LATENCY_LINE: Final = "{:<20}" + " {:>9}" * len(PERCENTILES)


def printer(*, as_json: bool) -> Callable[[str], None]:
    """With --json, standard output has only the report."""
    return print_note if as_json else print_text


def _public_url(url: str | None) -> str | None:
    return None if url is None else parse_url(url).public_url


def print_cluster(url: str | None, *, as_json: bool) -> None:
    local = "three temporary local nodes; for your cluster, give --url or set RAFTQ_URL"
    printer(as_json=as_json)(f"Measuring {_public_url(url) or local}")


class SecondPrinter:
    """Prints a line for each second, below a line of headings."""

    def __init__(self, *, as_json: bool) -> None:
        self._print = printer(as_json=as_json)
        self._has_headings = False

    def __call__(self, second: Second) -> None:
        if not self._has_headings:
            self._has_headings = True
            self._print(_SECOND_LINE.format(*_SECOND_HEADINGS))
        line = _SECOND_LINE.format(
            f"{second.second:.1f}",
            second.phase,
            f"{second.sent / second.seconds:,.0f}",
            f"{second.received / second.seconds:,.0f}",
            f"{second.backlog:,}",
            milliseconds(second.acknowledge_p99_ms),
            milliseconds(second.receive_p99_ms),
        )
        self._print(line + (f"  {second.failed:,} failed" if second.failed else ""))


def print_report(report: Report, url: str | None, *, as_json: bool) -> None:
    if as_json:
        print_json(report_row(report, url))
        return
    print_figures(report)
    for line in _conclusions(report):
        print_text(line)


def report_row(report: Report, url: str | None) -> dict[str, Any]:
    return {"url": _public_url(url), "local": url is None} | report.row()


def print_figures(report: Report) -> None:
    for line in ("", *_counts(report), "", *_latencies(report)):
        print_text(line)


def print_charts(paths: Sequence[Path], *, as_json: bool) -> None:
    for path in paths:
        printer(as_json=as_json)(f"wrote {path}")


def fail_on_loss(report: Report) -> None:
    """Fail the command if an acknowledged message was lost. Raises: RaftqError."""
    if not report.lost:
        return
    acks = report.workload.queue_options.get("acks", "quorum")
    lost = counted(report.lost, "acknowledged message was", "acknowledged messages were", grouped=True)
    hint = "" if acks == "quorum" else f"; --acks {acks} can cause that"
    raise RaftqError(f"{lost} lost{hint}")


def milliseconds(value: float | None) -> str:
    return "-" if value is None else f"{value:,.1f}"


def _counts(report: Report) -> Iterator[str]:
    flows = {"sent": (report.sent, report.sent_per_second), "received": (report.received, report.received_per_second)}
    for name, (messages, rate) in flows.items():
        megabytes = rate * report.workload.message_size / 1e6
        speed = f"  {rate:,.0f} per second, {megabytes:,.1f} MB/s" if rate else ""
        yield f"{name:<10} {messages:>12,}{speed}"
    for name in "lost", "duplicated", "reordered":
        yield f"{name:<10} {getattr(report, name):>12,}"


def _latencies(report: Report) -> Iterator[str]:
    histograms = {"to acknowledgement": report.acknowledge, "to receive": report.receive}
    shown = {name: histogram for name, histogram in histograms.items() if histogram.count}
    if shown:
        yield _LATENCY_LINE.format("latency, ms", "p50", "p90", "p99", "p99.9", "max")
        yield from (_latency_line(name, histogram) for name, histogram in shown.items())
        yield ""


def _latency_line(name: str, histogram: Histogram) -> str:
    values = (milliseconds(histogram.percentile_ms(at)) for at in PERCENTILES.values())
    return _LATENCY_LINE.format(name, *values)


def _drain_line(drain: BacklogDrain) -> str:
    backlog = f"The backlog of {counted(drain.backlog, 'message', grouped=True)}"
    speed = f"{drain.received_per_second:,.0f} received per second"
    if drain.has_caught_up:
        return f"{backlog} was drained in {drain.seconds:,.1f} s, at {speed}."
    return f"{backlog} was not drained: it stopped shrinking, and was given up after {drain.seconds:,.1f} s at {speed}."


def _handling_lines(report: Report) -> Iterator[str]:
    consumers_max, key_max = report.workload.consumers_rate_max, report.workload.hottest_key_rate_max
    if consumers_max is not None:
        yield (
            f"The consumers were busy {report.handling_share:.0%} of the time. "
            f"They have time for a rate of {consumers_max:,.1f} per second."
        )
    if key_max is not None:
        yield f"The hottest key allows a rate of {key_max:,.1f} per second, however many consumers there are."


def _conclusions(report: Report) -> Iterator[str]:
    workload = report.workload
    if report.kept_up and workload.rate is not None:
        yield f"The cluster carried the load of {workload.rate:,.10g} per second."
    if not report.producers_kept_up and workload.rate is not None:
        yield (
            f"The load was not carried: {report.sent_per_second:,.0f} of {workload.rate:,.10g} "
            "messages per second were acknowledged in time."
        )
    if report.unsent:
        yield (
            f"Scheduled, but never sent: {report.unsent:,}. They count with their wait until the end, "
            "so the latencies are lower bounds."
        )
    if report.failed:
        yield f"Failed sends: {report.failed:,}. The first failed with {report.failure}"
    if not report.consumers_kept_up and workload.producers:
        yield "The consumers fell behind the producers."
    if report.drain:
        yield _drain_line(report.drain)
    yield from _handling_lines(report)
    if report.unreceived:
        yield f"Still in the queues at the end, and not lost: {report.unreceived:,}."
    if report.discarded:
        causes = " or ".join(workload.discarding_options)
        yield f"Discarded because of the queues' {causes}, and not lost: {report.discarded:,}."
    if report.clock_error_ms:
        yield f"The executors' clocks leave the latency to receive uncertain by up to {report.clock_error_ms:,.10g} ms."
    if report.is_generator_limit:
        yield (
            f"The generator was the limit: it was busy {report.generator_share:.0%} of the time, and ran "
            f"{report.generator_delay_ms:,.1f} ms late at p99. The cluster may do better than this."
        )
        yield "Use more --generators, with a producer or consumer for each, on cores that no node needs."
