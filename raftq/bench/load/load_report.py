"""The merged figures of a load, the conclusions from them, and their charts."""

import math
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftq.bench.load.meter import Flow, Strain, Tally
from raftq.bench.load.workload import Workload
from raftq.bench.optional_packages import library
from raftq.bench.result_rows import Histogram

_BUSY_SHARE: Final = 0.9
_NOTICEABLE_DELAY_MS: Final = 5.0
_SHORTFALL_SHARE: Final = 0.02
_ON_THE_WAY_SECONDS: Final = 0.1
"""The messages of this long may be on their way when the measurement ends."""

_PERCENTILES: Final = (0, 25, 50, 75, 90, 95, 99, 99.5, 99.9, 99.95, 99.99)
_NAMED: Final = (0, 50, 90, 99, 99.9, 99.99)
_INCHES: Final = (8, 4)
_DOTS_PER_INCH: Final = 130


class Second(NamedTuple):
    """About one second of a load."""

    second: float
    """Its end, counted from the beginning of the first phase."""
    phase: str
    """"warm-up", "fill", "measure" or "drain"."""
    seconds: float
    sent: int
    received: int
    failed: int
    backlog: int
    """Acknowledged messages that have not been received, once for each subscription."""
    acknowledge_p50_ms: float | None
    acknowledge_p99_ms: float | None
    receive_p50_ms: float | None
    receive_p99_ms: float | None


def second_of(tally: Tally, *, second: float, phase: str, seconds: float, backlog: int) -> Second:
    acknowledge, receive = _all_latencies(tally.sent), _all_latencies(tally.received)
    return Second(
        second=round(second, 2),
        phase=phase,
        seconds=round(seconds, 6),
        sent=tally.sent.messages,
        received=tally.received.messages,
        failed=tally.failed,
        backlog=backlog,
        acknowledge_p50_ms=acknowledge.percentile_ms(50),
        acknowledge_p99_ms=acknowledge.percentile_ms(99),
        receive_p50_ms=receive.percentile_ms(50),
        receive_p99_ms=receive.percentile_ms(99),
    )


def _all_latencies(flow: Flow) -> Histogram:
    both = Histogram()
    both.add(flow.latency)
    both.add(flow.warm_up_latency)
    return both


