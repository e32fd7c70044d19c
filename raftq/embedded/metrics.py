"""Builds the Prometheus page `/metrics` of a node's admin port, from the node's state at each scrape."""

import asyncio
from collections.abc import Iterator
from itertools import accumulate

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from raftq.base.env.container import memory_limit
from raftq.base.ids import METADATA_GROUP
from raftq.base.limits import SECOND
from raftq.base.observability.admin_port import METRICS_TYPE, HttpResponse, PageHandler
from raftq.base.observability.histogram import BOUNDS_US, Histogram
from raftq.broker.server import Node
from raftq.broker.server.replicas.manifest import moved_aside
from raftq.broker.server.stats.queue_metrics import QueueMetrics
from raftq.broker.server.stats.replication import is_under_replicated
from raftq.embedded.buffer_metrics import buffer_metrics
from raftq.embedded.erasure_metrics import erasure_metrics
from raftq.embedded.readiness import not_ready
from raftq.version import VERSION

__all__ = ["NodeCollector", "metrics_page", "not_ready"]

_GROUP_GAUGES = {
    "raftq_group_term": "Raft term of the replica.",
    "raftq_group_commit_index": "Highest index known to be committed.",
    "raftq_group_applied_index": "Highest index applied to the state machine.",
    "raftq_group_last_index": "Highest index in the log.",
    "raftq_group_is_leader": "1 where this replica leads its group.",
    "raftq_group_has_leader": "1 where this replica knows a leader of its group.",
    "raftq_group_log_time_lead_seconds": "On the leader, how far log time is ahead of the clocks.",
    "raftq_group_lost_entries": "Corrupt or missing entries that await repair.",
    "raftq_group_is_incomplete": "1 while old messages are missing from the kept files.",
    "raftq_group_kept_bytes": "Size of the files that keep old messages beside the log.",
    "raftq_group_is_quarantined": "1 if the replica is quarantined because of corruption.",
    "raftq_group_under_replicated": "1 on the leader of a group with a voter down, behind or missing.",
}
_GROUP_COUNTERS = {
    "raftq_group_syncs": "Completed syncs of the log since the node started.",
    "raftq_group_repaired_entries": "Lost entries that were fetched from other replicas.",
    "raftq_group_scrubbed_bytes": "Bytes of sealed files that were read again and verified.",
    "raftq_group_written_bytes": "Bytes written to the log since the node started.",
    "raftq_group_failed_snapshots": "Failed snapshots since the node started.",
    "raftq_group_log_time_alarms": "Entries appended here whose log time disagreed with the clocks.",
    "raftq_group_early_responses": "Entries whose responses left at the commit, before they were applied.",
    "raftq_group_wrong_early_responses": "Early responses that applying contradicted; any is a bug.",
}


