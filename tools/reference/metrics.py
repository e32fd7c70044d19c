"""The metric reference, from the pages that a node, a gateway and a mirror serve."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from urllib.request import ProxyHandler, build_opener

from prometheus_client.metrics_core import Metric
from prometheus_client.parser import text_string_to_metric_families

from raftq.archive.progress_metrics import ArchiveCollector, ArchiveStats
from raftq.base.ids import QueueId
from raftq.base.observability.collectors import DROPPED_LINES_METRIC, CertificateCollector, DroppedLinesCollector
from raftq.base.wire import operations as ops
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.standby.mirror_metrics import StandbyCollector
from raftq.copies.standby.mirror_progress import QueueProgress, StandbyProgress
from raftq.embedded import Node
from raftq.errors import QueueNotFound
from raftq.federation.mirrors.mirror_metrics import MirrorCollector
from raftq.federation.mirrors.queue_mirror import MirrorStats
from raftq.gateway.metrics import GatewayMetrics
from raftq.worker.admin import WorkerCollector
from raftq.worker.health import WorkerHealth
from raftq.worker.shutdown import ShutdownDeadline
from reference.page import codes, escaped, table, with_generated


async def _of_node() -> str:
    """A family shows its labels only once it has a sample, so the node gets some traffic first."""
    with TemporaryDirectory() as data:
        node = Node(data=data, admin_listen="127.0.0.1:0", erase_within="1h")
        async with node, node.client() as client:
            await client.create_queue("jobs", retain="log", index_keys=True)
            await client.send_many("jobs", [b"acknowledged", b"purged"])
            await client.ack(await client.receive("jobs", max_messages=1, wait=10))
            await client.purge_queue("jobs")
            await client.create_queue("orders")
            await client.subscribe("orders", "billing", filter={"type": "paid"})
            await client.unsubscribe("orders", "default")
            await client.send("orders", b"unmatched")
            with suppress(QueueNotFound):
                await client.purge_queue("missing")
            await client.reader("jobs", cursor="report").commit()
            await client.create_user("shop", staged=True)
            await client.create_token("shop", expires_in="90d")
            await ClusterRequests(client).call(
                ops.CREATE_STANDBY(name="copy", config={}, source="0" * 32, source_queue=QueueId(1), run=1)
            )
            await client.describe_queue("jobs")  # The metrics of erasure exist from then on.
            url = f"http://{node.admin_address}/metrics"
            response = await asyncio.to_thread(build_opener(ProxyHandler({})).open, url)
            with response:
                return str(response.read().decode())


def _of_gateway() -> Iterable[Metric]:
    metrics = GatewayMetrics()
    metrics.record("SendMessage", "OK", 1, 0.001)
    metrics.refused.labels("limit").inc()
    return metrics.registry.collect()


def _of_worker() -> Iterable[Metric]:
    health = WorkerHealth(["jobs"], 1, ShutdownDeadline(0))
    health.queues["jobs"].of_task("export").add("succeeded", 0)
    return WorkerCollector(health).collect()


def _table(families: Iterable[Metric]) -> str:
    rows = []
    for family in families:
        assert family.samples, f"{family.name} has no sample, so its labels are unknown"
        labels = dict.fromkeys(name for sample in family.samples for name in sample.labels if name != "le")
        name = f"{family.name}_total" if family.type == "counter" else family.name
        rows.append((f"`{name}`", family.type, codes(sorted(labels)), escaped(family.documentation)))
    return table(("metric", "type", "labels", "meaning"), sorted(rows))


def render(current: str) -> str:
    """The page."""
    certificate = SimpleNamespace(expiry_timestamp=float, is_stale=bool)
    of_node = text_string_to_metric_families(asyncio.run(_of_node()))
    sections = {
        # The process metrics exist only on Linux, so the page's introduction lists them.
        "Nodes": [family for family in of_node if not family.name.startswith("process_")],
        "Gateways": _of_gateway(),
        "Nodes and gateways with TLS": CertificateCollector([certificate]).collect(),
        "Workers": _of_worker(),
        "Mirrors": MirrorCollector("jobs", MirrorStats()).collect(),
        "Mirrors with --standby": StandbyCollector(StandbyProgress(int, {"jobs": QueueProgress()})).collect(),
        "Log archives": ArchiveCollector(ArchiveStats(int)).collect(),
    }
    tables = {
        name: _table(family for family in families if family.name != DROPPED_LINES_METRIC)
        for name, families in sections.items()
    }
    tables["Every service"] = _table(DroppedLinesCollector(int).collect())
    return with_generated(current, (f"## {name}\n\n{text}" for name, text in tables.items()))
