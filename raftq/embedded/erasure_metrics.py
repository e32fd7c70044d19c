"""Builds the Prometheus metrics of erasure, for the replicas whose groups have `--erase-within`.

That option sets a deadline by which removed messages must also have left the files on disk.
"""

from collections.abc import Iterable

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric

from raftq.base.limits import SECOND
from raftq.broker.server.erasure import ReplicaErasure


def erasure_metrics(replicas: Iterable[ReplicaErasure]) -> list[Metric]:
    within = GaugeMetricFamily(
        "raftq_group_erase_within_seconds",
        "The lowest --erase-within of the group's nodes; absent if none has it.",
        labels=["group"],
    )
    erased_before = GaugeMetricFamily(
        "raftq_group_erased_before_timestamp_seconds",
        "Messages that were due for erasure before this time have left the replica's files; 0 if unknown.",
        labels=["group"],
    )
    lag = GaugeMetricFamily(
        "raftq_group_erasure_lag_seconds",
        "The time since the replica's last complete round of erasure began, or else since it started.",
        labels=["group"],
    )
    for replica in replicas:
        labels = [str(replica.group)]
        within.add_metric(labels, replica.within_us / SECOND)
        erased_before.add_metric(labels, (replica.erased_before or 0) / SECOND)
        lag.add_metric(labels, replica.lag_us / SECOND)
    return [within, erased_before, lag]
