"""Plans and runs the reads of `spark.read.format("raftq")` from nodes' log files, a log archive or a backup.

The reader accepts no pushed filters. Spark shares one planned read between all queries on a
`load()`, so the filter of one query would remove rows from the others. Options select instead.
"""

import warnings
from collections.abc import Iterator
from functools import partial
from typing import Any

import pyarrow as pa
from pyspark.sql.datasource import DataSourceReader, InputPartition
from pyspark.sql.types import StructType

from raftq.archive.repository import ArchiveRepository
from raftq.errors import Corrupted, InvalidArgument, RaftqError
from raftq.spark.archived_logs.parts import with_indexed_offsets
from raftq.spark.archived_logs.source import ArchiveSource
from raftq.spark.backups.location import BackupLocation
from raftq.spark.files.backup_tables import plan_tasks
from raftq.spark.files.columns import replica_columns
from raftq.spark.files.options import FILE_OPTIONS, FileOptions, parse_options
from raftq.spark.files.selecting import select_archive, select_nodes
from raftq.spark.files.shown import ShownMessages, needs_kinds
from raftq.spark.files.table_scan import TableScan
from raftq.spark.logs import plan
from raftq.spark.logs.copies import choose
from raftq.spark.logs.events import EventScan
from raftq.spark.logs.source import BatchPortion, LogSource, TableTask
from raftq.spark.opening import open_source
from raftq.spark.options import DataSourceOptions
from raftq.spark.tables import BATCHES, ENTRIES, EVENTS, MESSAGES, REPLICAS, arrow_schema, columns_of, schema_of
from raftq.spark.view.archive import kinds_in_archive, kinds_within
from raftq.spark.view.directories import diverged_replicas, kinds_in_directories
from raftq.spark.view.kinds import OnDamage


class RaftqReader(DataSourceReader):
    """Plans a file read. The value of each partition is a function that returns its rows."""

    def __init__(self, options: Any, schema: StructType) -> None:
        DataSourceOptions(options).refuse_unknown(FILE_OPTIONS)
        self.options = parse_options(options)
        table = self.options.table
        if schema != schema_of(table, schema.fieldNames()):
            raise InvalidArgument(
                f"the schema given for table {table!r} has other types than its columns have: "
                f"{schema_of(table, columns_of(table)).simpleString()}"
            )
        if not (self.options.paths or self.options.connection):
            raise InvalidArgument('name the data directories: .option("path", "data/n1,data/n2")')
        self.schema = schema

    def partitions(self) -> list[InputPartition]:
        options = self.options
        schema = arrow_schema(self.schema)
        stored = open_source(options.paths, options.backup)
        if isinstance(stored, BackupLocation):
            tasks = plan_tasks(stored, options, schema)
        elif isinstance(stored, ArchiveRepository):
            tasks = _archive_tasks(stored, options, schema)
        else:
            tasks = _node_tasks(options, schema)
        return list(map(InputPartition, tasks))

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        # Spark replaces an empty list of partitions with one that has no value.
        if partition is not None and partition.value is not None:
            yield from partition.value()


def log_tasks(source: LogSource, options: FileOptions, schema: pa.Schema) -> list[TableTask]:
    """The tasks of the table `events` or `batches`, or of every stored message. Every source of logs has them."""
    if options.table != EVENTS:
        shown = ShownMessages(options._replace(is_physical=True), {}) if options.table == MESSAGES else None
        table = TableScan(options, schema, source.queues, source.names(), shown)
        return [partial(table.read, portion) for portion in source.portions()]
    scan = EventScan(
        schema,
        fails=options.fails,
        ranges=options.ranges,
        queues=source.queues,
        partitions=options.partitions,
        names=source.names(),
        span=options.span,
    )
    return list(source.event_tasks(scan))


def _archive_tasks(repository: ArchiveRepository, options: FileOptions, schema: pa.Schema) -> list[TableTask]:
    if options.table in {REPLICAS, ENTRIES}:
        raise InvalidArgument(f"a log archive has no table {options.table!r}; read {EVENTS}, {MESSAGES} or {BATCHES}")
    source = select_archive(repository, options)
    gaps = source.gaps
    if gaps and options.fails:
        others = f", and {len(gaps) - 1} more" if len(gaps) > 1 else ""
        raise Corrupted(
            f"the log archive {source.logs.name} is incomplete: {gaps[0].text}{others} (the options "
            "since and until choose another span, and onError=row reads what is there)"
        )
    read = _archived_messages if needs_kinds(options, schema) else log_tasks
    tasks = list(read(source, options, schema))
    if gaps:
        rows = [{"group": gap.group, "error": gap.text} for gap in gaps]
        tasks.append(partial(iter, [pa.RecordBatch.from_pylist(rows, schema)]))
    return tasks


def _node_tasks(options: FileOptions, schema: pa.Schema) -> list[TableTask]:
    def on_gap(error: RaftqError, rest: str) -> None:
        if options.fails:
            raise type(error)(f"{error} (the option onError=row reads {rest})")

    has_batches = options.table in {BATCHES, MESSAGES} or "batches" in schema.names
    source = select_nodes(options, on_gap, needs_catalog=options.once or has_batches)
    if options.table == REPLICAS:
        listed = map(plan.most_recent, source.groups.values()) if options.once else source.planned
        return [partial(iter, [replica_columns(listed, schema)])]
    if options.table == ENTRIES:
        _, choice, absent = source.copies if has_batches else ([], choose(()), {})
        packed = plan.portions(source.planned, once=options.once, with_kept=False)
        table = TableScan(options, schema, source.queues, source.names())
        return [partial(table.read, BatchPortion(chunks, choice, absent)) for chunks in packed]
    if not needs_kinds(options, schema):
        return log_tasks(source, options, schema)
    shown = ShownMessages(options, kinds_in_directories(source, _on_damage(options)), diverged_replicas(source))
    shown.check_no_loss()
    table = TableScan(options, schema, source.queues, source.names(), shown)
    return [partial(table.read, portion) for portion in source.portions()]


def _archived_messages(source: ArchiveSource, options: FileOptions, schema: pa.Schema) -> Iterator[TableTask]:
    """A task for each interval, which carries only the kinds of its own messages."""
    kinds, names = kinds_in_archive(source, _on_damage(options)), source.names()
    parts = [part for of_group in source.parts_with_batches.values() for part in of_group]
    for portion, (_, stored) in zip(source.portions(), with_indexed_offsets(parts), strict=True):
        own = kinds if stored is None else kinds_within(kinds, stored)
        yield partial(TableScan(options, schema, source.queues, names, ShownMessages(options, own)).read, portion)


def _on_damage(options: FileOptions) -> OnDamage:
    def on_damage(error: Corrupted) -> None:
        if options.fails:
            raise Corrupted(f"{error} (the option onError=row reads what is left)")
        warnings.warn(f"{error}; rows may be duplicates, cancelled or erased", stacklevel=1)

    return on_damage
