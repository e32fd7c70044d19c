"""The progress of `raftq archive`, and the Prometheus metrics that report it."""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from raftq.base.limits import SECOND


@dataclass
class ArchiveStats:
    """What this run has committed to the archive."""

    monotonic: Callable[[], int]
    groups: int = 0
    entries: int = 0
    bytes: int = 0
    gaps: int = 0
    """How often a log could not be continued where it had stopped, including forks."""
    pruned: int = 0
    """How many intervals were pruned."""
    until: int = 0
    """The log time up to which all groups are archived, or 0."""
    complete_at: int | None = None
    """When the last round began in which every group was copied, by the `monotonic` clock."""

    @property
    def lag_seconds(self) -> float:
        """The time since all groups were last up to date.

        It does not use `until`: log time stays ahead after a clock has jumped, and would hide a stall.
        """
        if self.complete_at is None:
            return math.inf
        return (self.monotonic() - self.complete_at) / SECOND


class ArchiveCollector(Collector):
    """Exports the archiver's lag and its copied entries, bytes and gaps, read from `stats` at each scrape."""

    def __init__(self, stats: ArchiveStats) -> None:
        self._stats = stats

    def collect(self) -> Iterator[Metric]:
        stats = self._stats
        yield GaugeMetricFamily(
            "raftq_archive_lag_seconds",
            "Time since all groups were last up to date in the archive, or +Inf.",
            value=stats.lag_seconds,
        )
        for name, text, value in (
            ("entries", "Log entries copied.", stats.entries),
            ("bytes", "Bytes of those entries.", stats.bytes),
            ("gaps", "Times that a log could not be continued where it had stopped.", stats.gaps),
        ):
            yield CounterMetricFamily(f"raftq_archive_{name}", text, value=value)
