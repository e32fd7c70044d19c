"""The Prometheus metrics of a mirror."""

import math
from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from raftq.federation.mirrors.queue_mirror import MirrorStats


class MirrorCollector(Collector):
    """Exports a mirror's lag and its copied and skipped messages, read from `stats` at each scrape."""

    def __init__(self, queue: str, stats: MirrorStats) -> None:
        self._queue = queue
        self._stats = stats

    def collect(self) -> Iterator[Metric]:
        for kind, name, value, text in (
            (GaugeMetricFamily, "lag", self._stats.lag, "Messages not copied yet."),
            (CounterMetricFamily, "copied", self._stats.copied, "Messages copied."),
            (CounterMetricFamily, "skipped", self._stats.skipped, "Messages lost to retention."),
        ):
            metric = kind(f"raftq_mirror_{name}_messages", text, labels=["queue"])
            metric.add_metric([self._queue], math.nan if value is None else value)
            yield metric
