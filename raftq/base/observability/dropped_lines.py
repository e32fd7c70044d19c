"""Exports a Prometheus counter of the log lines that a service has dropped because nobody was reading them."""

from collections.abc import Callable, Iterator
from typing import Final

from prometheus_client.core import CounterMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

DROPPED_LINES_METRIC: Final = "raftq_log_lines_dropped"
DROPPED_LINES_HELP: Final = "Lines of output dropped because their reader was stalled or gone."


class DroppedLinesCollector(Collector):
    """Calls `count` at each scrape."""

    def __init__(self, count: Callable[[], int]) -> None:
        self._count = count

    def collect(self) -> Iterator[Metric]:
        yield CounterMetricFamily(DROPPED_LINES_METRIC, DROPPED_LINES_HELP, value=self._count())
