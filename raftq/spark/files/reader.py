"""Plans and runs the reads of `spark.read.format("raftq")` from nodes' log files, a log archive or a backup.

The reader accepts no pushed filters. Spark shares one planned read between all queries on a
`load()`, so the filter of one query would remove rows from the others. Options select instead.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

import pyarrow as pa
from pyspark.sql.datasource import DataSourceReader, InputPartition
from pyspark.sql.types import StructType

from raftq.archive.repository import ArchiveRepository
from raftq.errors import Corrupted, InvalidArgument, RaftqError
from raftq.spark.backups.location import BackupLocation
from raftq.spark.files.backup_tables import plan_tasks
from raftq.spark.files.columns import replica_columns
from raftq.spark.files.options import FILE_OPTIONS, FileOptions, parse_options
from raftq.spark.files.selecting import select_archive, select_nodes
from raftq.spark.files.table_scan import TableScan
from raftq.spark.logs import plan
from raftq.spark.logs.copies import choose
from raftq.spark.logs.events import EventScan
from raftq.spark.logs.source import BatchPortion, LogSource, TableTask
from raftq.spark.opening import open_source
from raftq.spark.options import DataSourceOptions
from raftq.spark.tables import BATCHES, ENTRIES, EVENTS, MESSAGES, REPLICAS, arrow_schema, columns_of, schema_of


class RaftqReader(DataSourceReader):
    """Plans a file read. The value of each partition is a function that returns its rows."""

    def __init__(self, options: Any, schema: StructType) -> None:
        DataSourceOptions(options).warn_unknown(FILE_OPTIONS)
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
    """The tasks of the table `events`, `messages` or `batches`, which every source of logs has."""
    if options.table != EVENTS:
        table = TableScan(options, schema, source.queues, source.names())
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
    tasks = log_tasks(source, options, schema)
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
        shown = map(plan.most_recent, source.groups.values()) if options.once else source.planned
        return [partial(iter, [replica_columns(shown, schema)])]
    if options.table == ENTRIES:
        _, choice, absent = source.copies if has_batches else ([], choose(()), {})
        packed = plan.portions(source.planned, once=options.once, with_kept=False)
        table = TableScan(options, schema, source.queues, source.names())
        return [partial(table.read, BatchPortion(chunks, choice, absent)) for chunks in packed]
    return log_tasks(source, options, schema)
