"""The Prometheus metrics of a standby's mirror."""

import math
from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from raftq.copies.standby.mirror_progress import StandbyProgress


class StandbyCollector(Collector):
    """Exports each standby queue's lag and the bytes copied, read from `progress` at each scrape."""

    def __init__(self, progress: StandbyProgress) -> None:
        self._progress = progress

    def collect(self) -> Iterator[Metric]:
        progress = self._progress
        seconds, messages, followed = (
            GaugeMetricFamily(f"raftq_mirror_{name}", text, labels=["queue"])
            for name, text in (
                ("lag_seconds", "Age of the standby's last complete copy, or +Inf."),
                ("lag_messages", "Messages not copied yet."),
                ("is_following", "0 if the queue needs the operator."),
            )
        )
        for name, each in progress.queues.items():
            lag = progress.lag_seconds(name)
            seconds.add_metric([name], math.inf if lag is None else lag)
            messages.add_metric([name], math.nan if each.messages is None else each.messages)
            followed.add_metric([name], each.problem is None)
        for name in sorted(progress.orphans.keys() - progress.queues.keys()):
            followed.add_metric([name], False)
        yield from (seconds, messages, followed)
        yield GaugeMetricFamily(
            "raftq_mirror_standby_is_full",
            "1 while the standby has no room for the next checkpoint.",
            value=progress.is_full,
        )
        yield CounterMetricFamily(
            "raftq_mirror_copied_bytes", "Bytes sent to the standby.", value=progress.copied_bytes
        )
