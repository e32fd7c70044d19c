"""Serves Prometheus metrics for the `--metrics` option of long-running commands, such as `raftq archive`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from raftq.base.env.network import RealNetwork
from raftq.base.env.process import open_file_limit
from raftq.base.env.service_output import dropped_lines
from raftq.base.observability.admin_port import METRICS_TYPE, AdminPort, HttpResponse
from raftq.base.security.pending_connections import small_port_limit
from raftq.cli.framework.output import print_note
from raftq.embedded.address import parse_address

if TYPE_CHECKING:
    from prometheus_client.registry import Collector

MetricsOption = Annotated[str | None, typer.Option(metavar="HOST:PORT", help="Serve Prometheus metrics here.")]


@asynccontextmanager
async def serving_metrics(listen: str, collector: "Collector") -> AsyncIterator[None]:
    """Serve the metrics of `collector` over HTTP at `listen` (HOST:PORT) while the block runs."""
    from prometheus_client import CollectorRegistry, generate_latest  # noqa: PLC0415

    from raftq.base.observability.collectors import DroppedLinesCollector  # noqa: PLC0415

    registry, address = CollectorRegistry(), parse_address(listen)
    registry.register(collector)
    registry.register(DroppedLinesCollector(dropped_lines))
    pages = dict.fromkeys(("/metrics", "/"), lambda: HttpResponse(200, METRICS_TYPE, generate_latest(registry)))
    port = AdminPort(pages, small_port_limit(open_file_limit()))
    listener = await RealNetwork().listen(address.host, address.port, port)
    print_note(f"metrics at http://{address._replace(port=listener.address[1])}/metrics")
    try:
        yield
    finally:
        listener.close()
        port.close()
