"""Parses the options of the Spark data source when it reads files, and opens the `LogSource` that they select.

An analysis selects its logs by the same options.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

from raftq.archive.repository import ArchiveRepository
from raftq.base.text.parsing import normalize_choice
from raftq.errors import ClusterMismatch, ConnectionFailed, Corrupted, InvalidArgument, RaftqError
from raftq.past.catalog import Catalog
from raftq.past.replica_coverage import one_cluster
from raftq.spark.archived_logs.archive_source import ArchiveSource
from raftq.spark.archived_logs.part_selection import ArchivedLogs
from raftq.spark.cluster_connection import Connection
from raftq.spark.logs import read_plan
from raftq.spark.logs.node_source import NodeSource, open_nodes
from raftq.spark.source_options import COMMON, DataSourceOptions
from raftq.spark.source_paths import source_path
from raftq.spark.table_schemas import BATCHES, EVENTS, MESSAGES, REPLICAS, columns_of
from raftq.spark.time_span import ALL_TIME, TimeSpan

FILE_OPTIONS: Final = (
    *COMMON,
    *("path", "paths", "table", "payload", "batchRows", "onError"),
    *("replicas", "node", "group", "partition", "ranges", "copies", "backup", "since", "until", "view"),
)

OnGap = Callable[[RaftqError, str], None]
"""Gets an error for something that the nodes lack, and words for the rest. If it returns, the rest is read."""


class FileOptions(NamedTuple):
    """The parsed options. A selection of None selects everything.

    `fails` is `onError=fail`: damage raises an error instead of giving a row. `once` is `replicas=one`: each entry
    is read from only one replica. With `all_copies`, batches that do not count give rows too, with `chosen` false.
    With `is_physical`, the table `messages` has every stored message, and not only what consumers were given.
    """

    paths: tuple[str, ...]
    table: str
    with_body: bool
    rows_at_once: int
    fails: bool
    once: bool
    ranges: bool
    connection: Connection | None
    nodes: frozenset[str] | None
    groups: frozenset[int] | None
    queues: frozenset[str] | None
    partitions: frozenset[int] | None
    all_copies: bool = False
    backup: str | None = None
    span: TimeSpan = ALL_TIME
    is_physical: bool = False

    def queue_ids(self, catalog: Catalog) -> frozenset[int] | None:
        """Resolve each name to the newest queue that had it before `until`. Raises: QueueNotFound."""
        if self.queues is None:
            return None
        return frozenset(catalog.queue_id(name, before=self.span.until) for name in self.queues)


def parse_options(options: Mapping[str, Any]) -> FileOptions:
    """Parse the options that a user gave to Spark. Raises InvalidArgument for a wrong value or combination."""
    given = DataSourceOptions(options, strip=False)
    table = given.text("table")
    table = MESSAGES if table is None else normalize_choice(table)
    columns = columns_of(table)
    for name in ("queue", "partition"):
        if given.text(name) is not None and name not in columns:
            raise InvalidArgument(f"option {name} does not apply to table {table!r}")
    span = given.span()
    if span.is_bounded and table not in {BATCHES, MESSAGES, EVENTS}:
        raise InvalidArgument(f"the options since and until do not apply to table {table!r}")
    with_body = given.choice("payload", "none", "binary") == "binary"
    if with_body and table != MESSAGES:
        raise InvalidArgument(f"only table {MESSAGES!r} has a payload, not {table!r}")
    if given.text("view") is not None and table != MESSAGES:
        raise InvalidArgument(f"option view applies to table {MESSAGES!r}, not to {table!r}")
    replicas = given.choice("replicas", *(("one", "all") if table == MESSAGES else ("all", "one")))
    paths = (*given.items("path"), *given.items("paths"))
    connection = None
    if given.text("servers") is not None:
        if paths:
            raise InvalidArgument("give either paths or the option servers, not both")
        connection = Connection.resolve(**given.connection(), encryption_keys={})
    return FileOptions(
        paths=tuple(map(source_path, paths)),
        table=table,
        with_body=with_body,
        rows_at_once=given.number("batchRows") or 2000,
        fails=given.choice("onError", "fail", "row") == "fail",
        once=replicas == "one" or table == EVENTS,
        ranges=given.choice("ranges", "false", "true") == "true",
        connection=connection,
        nodes=_selection(given, "node"),
        groups=_numbers(given, "group"),
        queues=_selection(given, "queue"),
        partitions=_numbers(given, "partition"),
        all_copies=given.choice("copies", "one", "all") == "all",
        backup=given.text("backup"),
        span=span,
        is_physical=table == MESSAGES and given.is_physical(("replicas", "all"), ("copies", "all")),
    )


def _selection(given: DataSourceOptions, name: str) -> frozenset[str] | None:
    if given.text(name) is None:
        return None
    if not (values := given.items(name)):
        raise InvalidArgument(f"option {name} is empty; leave it out to select everything")
    return frozenset(values)


def _numbers(given: DataSourceOptions, name: str) -> frozenset[int] | None:
    values = _selection(given, name)
    if values is not None and not all(value.isdecimal() for value in values):
        raise InvalidArgument(f"option {name} is a list of numbers, not {given.text(name)!r}")
    return None if values is None else frozenset(map(int, values))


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
    catalog = read_plan.catalog_of(nodes) if needs_catalog else Catalog({}, {})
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
    scanned = read_plan.plan_nodes(nodes, groups)
    planned = [one for one in scanned if options.nodes is None or one.node in options.nodes]
    if options.table != REPLICAS:
        planned = read_plan.without_fetching(planned)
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


def _damage(planned: Sequence[read_plan.PlannedReplica]) -> Iterator[str]:
    """A text for each replica that has lost data that it had synced."""
    for one in planned:
        problems = list(one.replica.problems)
        if one.lost_after:
            problems.append(f"the segment after segment {one.lost_after} is missing")
        if problems:
            yield f"node {one.node}, group {one.group}: {'; '.join(problems)}"
