"""Builds the Prometheus metrics of `--buffer-memory`, a node's budget for requests and responses."""

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric

from raftq.broker.server.buffers import BufferBudget


def buffer_metrics(buffers: BufferBudget) -> Iterator[Metric]:
    requests, responses = buffers.requests, buffers.responses
    limit = GaugeMetricFamily(
        "raftq_buffer_limit_bytes", "The halves of --buffer-memory, for requests and for responses.", labels=["pool"]
    )
    used = GaugeMetricFamily("raftq_buffer_used_bytes", "The part of each half that is in use.", labels=["pool"])
    limit.add_metric(["requests"], requests.limit)
    limit.add_metric(["responses"], responses.limit)
    used.add_metric(["requests"], requests.used)
    used.add_metric(["responses"], responses.used)
    yield limit
    yield used
    yield GaugeMetricFamily(
        "raftq_buffer_waiting_requests", "Requests that wait for memory for their responses.", value=responses.waiting
    )
    yield CounterMetricFamily(
        "raftq_buffer_refused_requests",
        "Requests that were refused with Busy because they did not fit.",
        value=requests.refused,
    )
    yield CounterMetricFamily(
        "raftq_buffer_disconnected_clients",
        "Clients that had stopped reading, and were disconnected because others needed their memory.",
        value=responses.disconnected,
    )
