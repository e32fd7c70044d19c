"""Builds a node's admin port, the HTTP server for health checks and Prometheus metrics."""

from typing import TYPE_CHECKING

from raftq.base.env.service_output import dropped_lines
from raftq.base.observability.admin_port import AdminPort, health_pages
from raftq.base.observability.dropped_lines import DroppedLinesCollector
from raftq.broker.server import Node
from raftq.embedded.metrics import metrics_page
from raftq.embedded.readiness import not_ready
from raftq.embedded.security_metrics import SecurityCollector

if TYPE_CHECKING:
    from raftq.embedded.tls import NodeTls


def admin_port(node: Node, tls: "NodeTls | None", connections_max: int) -> AdminPort:
    """The health checks and metrics of `node`, not yet listening."""
    port = AdminPort(health_pages(lambda: not_ready(node)), connections_max)
    port.pages["/metrics"] = metrics_page(
        node, SecurityCollector(node, port, tls), DroppedLinesCollector(dropped_lines)
    )
    return port
