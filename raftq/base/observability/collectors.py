"""The Prometheus collectors that nodes, gateways and workers share.

They export the expiry and the failed reloads of TLS certificates, and the number of log lines that a service has
dropped because nobody was reading them.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

DROPPED_LINES_METRIC: Final = "raftq_log_lines_dropped"
DROPPED_LINES_HELP: Final = "Lines of output dropped because their reader was stalled or gone."


class Certificate(Protocol):
    """A certificate that is reloaded from files."""

    def expiry_timestamp(self) -> float: ...

    def is_stale(self) -> bool: ...


class CertificateCollector(Collector):
    """Reports the worst of `certificates`, so that one alert covers them all."""

    def __init__(self, certificates: Sequence[Certificate]) -> None:
        self._certificates = certificates

    def collect(self) -> Iterator[Metric]:
        yield GaugeMetricFamily(
            "raftq_tls_certificate_expiry_timestamp_seconds",
            "When the first of the certificates in use, or of their issuers, expires.",
            value=min(each.expiry_timestamp() for each in self._certificates),
        )
        yield GaugeMetricFamily(
            "raftq_tls_reload_failed",
            "1 while the TLS files are unusable and earlier ones are in use.",
            value=any(each.is_stale() for each in self._certificates),
        )


class DroppedLinesCollector(Collector):
    """Calls `count` at each scrape."""

    def __init__(self, count: Callable[[], int]) -> None:
        self._count = count

    def collect(self) -> Iterator[Metric]:
        yield CounterMetricFamily(DROPPED_LINES_METRIC, DROPPED_LINES_HELP, value=self._count())
