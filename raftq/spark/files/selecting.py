"""Opens the `LogSource` that the options of a table or of an analysis select."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack

from raftq.archive.repository import ArchiveRepository
from raftq.errors import ClusterMismatch, ConnectionFailed, Corrupted, InvalidArgument, RaftqError
from raftq.past.catalog import Catalog
from raftq.past.coverage import one_cluster
from raftq.spark.archived_logs.selection import ArchivedLogs
from raftq.spark.archived_logs.source import ArchiveSource
from raftq.spark.files.options import FileOptions
from raftq.spark.logs import plan
from raftq.spark.logs.nodes import NodeSource, open_nodes
from raftq.spark.tables import EVENTS, REPLICAS

OnGap = Callable[[RaftqError, str], None]
"""Gets an error for something that the nodes lack, and words for the rest. If it returns, the rest is read."""


def select_archive(repository: ArchiveRepository, options: FileOptions) -> ArchiveSource:
    """Read the archive's records, and select its intervals. Raises: RaftqError, OSError."""
    if options.nodes is not None:
        raise InvalidArgument("option node does not apply to a log archive")
    logs = ArchivedLogs(repository)
    queues = options.queue_ids(logs.catalog)
    return ArchiveSource(logs, queues, options.span, groups=options.groups, partitions=options.partitions)


def select_nodes(
    options: FileOptions,
    on_gap: OnGap,
    log_leases: ExitStack | None = None,
    *,
    needs_catalog: bool = True,
    queues: frozenset[int] | None = None,
) -> NodeSource:
    """Scan the selected replicas. The catalog, the list of queues and groups, takes a replay of the metadata.

    `queues` are ids that replace the names in `options`. Raises: RaftqError, OSError.
    """
    nodes = open_nodes(options.connection or options.paths, log_leases)
    for node in nodes:
        if node.problem and options.connection:
            on_gap(ConnectionFailed(f"{node.directory} {node.problem}"), "the other nodes")
    if options.once or options.queues:
        for conflict in one_cluster(nodes).conflicts:
            raise ClusterMismatch(conflict)
    catalog = plan.catalog_of(nodes) if needs_catalog else Catalog({}, {})
    if queues is None:
        queues = options.queue_ids(catalog)
    labels = [node.label for node in nodes]
    if unknown := sorted((options.nodes or frozenset()).difference(labels)):
        raise InvalidArgument(f"there is no node {unknown[0]!r}; found {', '.join(labels)}")
    chosen = [queue for queue in catalog.queues.values() if queues is None or queue.queue in queues]
    needed = frozenset(
        group
        for queue in chosen
        for group in catalog.groups_of(queue.queue)
        if group in catalog.groups and (options.groups is None or group in options.groups)
    )
    groups = needed if queues and queues <= catalog.queues.keys() else options.groups
    # Unselected nodes are scanned too: they contribute to their group's known commit index.
    scanned = plan.plan_nodes(nodes, groups)
    planned = [one for one in scanned if options.nodes is None or one.node in options.nodes]
    if options.table != EVENTS:
        # After a partition's move, its current group has the retained messages, but not their events.
        needed &= {group for queue in chosen for group in queue.groups}
    absent = sorted(needed - {one.group for one in planned})
    if absent and (options.once or queues):
        text = f"no replica of group {', '.join(map(str, absent))} was found"
        on_gap(Corrupted(f"{text}; give the data directories of all nodes"), "what is there")
    if options.table != REPLICAS:  # That table shows the damage.
        for text in _damage(planned):
            on_gap(Corrupted(text), "what is left")
    unselected = [one for one in scanned if options.nodes is not None and one.node not in options.nodes]
    return NodeSource(catalog, queues, planned, once=options.once, unselected=unselected)


def _damage(planned: Sequence[plan.PlannedReplica]) -> Iterator[str]:
    """A text for each replica that has lost data that it had synced."""
    for one in planned:
        problems = list(one.replica.problems)
        if one.lost_after:
            problems.append(f"the segment after segment {one.lost_after} is missing")
        if problems:
            yield f"node {one.node}, group {one.group}: {'; '.join(problems)}"
