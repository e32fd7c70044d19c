"""Plans and runs the reads of `spark.read.format("raftq")` from nodes' log files, a log archive or a backup.

The reader accepts no pushed filters. Spark shares one planned read between all queries on a
`load()`, so the filter of one query would remove rows from the others. Options select instead.

A backup stores each partition's batches in files called pieces. `BackupScan` serves the tables `messages` and `batches`
from them, with the columns that logs give.
"""

import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any, Final, cast

import pyarrow as pa
from pyspark.sql.datasource import DataSourceReader, InputPartition
from pyspark.sql.types import StructType

from raftq.archive.repository import ArchiveRepository
from raftq.base.batch import IMPORTED, Stamp, unpacked
from raftq.base.ids import Offset, PartitionNumber, QueueId
from raftq.broker.queue.administration.skipped_offsets import may_lack_record
from raftq.client.reading.absent_offsets import OffsetSet
from raftq.copies.backup.repository import BackupRepository, SavedPiece
from raftq.errors import Corrupted, InvalidArgument, RaftqError
from raftq.spark.archived_logs.archive_source import ArchiveSource
from raftq.spark.archived_logs.interval_parts import with_indexed_offsets
from raftq.spark.backups import backup_shares
from raftq.spark.backups.backup_location import BackupLocation
from raftq.spark.backups.backup_shares import BackupPartition, BackupShare
from raftq.spark.files.file_options import FILE_OPTIONS, FileOptions, parse_options, select_archive, select_nodes
from raftq.spark.files.table_columns import (
    ShownMessages,
    batch_columns,
    entry_columns,
    message_columns,
    needs_kinds,
    replica_columns,
)
from raftq.spark.logs import read_plan
from raftq.spark.logs.batch_copies import choose
from raftq.spark.logs.event_scan import EventScan
from raftq.spark.logs.log_rows import BatchRow, EntryRow, batch_rows, entry_rows, with_runs
from raftq.spark.logs.log_source import BatchPortion, LogSource, TableTask
from raftq.spark.logs.node_source import NodeSource
from raftq.spark.source_options import DataSourceOptions
from raftq.spark.source_paths import open_source
from raftq.spark.table_schemas import BATCHES, ENTRIES, EVENTS, MESSAGES, REPLICAS, arrow_schema, columns_of, schema_of
from raftq.spark.view.archive_view import kinds_in_archive, kinds_within
from raftq.spark.view.directory_view import diverged_replicas, kinds_in_directories, undecided_batches
from raftq.spark.view.message_kinds import ALL_MESSAGES, Kind, OnDamage, PartitionKinds, kinds_in_backup, saved_offsets

_RUNS: Final = frozenset(("run_offset", "run_count", "run_digest", "batches"))
_CONTENTS: Final = _RUNS | {"body", "body_hash", "dedup_hash", "digest", "headers", "key", "raw_headers"}
"""Columns that need a batch decompressed."""

_OF_LOGS: Final = frozenset({"node", "group", "index", "term", "chain", "chain_ok", "marked", "arrival", "imported"})
"""The columns that say where a log has a batch. All but `group` and `marked` are null."""
_NO_ENTRY: Final = cast("EntryRow", None)
"""Only the columns in `_OF_LOGS` would read it."""
_BACKUP_CONTENTS: Final = frozenset({"body", "body_hash", "dedup_hash", "digest", "headers", "key", "raw_headers"})