class NodeCollector(Collector):
    """Builds the metric families of one node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._commits = Histogram()
        self._syncs = Histogram()

    def _cut_links(self) -> Metric:
        links = self._node.host.links
        cut = links.cut()
        gauge = GaugeMetricFamily(
            "raftq_link_is_cut",
            "1 while the peer is reached only through another node, or its link passes only small packets.",
            labels=["peer"],
        )
        for member in links.identity.members:
            gauge.add_metric([member.name], member.name in cut)
        return gauge

    def collect(self) -> Iterator[Metric]:
        node = self._node
        identity = node.host.identity
        build = GaugeMetricFamily(
            "raftq_node_info", "Build information; always 1.", labels=["node", "version", "cluster"]
        )
        build.add_metric([identity.name, VERSION, f"{identity.cluster:032x}"], 1)
        yield build
        yield GaugeMetricFamily("raftq_node_is_ready", "1 while /health/ready succeeds.", value=not not_ready(node))
        yield GaugeMetricFamily(
            "raftq_node_linked_peers", "Connected peer nodes.", value=len(list(node.host.links.up()))
        )
        yield GaugeMetricFamily(
            "raftq_node_cut_links",
            "Peer nodes that are connected only through another node.",
            value=len(node.host.links.tunnelled()),
        )
        yield self._cut_links()
        yield GaugeMetricFamily(
            "raftq_client_connections", "Open client connections.", value=len(node.listener.connections)
        )
        yield CounterMetricFamily(
            "raftq_client_refused", "Client connections refused since the node started.", value=node.listener.refused
        )
        yield from self._disk()
        yield CounterMetricFamily(
            "raftq_registry_lookups",
            "Lookups of a federated queue that this node served from its cluster's own records.",
            value=node.registry.lookups,
        )
        yield GaugeMetricFamily(
            "raftq_container_memory_limit_bytes",
            "The memory limit of the node's container or other control group, or +Inf.",
            value=memory_limit() or float("inf"),
        )
        yield from buffer_metrics(node.context.buffers)
        yield self._members()
        yield self._slowness()
        yield from self._groups()
        yield self._dead_groups()
        yield from self._moves()
        yield self._backup_age()
        yield CounterMetricFamily(
            "raftq_backup_damaged_files",
            (
                "Files that `raftq backup verify` had marked as damaged, counted by each backup that finds them; "
                "aggregate with sum."
            ),
            value=node.context.damaged_backup_files,
        )
        yield self._standby_lag()
        yield self._full_standbys()
        yield self._refused_requests()
        yield from self._requests()
        yield from self._latencies()

    def _disk(self) -> Iterator[Metric]:
        node = self._node
        yield GaugeMetricFamily(
            "raftq_node_directories_moved_aside",
            "Replica directories that are no longer used, and are kept for the operator.",
            value=len(moved_aside(node.environment.disk)),
        )
        yield GaugeMetricFamily(
            "raftq_disk_free_bytes",
            "Free bytes on the disk of the data directory.",
            value=node.environment.disk.free_bytes(),
        )
        yield GaugeMetricFamily(
            "raftq_disk_is_full",
            "1 while the node refuses publishes for lack of space.",
            value=any(group.log.is_full for group in node.host.groups.values()),
        )
        yield GaugeMetricFamily(
            "raftq_log_leases",
            "Log leases, by which audits and other readers keep parts of this node's logs.",
            value=len(node.context.log_leases.describe()),
        )
        yield GaugeMetricFamily(
            "raftq_log_leased_bytes",
            "Size of the compacted files that stay on disk until a log lease ends.",
            value=sum(group.log.listings.deferred_bytes for group in node.host.groups.values()),
        )

    def _members(self) -> Metric:
        """List the cluster's members. The label is not `node`, which a scrape of Kubernetes pods often sets."""
        family = GaugeMetricFamily(
            "raftq_member_is_self",
            "For each member of the cluster, 1 if it is this node; a maximum of 0 means that it is not scraped.",
            labels=["member"],
        )
        identity = self._node.host.identity
        for member in identity.members:
            family.add_metric([member.name], member.name == identity.name)
        return family

    def _slowness(self) -> Metric:
        family = GaugeMetricFamily(
            "raftq_node_slow_seconds",
            "While a sync (disk), a round trip to a peer (link) or this node's timers (process) "
            "are slow, how long they take; otherwise 0.",
            labels=["kind", "peer"],
        )
        host = self._node.host
        found = {(str(each.kind), each.peer or ""): each.micros for each in host.slowness()}
        peers = [each.name for each in host.identity.members if each.name != host.identity.name]
        for kind, peer in [("disk", ""), ("process", ""), *(("link", peer) for peer in peers)]:
            family.add_metric([kind, peer], found.get((kind, peer), 0) / SECOND)
        return family

    def _refused_requests(self) -> Metric:
        family = CounterMetricFamily(
            "raftq_requests_refused",
            "Requests of this node's clients that were refused; every retry counts.",
            labels=["reason"],
        )
        counts = dict(self._node.listener.refused_requests.counts)
        counts["quota"] += self._node.access.services.quotas.refused_logins
        for reason, count in counts.items():
            family.add_metric([reason], count)
        return family

    def _requests(self) -> Iterator[Metric]:
        requests = CounterMetricFamily(
            "raftq_requests",
            "Requests of this node's clients that have had a response; every retry counts.",
            labels=["operation"],
        )
        errors = CounterMetricFamily(
            "raftq_request_errors",
            "Those whose response was an error, including the redirections NotLeader and Moved.",
            labels=["operation", "error"],
        )
        durations = HistogramMetricFamily(
            "raftq_request_duration_seconds",
            "From the arrival of a client's request to its response, except for long polls.",
            labels=["operation"],
        )
        for operation, stats in sorted(self._node.listener.request_stats.operations.items()):
            requests.add_metric([operation], stats.requests)
            seconds = stats.durations.sum_us / SECOND
            durations.add_metric([operation], _buckets(stats.durations), seconds)
            for error, count in sorted(stats.errors.items()):
                errors.add_metric([operation, error], count)
        yield requests
        yield errors
        yield durations

    def _dead_groups(self) -> Metric:
        """Report which groups cannot elect a leader.

        This covers groups without a replica here, so that a group whose nodes are all down is reported.
        """
        family = GaugeMetricFamily(
            "raftq_group_is_dead", "1 if the queue group has no leader and cannot elect one.", labels=["group"]
        )
        machine = self._node.metadata.machine
        for group in machine.groups() if machine is not None else ():
            if group.group:
                is_dead = self._node.health.dead(group.group) is not None
                family.add_metric([str(group.group)], is_dead)
        return family

    def _backup_age(self) -> Metric:
        metadata, now = self._node.metadata.machine, self._node.environment.clock.wall()
        # A backup has all that was confirmed before the time of its cut.
        cut_at = 0 if metadata is None else metadata.backup.cut_at
        return GaugeMetricFamily(
            "raftq_backup_age_seconds",
            "Time since the cut of the last complete backup, or +Inf; aggregate with min.",
            value=abs(now - cut_at) / SECOND if cut_at else float("inf"),
        )

    def _standby_lag(self) -> Metric:
        metadata, now = self._node.metadata.machine, self._node.environment.clock.wall()
        family = GaugeMetricFamily(
            "raftq_standby_lag_seconds",
            "Age of a standby queue's last complete copy, or +Inf if the queue has none; aggregate with min by queue.",
            labels=["queue"],
        )
        if metadata is None:
            return family
        lags: dict[str, float] = {}
        for row in metadata.standbys.values():
            # A standby is a copy of another cluster's queue. It has a `move` once it is promoted.
            if not row.move and (queue := metadata.queue_by_id(row.queue)):
                lag = max(now - row.cut_at, 0) / SECOND if row.generation else float("inf")
                lags[queue.name] = lag
        for name in self._node.context.standby_reports.uncopied(metadata):
            lags[name] = float("inf")
        for name, lag in lags.items():
            family.add_metric([name], lag)
        return family

    def _full_standbys(self) -> Metric:
        metadata, context = self._node.metadata.machine, self._node.context
        family = GaugeMetricFamily(
            "raftq_standby_is_full",
            "1 while a standby queue's mirror finds no room for its next copy; aggregate with max.",
            labels=["queue"],
        )
        if metadata is None:
            return family
        for row in metadata.standbys.values():
            if not row.move and (queue := metadata.queue_by_id(row.queue)):
                family.add_metric([queue.name], context.standby_notices.is_full(row, context.now()))
        return family

    def _moves(self) -> Iterator[Metric]:
        node = self._node
        metadata, is_leader = node.metadata.machine, node.router.leading(METADATA_GROUP) is not None
        rows = metadata.partition_moves() if metadata is not None and is_leader else []
        yield GaugeMetricFamily(
            "raftq_partition_moves_running",
            "Unfinished partition moves; reported by the metadata leader.",
            value=sum(not row.is_finished for row in rows),
        )
        outcomes = CounterMetricFamily(
            "raftq_partition_moves",
            "Partition moves that were switched or cancelled while this node led the metadata group.",
            labels=["outcome"],
        )
        for outcome in ("switched", "cancelled"):
            outcomes.add_metric([outcome], node.move_control.watch.outcomes[outcome])
        yield outcomes
        yield CounterMetricFamily(
            "raftq_partition_move_copied_bytes",
            "Bytes of messages that this node has copied to other groups.",
            value=node.partition_mover.copied_bytes,
        )
        ages = node.move_control.watch.fenced_us()
        yield GaugeMetricFamily(
            "raftq_partitions_fenced",
            "Partitions that a move has taken out of service, in the groups that this node leads.",
            value=len(ages),
        )
        yield GaugeMetricFamily(
            "raftq_partition_fenced_seconds",
            "How long the oldest of the fenced partitions has been fenced; aggregate with max.",
            value=max(ages, default=0) / SECOND,
        )

    def _latencies(self) -> Iterator[Metric]:
        for group in self._node.host.groups.values():
            self._commits.drain(group.leadership.commit_durations)
            self._syncs.drain(group.outgoing.sync_durations)
        yield _histogram(
            "raftq_commit_duration_seconds", "From appending an entry as leader to applying it.", self._commits
        )
        yield _histogram("raftq_disk_sync_duration_seconds", "One sync of a log.", self._syncs)
        yield _histogram(
            "raftq_delivery_latency_seconds",
            "From publish to delivery, for the first message of each response.",
            self._node.receive_handler.delivery_ages,
        )

    def _groups(self) -> Iterator[Metric]:
        kinds = ((GaugeMetricFamily, _GROUP_GAUGES), (CounterMetricFamily, _GROUP_COUNTERS))
        families: dict[str, GaugeMetricFamily | CounterMetricFamily] = {
            name: kind(name, text, labels=["group"]) for kind, texts in kinds for name, text in texts.items()
        }
        for group in self._node.host.groups.values():
            values: dict[str, float] = {
                "raftq_group_term": group.raft.term,
                "raftq_group_commit_index": group.raft.commit_index,
                "raftq_group_applied_index": group.applied_index,
                "raftq_group_last_index": group.raft.last_index,
                "raftq_group_is_leader": group.leading,
                "raftq_group_has_leader": group.leader_node is not None,
                "raftq_group_log_time_lead_seconds": (group.raft.lead_us() / SECOND if group.leading else 0),
                "raftq_group_lost_entries": sum(hole.last - hole.first + 1 for hole in group.log.holes),
                "raftq_group_is_incomplete": not group.log.kept.is_complete,
                "raftq_group_kept_bytes": group.log.kept.stored_bytes,
                "raftq_group_is_quarantined": group.quarantined is not None,
                "raftq_group_under_replicated": is_under_replicated(self._node.context, group),
                "raftq_group_syncs": group.log.syncs,
                "raftq_group_repaired_entries": group.log.patches.repaired_entries,
                "raftq_group_scrubbed_bytes": group.maintenance.repair.scrubber.scrubbed_bytes,
                "raftq_group_written_bytes": group.log.bytes_written,
                "raftq_group_failed_snapshots": group.snapshotter.failures,
                "raftq_group_log_time_alarms": group.leadership.log_time_alarm.count,
                "raftq_group_early_responses": group.applier.predictor.answered,
                "raftq_group_wrong_early_responses": group.applier.predictor.mismatches,
            }
            for name, value in values.items():
                families[name].add_metric([str(group.group)], value)
        yield from families.values()
        yield from erasure_metrics(self._node.erasure.replicas())


def _buckets(histogram: Histogram) -> list[tuple[str, int]]:
    bounds = [*(str(bound / SECOND) for bound in BOUNDS_US), "+Inf"]
    return list(zip(bounds, accumulate(histogram.counts), strict=True))


def _histogram(name: str, text: str, histogram: Histogram) -> Metric:
    return HistogramMetricFamily(name, text, _buckets(histogram), histogram.sum_us / SECOND)


def metrics_page(node: Node, *others: Collector) -> PageHandler:
    """The page of one node's metrics, over a registry of its own. Concurrent scrapes share one result."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(NodeCollector(node))
    ProcessCollector(registry=registry)
    for collector in others:
        registry.register(collector)
    queues = QueueMetrics(node.context, node.stats)
    scrape: asyncio.Task[HttpResponse] | None = None

    async def render() -> HttpResponse:
        return HttpResponse(200, METRICS_TYPE, generate_latest(registry) + await queues.render())

    def page() -> asyncio.Task[HttpResponse]:
        nonlocal scrape
        if scrape is None or scrape.done():
            scrape = node.loop.create_task(render())
        return scrape

    return page
