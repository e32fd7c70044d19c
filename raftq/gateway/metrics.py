"""The HTTP gateway's Prometheus metrics. No label has a queue or user name, so scraping needs no login."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterator
from functools import cache
from typing import TYPE_CHECKING, Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.multiprocess import MultiProcessCollector
from prometheus_client.registry import Collector
from starlette.requests import Request
from starlette.responses import Response

from raftq.base.env.service_output import dropped_lines
from raftq.base.observability.collectors import DROPPED_LINES_HELP, DROPPED_LINES_METRIC, CertificateCollector

if TYPE_CHECKING:
    from raftq.base.env.tls.certificates import TlsIdentity

_BUCKETS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.1, 0.25, 1, 5, 25)
_COUNT_SECONDS: Final = 1.0


class _ReadinessCollector(Collector):
    """Reports the latest probe of this process. A `Gauge` would mix in the older probes of the others."""

    is_ready = False

    def collect(self) -> Iterator[Metric]:
        text = "1 while /health/ready succeeds."
        yield GaugeMetricFamily("raftq_gateway_ready", text, self.is_ready)


class GatewayMetrics:
    """The metrics of one gateway process. With several processes, each serves the sum of all."""

    def __init__(self, tls: "TlsIdentity | None" = None) -> None:
        registry = self.registry = CollectorRegistry()
        self._requests = Counter("raftq_gateway_requests", "SQS requests.", ("operation", "code"), registry=registry)
        self._messages = Counter("raftq_gateway_messages", "Messages handled.", ("operation",), registry=registry)
        self._seconds = Histogram(
            "raftq_gateway_request_seconds",
            "Request duration, including long polling.",
            ("operation",),
            buckets=_BUCKETS,
            registry=registry,
        )
        # Finding a labelled series costs more than updating it, and the labels come from fixed lists.
        self._requests_of = cache(self._requests.labels)
        self._messages_of = cache(self._messages.labels)
        self._seconds_of = cache(self._seconds.labels)
        self.in_progress = Gauge(
            "raftq_gateway_requests_in_progress",
            "Open requests, including long polls.",
            registry=registry,
            multiprocess_mode="livesum",
        )
        self.refused = Counter(
            "raftq_gateway_connections_refused",
            "Connections closed by a limit, or for a malformed request.",
            ("reason",),
            registry=registry,
        )
        self.login_failures = Counter("raftq_gateway_login_failures", "Failed dashboard logins.", registry=registry)
        self._dropped_lines = Counter(DROPPED_LINES_METRIC, DROPPED_LINES_HELP, registry=registry)
        self._counted_lines = 0
        if "PROMETHEUS_MULTIPROC_DIR" in os.environ:
            self.registry = CollectorRegistry()
            MultiProcessCollector(self.registry)  # type: ignore[no-untyped-call]
        self._readiness = _ReadinessCollector()
        self.registry.register(self._readiness)
        if tls is not None:
            self.registry.register(CertificateCollector([tls]))

    def record(self, operation: str, code: str, messages: int, seconds: float) -> None:
        self._requests_of(operation, code).inc()
        self._seconds_of(operation).observe(seconds)
        if messages:
            self._messages_of(operation).inc(messages)

    async def keep_counting_dropped_lines(self) -> None:
        """Keep this process's count of dropped log lines current, because a scrape may reach another process."""
        while True:
            await asyncio.sleep(_COUNT_SECONDS)
            self._count_dropped_lines()

    def _count_dropped_lines(self) -> None:
        dropped = dropped_lines()
        self._dropped_lines.inc(dropped - self._counted_lines)
        self._counted_lines = dropped

    async def scrape(self, not_ready: Callable[[], Awaitable[list[str]]], request: Request) -> Response:
        """Serve the metrics in the format that the request accepts.

        It probes the cluster, because nothing else may be asking for readiness.
        """
        self._readiness.is_ready = not await not_ready()
        self._count_dropped_lines()
        encode, content_type = choose_encoder(",".join(request.headers.getlist("accept")))
        return Response(encode(self.registry), media_type=content_type, headers={"Vary": "Accept"})