class BacklogDrain(NamedTuple):
    """How the consumers fared with a backlog, from the moment at which they resumed."""

    backlog: int
    """The messages that waited then, once for each subscription."""
    has_caught_up: bool
    seconds: float
    """Until they had caught up with the producers, or were given up on."""
    received_per_second: float
    """In those seconds, with the messages that were sent meanwhile."""
    measured_seconds: float
    """Those seconds, and the ones that were measured after them."""

    def row(self) -> dict[str, Any]:
        return {
            "backlog": self.backlog,
            "caught_up": self.has_caught_up,
            "seconds": round(self.seconds, 3),
            "received_per_second": round(self.received_per_second, 1),
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The result of a load.

    Counts cover all messages. Rates and latencies leave out the warm-up, and rates the building of the backlog too.
    """

    workload: Workload
    sent: int
    """Acknowledged messages."""
    received: int
    """This and the next five count a message once for each subscription."""
    lost: int
    """Acknowledged, but not received, still in the queue or discarded."""
    unreceived: int
    """Still in the queue at the end."""
    discarded: int = 0
    """Removed as a queue option demands."""
    duplicated: int
    reordered: int
    failed: int
    failure: str | None
    unsent: int
    sent_per_second: float
    received_per_second: float
    drain: BacklogDrain | None = None
    """None without a backlog, or without consumers."""
    acknowledge: Histogram
    receive: Histogram
    strains: tuple[Strain, ...]
    """One for each generator."""
    timeline: tuple[Second, ...]
    clock_error_ms: float = 0.0
    """The most by which the clocks of two generators may have differed."""

    @property
    def measured_seconds(self) -> float:
        return self.drain.measured_seconds if self.drain else self.workload.seconds

    @property
    def handling_share(self) -> float:
        """The part of the measured time that the average consumer spent on handling messages."""
        workload = self.workload
        if not workload.handling_time:
            return 0.0
        return min(self.received_per_second * workload.handling_time / workload.all_consumers, 1.0)

    @property
    def generator_share(self) -> float:
        """The part of the time in which the busiest generator ran, or waited for a core."""
        return max(strain.busy_share for strain in self.strains)

    @property
    def generator_delay_ms(self) -> float:
        """The p99 of the delay that the slowest generator added."""
        return max(strain.delay.percentile_ms(99) or 0 for strain in self.strains)

    @property
    def is_generator_limit(self) -> bool:
        """Whether a generator was always busy, or its own delays explain half of the p99 latency."""
        latency_ms = self.acknowledge.percentile_ms(99)
        is_late = latency_ms is not None and self.generator_delay_ms >= max(latency_ms / 2, _NOTICEABLE_DELAY_MS)
        return is_late or self.generator_share >= _BUSY_SHARE

    @property
    def producers_kept_up(self) -> bool:
        if self.failed or self.unsent:
            return False
        rate = self.workload.rate
        return rate is None or self._reaches(self.sent_per_second, rate, _ON_THE_WAY_SECONDS)

    @property
    def consumers_kept_up(self) -> bool:
        workload = self.workload
        if not workload.consumers:
            return True
        if self.drain and not self.drain.has_caught_up:
            return False
        # In a short run, the allowance below would pass a rate that no long one could hold.
        ceilings = workload.consumers_rate_max, workload.hottest_key_rate_max
        if any(ceiling is not None and (workload.rate or 0) > ceiling for ceiling in ceilings):
            return False
        each_subscription = self.received_per_second / workload.subscriptions
        on_the_way = _ON_THE_WAY_SECONDS + workload.transit_seconds
        has_rate = self._reaches(each_subscription, self.sent_per_second, on_the_way)
        return has_rate and self.unreceived <= workload.backlog * workload.subscriptions

    @property
    def kept_up(self) -> bool:
        """Whether the messages were sent at the workload's rate, and all received as fast."""
        is_left = self.unreceived and self.workload.consumers
        is_complete = not (self.lost or self.discarded or is_left)
        return is_complete and self.producers_kept_up and self.consumers_kept_up

    def _reaches(self, rate: float, wanted: float, on_the_way_seconds: float) -> bool:
        seconds = self.measured_seconds
        allowed = wanted * (_SHORTFALL_SHARE * seconds + on_the_way_seconds) + self.workload.batch
        return (wanted - rate) * seconds <= allowed

    def row(self) -> dict[str, Any]:
        """Return the report as JSON values."""
        workload = asdict(self.workload)
        del workload["payload"]
        return {
            "sent": self.sent,
            "received": self.received,
            "lost": self.lost,
            "duplicated": self.duplicated,
            "reordered": self.reordered,
            "unreceived": self.unreceived,
            "discarded": self.discarded,
            "unsent": self.unsent,
            "failed": self.failed,
            "failure": self.failure,
            "sent_per_second": round(self.sent_per_second, 1),
            "received_per_second": round(self.received_per_second, 1),
            "measured_seconds": round(self.measured_seconds, 3),
            "backlog_drain": self.drain.row() if self.drain else None,
            "kept_up": self.kept_up,
            "handling_share": round(self.handling_share, 2),
            "consumers_rate_max": self.workload.consumers_rate_max,
            "hottest_key_rate_max": self.workload.hottest_key_rate_max,
            "generators": len(self.strains),
            "generator_was_limit": self.is_generator_limit,
            "generator_share": round(self.generator_share, 2),
            "generator_delay_p99_ms": self.generator_delay_ms,
            "clock_error_ms": self.clock_error_ms,
            "workload": workload,
            "acknowledge_latency": self.acknowledge.row(),
            "receive_latency": self.receive.row(),
            "timeline": [second._asdict() for second in self.timeline],
        }


def prepare_charts(directory: Path) -> None:
    """Check that charts can be drawn, and create their directory. Raises: NotInstalled, OSError."""
    library("matplotlib.figure")
    directory.mkdir(parents=True, exist_ok=True)


def draw_charts(report: Report, directory: Path) -> list[Path]:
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
