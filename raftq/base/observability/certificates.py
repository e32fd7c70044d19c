"""Exports Prometheus metrics on the TLS certificates of a node or a gateway: their expiry, and failed reloads."""

from collections.abc import Iterator, Sequence
from typing import Protocol

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector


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
