"""Reads the tables of the data source from segment files, or from a backup.

The reader accepts no pushed filters. Spark shares one planned read between all queries on a
`load()`, so the filter of one query would remove rows from the others. Options select instead.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import pyarrow as pa
from pyspark.sql.datasource import DataSourceReader, InputPartition
from pyspark.sql.types import StructType

from raftq.batch import Stamp
from raftq.client.reading.skipped import NOTHING_SKIPPED
from raftq.errors import ClusterMismatch, ConnectionFailed, Corrupted, InvalidArgument
from raftq.ids import METADATA_GROUP
from raftq.past.catalog import Catalog
from raftq.past.coverage import one_cluster
from raftq.past.inventory import NodeFiles, data_directories, local_nodes
from raftq.spark.backups.location import find_backup
from raftq.spark.files.backup_tables import plan_tasks
from raftq.spark.files.columns import batch_columns, entry_columns, replica_columns
from raftq.spark.files.messages import message_columns
from raftq.spark.files.options import FILE_OPTIONS, parse_options
from raftq.spark.files.remote import remote_nodes
from raftq.spark.logs import plan
from raftq.spark.logs.copies import Choice, choose, find_copies
from raftq.spark.logs.events import EventScan
from raftq.spark.logs.rows import BatchRow, EntryRow, batch_rows, entry_rows, with_runs
from raftq.spark.logs.skipped import SkippedInLogs, find_skipped
from raftq.spark.options import Options
from raftq.spark.tables import (
    BATCHES,
    ENTRIES,
    EVENTS,
    MESSAGES,
    REPLICAS,
    arrow_schema,
    columns_of,
    schema_of,
)

_RUNS: Final = frozenset(("run_offset", "run_count", "run_digest", "batches"))
_CONTENTS: Final = _RUNS | {"body", "body_hash", "digest", "headers", "key"}
"""Columns that need a batch decompressed."""


@dataclass(frozen=True)
class TableScan:
    """Turns one task's share of the logs into Arrow record batches."""

    table: str
    schema: pa.Schema
    fails: bool = False
    rows_at_once: int = 2_000
    queues: frozenset[int] | None = None
    partitions: frozenset[int] | None = None
    names: Mapping[int, str] = field(default_factory=dict)
    choice: Choice = field(default_factory=partial(choose, ()))
    all_copies: bool = False
    skipped: SkippedInLogs = field(default_factory=dict)

    def read(self, portion: plan.LogPortion) -> Iterator[pa.RecordBatch]:
        """Raises: Corrupted, if `fails` is set."""
        columns = frozenset(self.schema.names)
        entries = (self._checked(row) for chunk in portion for row in entry_rows(chunk))
        if self.table == ENTRIES:
            if "batches" in columns:
                entries = (
                    row._replace(batches=tuple(self._batches(row, columns))) for row in entries
                )
            return entry_columns(entries, self.schema, self.rows_at_once)
        batches = (batch for row in entries for batch in self._batches(row, columns))
        if not self.all_copies:
            batches = (batch for batch in batches if batch.chosen)
        if self.table == MESSAGES:
            batches = (batch for batch in batches if not batch.body_released)
            return message_columns(batches, self.schema, self.rows_at_once)
        return batch_columns(batches, self.schema, self.rows_at_once)

    def _batches(self, row: EntryRow, columns: frozenset[str]) -> list[BatchRow]:
        found = batch_rows(
            row,
            # Messages are decoded only from batches whose checksum is right.
            check=self.table == MESSAGES or not columns.isdisjoint(("checksum_ok", "batches")),
            contents=not columns.isdisjoint(_CONTENTS),
            queues=self.queues,
            partitions=self.partitions,
        )
        for batch in found:
            if self.fails and batch.error:
                raise Corrupted(f"{_position(row)}: {batch.error}")
        found = [
            each if self._is_chosen(row.chunk.group, each.stamp) else each._replace(chosen=False)
            for each in found
        ]
        if "queue_name" in columns:
            found = [each._replace(queue_name=self.names.get(each.stamp.queue)) for each in found]
        return found if columns.isdisjoint(_RUNS) else with_runs(found)

    def _is_chosen(self, group: int, stamp: Stamp) -> bool:
        skipped = self.skipped.get((stamp.queue, stamp.partition), NOTHING_SKIPPED)
        is_skipped = stamp.base_offset + stamp.count - 1 in skipped
        return self.choice.includes(group, stamp) and not is_skipped

    def _checked(self, row: EntryRow) -> EntryRow:
        if self.fails and (row.error or row.chain_ok is False):
            raise Corrupted(f"{_position(row)}: {row.error or 'its hash chain does not verify'}")
        return row