@dataclass(frozen=True)
class TableScan:
    """Turns one task's share of the logs into Arrow record batches.

    A `LogSource` plans which portion of the logs each task reads. A partition's move to another group
    leaves copies of a batch in several logs. Only the chosen one gives rows, unless the user asks for all.
    """

    options: FileOptions
    schema: pa.Schema
    queues: frozenset[int] | None
    names: Mapping[int, str]
    shown: ShownMessages | None = None
    """It is set for the table `messages`."""

    def read(self, portion: BatchPortion) -> Iterator[pa.RecordBatch]:
        """Yield the rows of one task's portion of the logs. Raises: Corrupted, if the read fails on errors."""
        columns = frozenset(self.schema.names).union(self.shown.columns if self.shown else ())
        entries = (self._checked(row) for chunk in portion.chunks for row in entry_rows(chunk))
        if self.options.table == ENTRIES:
            if "batches" in columns:
                entries = (row._replace(batches=tuple(self._batches(row, columns, portion))) for row in entries)
            return entry_columns(entries, self.schema, self.options.rows_at_once)
        batches = (batch for row in entries for batch in self._batches(row, columns, portion))
        if self.options.span.is_bounded:
            batches = (batch for batch in batches if self._is_in_span(batch))
        if not self.options.all_copies:
            batches = (batch for batch in batches if batch.chosen)
        if self.shown is not None:
            batches = (batch for batch in batches if not batch.body_released)  # Not compacted.
            return message_columns(batches, self.schema, self.shown)
        return batch_columns(batches, self.schema, self.options.rows_at_once)

    def _batches(self, row: EntryRow, columns: frozenset[str], portion: BatchPortion) -> list[BatchRow]:
        found = batch_rows(
            row,
            # Messages are decoded only from batches whose checksum is right.
            check=self.options.table == MESSAGES or not columns.isdisjoint(("checksum_ok", "batches")),
            contents=not columns.isdisjoint(_CONTENTS),
            queues=self.queues,
            partitions=self.options.partitions,
        )
        for batch in found:
            if self.options.fails and batch.error:
                raise Corrupted(f"{_position(row)}: {batch.error}")
        found = [
            each if portion.is_chosen(row.chunk.group, each.stamp) else each._replace(chosen=False) for each in found
        ]
        if "queue_name" in columns:
            found = [each._replace(queue_name=self.names.get(each.stamp.queue)) for each in found]
        return found if columns.isdisjoint(_RUNS) else with_runs(found)

    def _is_in_span(self, batch: BatchRow) -> bool:
        """Whether a batch is in the chosen time. An unreadable one has no time, and its error must show."""
        return batch.log_time is None or self.options.span.includes(batch.log_time)

    def _checked(self, row: EntryRow) -> EntryRow:
        if self.options.fails and (row.error or row.chain_ok is False):
            raise Corrupted(f"{_position(row)}: {row.error or 'its hash chain does not verify'}")
        return row


def _position(row: EntryRow) -> str:
    chunk = row.chunk
    if isinstance(chunk, read_plan.ArchivedChunk):
        return f"group {chunk.group} in {chunk.directory}"
    where = f"{chunk.directory}/{chunk.name}"
    if row.found is not None:
        where += f" at {row.found.position}"
    return f"node {chunk.node}, group {chunk.group}, entry {row.index} in {where}"


@dataclass(frozen=True)
class BackupScan:
    """Turns one task's pieces into Arrow record batches."""

    location: BackupLocation
    options: FileOptions
    schema: pa.Schema
    states: Mapping[BackupPartition, Sequence[str]]
    """The parts of each partition's saved state."""
    saved: Mapping[BackupPartition, OffsetSet]
    """The offsets of each partition's pieces."""

    def read(self, portion: Sequence[BackupShare]) -> Iterator[pa.RecordBatch]:
        """Yield the rows of one task's pieces. Raises: Corrupted, if the read fails on errors; OSError."""
        repository = self.location.open()
        stored = [field for field in self.schema if field.name not in _OF_LOGS]
        # Without a column, a record batch has no length.
        schema = pa.schema(stored or [("queue", pa.int64())])
        for place, pieces in portion:
            kinds = self._kinds(repository, place)
            shown = ShownMessages(self.options, {(place.queue, place.partition): kinds})
            if self.options.table == MESSAGES:
                shown.check_no_loss()
            needs_contents = not _BACKUP_CONTENTS.isdisjoint((*schema.names, *kinds.columns))
            of_piece = partial(self._rows, repository, place, needs_contents=needs_contents)
            rows = self._chosen(chain.from_iterable(map(of_piece, pieces)), kinds.offsets(Kind.SKIPPED))
            if self.options.table == MESSAGES:
                converted = message_columns(rows, schema, shown)
            else:
                converted = batch_columns(rows, schema, self.options.rows_at_once)
            for found in converted:
                yield self._widened(found, {"group": place.group, "marked": True})

    def _chosen(self, rows: Iterable[BatchRow], skipped: OffsetSet) -> Iterator[BatchRow]:
        """Batches that a standby queue's promotion skipped do not count."""
        for row in rows:
            if row.error or row.stamp.base_offset + row.stamp.count - 1 not in skipped:
                yield row
            elif self.options.all_copies:
                yield row._replace(chosen=False)

    def _kinds(self, repository: BackupRepository, place: BackupPartition) -> PartitionKinds:
        """What the partition's saved state tells. Raises: Corrupted, if the read fails on errors."""
        try:
            state = backup_shares.read_state(repository, place, self.states[place])
            # A task has only its own pieces. The manifest lists the others, and is large.
            pieces = self._all_pieces(repository, place) if may_lack_record(state) else []
            skipped = backup_shares.absent_offsets(repository, place, state, pieces).skipped
        except Corrupted as error:
            damage = backup_shares.damaged(str(self.location.name), place, error)
            if self.options.fails:
                raise damage from error
            warnings.warn(f"{damage}; rows may be duplicates, cancelled or erased", stacklevel=1)
            return ALL_MESSAGES
        return kinds_in_backup(state, self.saved[place], skipped)

    def _all_pieces(self, repository: BackupRepository, place: BackupPartition) -> Sequence[SavedPiece]:
        saved = dict(backup_shares.partitions_of(repository.manifest(self.location.name).queues))
        return saved[place].pieces

    def _rows(
        self, repository: BackupRepository, place: BackupPartition, piece: SavedPiece, *, needs_contents: bool
    ) -> Iterator[BatchRow]:
        """Yield a row for each batch of a piece. A damaged piece gives one row, which says why."""
        where, name = (QueueId(place.queue), PartitionNumber(place.partition)), place.queue_name
        try:
            found = backup_shares.read_piece(repository, place, piece)
        except Corrupted as error:
            if self.options.fails:
                raise backup_shares.damaged(str(self.location.name), place, error) from error
            count = sum(stop - start for start, stop in piece.ranges)
            stamp = Stamp(*where, Offset(piece.ranges[0][0]), count, IMPORTED)
            yield BatchRow(_NO_ENTRY, stamp, memoryview(b""), None, False, str(error), queue_name=name)
            return
        for (offset, time, stored), packed in found:
            if not self.options.span.includes(time):
                continue
            data, header = unpacked(stored, packed) if needs_contents else (stored, packed)
            # A backup has no publish headers (stamps), so this makes that of an imported batch.
            stamp = Stamp(*where, offset, header.count, IMPORTED, time)
            yield BatchRow(_NO_ENTRY, stamp, memoryview(data), header, True, None, queue_name=name)

    def _widened(self, rows: pa.RecordBatch, values: dict[str, object]) -> pa.RecordBatch:
        arrays = [
            pa.repeat(pa.scalar(values.get(field.name), field.type), len(rows))
            if field.name in _OF_LOGS
            else rows[field.name]
            for field in self.schema
        ]
        return pa.RecordBatch.from_arrays(arrays, schema=self.schema)


