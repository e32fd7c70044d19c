"""Builds a node's Prometheus metrics of failed logins, refused connections, tokens and certificates."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from raftq.base.limits import SECOND
from raftq.base.observability.admin_port import AdminPort
from raftq.base.observability.certificates import CertificateCollector
from raftq.base.security.expiry import earliest_expiry
from raftq.base.security.scram import is_session_token
from raftq.broker.server import Node

if TYPE_CHECKING:
    from raftq.embedded.tls import NodeTls


class SecurityCollector(Collector):
    """Collects the metrics. No label has a caller's text, so unauthenticated callers cannot add series."""

    def __init__(self, node: Node, admin: AdminPort, tls: "NodeTls | None") -> None:
        self._node = node
        self._admin = admin
        self._tls = tls

    def collect(self) -> Iterator[Metric]:
        node, tls = self._node, self._tls
        logins = CounterMetricFamily("raftq_login_failures", "Failed logins.", labels=["reason"])
        for reason, count in node.access.services.authenticator.failures.items():
            logins.add_metric([reason], count)
        yield logins
        refused = CounterMetricFamily(
            "raftq_connections_refused",
            "Connections closed before they had logged in or made a request.",
            labels=["port", "reason"],
        )
        for port, counts in (
            ("client", node.listener.pending.refused),
            ("peer", node.host.links.pending.refused),
            ("admin", self._admin.pending.refused),
        ):
            for reason, count in counts.items():
                refused.add_metric([port, reason], count)
            if tls is not None:
                refused.add_metric([port, "tls"], tls.failures[port])
        yield refused
        yield self._token_expiries()
        if tls is not None:
            yield from CertificateCollector(tls.identities).collect()

    def _token_expiries(self) -> Metric:
        family = GaugeMetricFamily(
            "raftq_token_expiry_timestamp_seconds",
            "When the first of a user's valid tokens expires; without one, when the last expired, for up to 7 days.",
            labels=["user"],
        )
        metadata = self._node.metadata.machine
        now = self._node.environment.clock.wall() / SECOND
        by_user: dict[str, list[float | None]] = {}
        for token in metadata.directory.tokens.values() if metadata else ():
            if not is_session_token(token.id):
                by_user.setdefault(token.user, []).append(token.expires_at / SECOND or None)
        for user, expiries in sorted(by_user.items()):
            if (expiry := earliest_expiry(expiries, now)) is not None:
                family.add_metric([user], expiry)
        return family