def _position(row: EntryRow) -> str:
    chunk = row.chunk
    where = f"{chunk.directory}/{chunk.name}"
    if row.found is not None:
        where += f" at {row.found.position}"
    return f"node {chunk.node}, group {chunk.group}, entry {row.index} in {where}"


class RaftqReader(DataSourceReader):
    """Plans a file read. The value of each partition is a function that returns its rows."""

    def __init__(self, options: Any, schema: StructType) -> None:
        Options(options).warn_unknown(FILE_OPTIONS)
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
        options, schema = self.options, arrow_schema(self.schema)
        if backup := find_backup(options.paths, options.backup):
            return list(map(InputPartition, plan_tasks(backup, options, schema)))
        nodes = self._nodes()
        has_batches = options.table in {BATCHES, MESSAGES} or "batches" in schema.names
        needs_catalog = options.once or has_batches
        if options.once or options.queues:
            for conflict in one_cluster(nodes).conflicts:
                raise ClusterMismatch(conflict)
        catalog = plan.catalog_of(nodes) if needs_catalog else Catalog({}, {})
        queues = frozenset(map(catalog.queue_id, options.queues)) if options.queues else None
        planned = self._plan(nodes, catalog, queues)
        if options.table == REPLICAS:
            if options.once:
                planned = list(map(plan.most_recent, plan.by_group(planned).values()))
            return [InputPartition(partial(iter, [replica_columns(planned, schema)]))]
        if options.fails:
            plan.refuse_damage(planned)
        if options.table == EVENTS:
            events = EventScan(
                schema, options.fails, options.ranges, queues, options.partitions, catalog.names
            )
            groups = plan.by_group(one for one in planned if one.group != METADATA_GROUP)
            return [InputPartition(partial(events.read, members)) for members in groups.values()]
        choice = choose(find_copies(planned, catalog) if has_batches else ())
        scan = TableScan(
            options.table,
            schema,
            options.fails,
            options.rows_at_once,
            queues,
            options.partitions,
            catalog.names,
            choice,
            options.all_copies,
            find_skipped(planned, choice),
        )
        shares = plan.portions(planned, once=options.once, with_kept=options.table != ENTRIES)
        return [InputPartition(partial(scan.read, share)) for share in shares]

    def _nodes(self) -> list[NodeFiles]:
        if self.options.connection is None:
            return local_nodes(data_directories(self.options.paths))
        nodes = remote_nodes(self.options.connection)
        for node in nodes:
            if node.problem and self.options.fails:
                raise ConnectionFailed(
                    f"{node.directory} {node.problem} (the option onError=row reads the other nodes)"
                )
        return nodes

    def _plan(
        self, nodes: Sequence[NodeFiles], catalog: Catalog, queues: frozenset[int] | None
    ) -> list[plan.Planned]:
        options = self.options
        labels = [node.label for node in nodes]
        if unknown := sorted((options.nodes or frozenset()).difference(labels)):
            raise InvalidArgument(f"there is no node {unknown[0]!r}; found {', '.join(labels)}")
        needed = frozenset(
            group
            for number in catalog.queues
            if queues is None or number in queues
            for group in catalog.groups_of(number)
            if group in catalog.groups and (options.groups is None or group in options.groups)
        )
        groups = needed if queues and queues <= catalog.queues.keys() else options.groups
        # Unselected nodes are scanned too: they contribute to their group's commit mark.
        planned = [
            one
            for one in plan.plan_nodes(nodes, groups)
            if options.nodes is None or one.node in options.nodes
        ]
        if options.fails and (options.once or queues):
            # The current group has a copy of the retained messages, but not of their events.
            current = {
                group
                for queue in catalog.queues.values()
                if queues is None or queue.queue in queues
                for group in queue.groups
            }
            plan.refuse_gaps(planned, needed if options.table == EVENTS else needed & current)
        return planned

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        # Spark replaces an empty list of partitions with one that has no value.
        if partition is not None and partition.value is not None:
            yield from partition.value()