def check_backup_table(table: str) -> None:
    """Raise InvalidArgument unless a backup has this table."""
    if table not in {MESSAGES, BATCHES}:
        raise InvalidArgument(f"a backup has no log, and so no table {table!r}; read {MESSAGES} or {BATCHES}")


def backup_tasks(location: BackupLocation, options: FileOptions, schema: pa.Schema) -> list[TableTask]:
    """Plan the tasks, which read only the pieces of the selected partitions. Raises: RaftqError, OSError."""
    check_backup_table(options.table)
    if options.nodes is not None:
        raise InvalidArgument("option node does not apply to a backup")
    manifest = location.manifest()
    partitions = list(backup_shares.partitions_of(backup_shares.select_queues(manifest, options.queues)))
    selected = [
        share
        for place, saved in partitions
        if saved.pieces
        and (options.partitions is None or place.partition in options.partitions)
        and (options.groups is None or place.group in options.groups)
        for share in backup_shares.split(place, saved)
    ]
    location = location._replace(name=manifest.name)
    states = {place: saved.state for place, saved in partitions}
    offsets = {place: saved_offsets(saved.pieces) for place, saved in partitions}
    scan = BackupScan(location, options, schema, states, offsets)
    return [partial(scan.read, selected[part]) for part in backup_shares.pack(s.weight for s in selected)]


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
            tasks = backup_tasks(stored, options, schema)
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
        listed = map(read_plan.most_recent, source.groups.values()) if options.once else source.planned
        return [partial(iter, [replica_columns(listed, schema)])]
    if options.table == ENTRIES:
        _, choice, absent = source.copies if has_batches else ([], choose(()), {})
        packed = read_plan.portions(source.planned, once=options.once, with_kept=False)
        table = TableScan(options, schema, source.queues, source.names())
        return [partial(table.read, BatchPortion(chunks, choice, absent)) for chunks in packed]
    if not needs_kinds(options, schema):
        return log_tasks(source, options, schema)
    shown = ShownMessages(options, kinds_in_directories(source, _on_damage(options)), diverged_replicas(source))
    shown.check_no_loss()
    _check_newest_are_decided(source, options)
    table = TableScan(options, schema, source.queues, source.names(), shown)
    return [partial(table.read, portion) for portion in source.portions()]


def _check_newest_are_decided(source: NodeSource, options: FileOptions) -> None:
    """Raise Corrupted if the read would leave out a selected message that may have been confirmed."""
    if options.is_physical or not options.fails:
        return
    for stamp, log_time in undecided_batches(source):
        is_of_queue = source.queues is None or stamp.queue in source.queues
        is_of_partition = options.partitions is None or stamp.partition in options.partitions
        if is_of_queue and is_of_partition and options.span.includes(log_time):
            raise Corrupted(
                f"these directories do not show whether offset {stamp.base_offset} of queue {stamp.queue}, partition "
                f"{stamp.partition} was committed; give the data directories of all nodes (the option onError=row "
                "leaves the newest messages out, and view=physical includes them)"
            )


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
