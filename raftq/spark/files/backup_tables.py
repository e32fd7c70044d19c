"""Serves the Spark data source's tables `messages` and `batches` from a backup, with the columns that logs give.

A backup stores each partition's batches in files called pieces. `reader` calls `plan_tasks`, and each task runs
`BackupScan.read`.
"""

import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Final, cast

import pyarrow as pa

from raftq.base import batch
from raftq.base.ids import Offset, PartitionNumber, QueueId
from raftq.broker.queue.administration.skipped import may_lack_record
from raftq.client.reading.absent import OffsetSet
from raftq.copies.backup.manifest import SavedPiece
from raftq.copies.backup.repository import BackupRepository
from raftq.errors import Corrupted, InvalidArgument
from raftq.spark.backups import shares
from raftq.spark.backups.location import BackupLocation
from raftq.spark.backups.shares import BackupPartition, BackupShare
from raftq.spark.files.columns import batch_columns
from raftq.spark.files.messages import message_columns
from raftq.spark.files.options import FileOptions
from raftq.spark.files.shown import ShownMessages
from raftq.spark.logs.rows import BatchRow, EntryRow
from raftq.spark.logs.source import TableTask
from raftq.spark.tables import BATCHES, MESSAGES
from raftq.spark.view.kinds import ALL_MESSAGES, Kind, PartitionKinds
from raftq.spark.view.states import kinds_in_backup, saved_offsets

_OF_LOGS: Final = frozenset({"node", "group", "index", "term", "chain", "chain_ok", "marked", "arrival", "imported"})
"""The columns that say where a log has a batch. All but `group` and `marked` are null."""
_NO_ENTRY: Final = cast("EntryRow", None)
"""Only the columns in `_OF_LOGS` would read it."""
_CONTENTS: Final = frozenset({"body", "body_hash", "dedup_hash", "digest", "headers", "key", "raw_headers"})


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
            needs_contents = not _CONTENTS.isdisjoint((*schema.names, *kinds.columns))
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
            state = shares.read_state(repository, place, self.states[place])
            # A task has only its own pieces. The manifest lists the others, and is large.
            pieces = self._all_pieces(repository, place) if may_lack_record(state) else []
            skipped = shares.absent_offsets(repository, place, state, pieces).skipped
        except Corrupted as error:
            damage = shares.damaged(str(self.location.name), place, error)
            if self.options.fails:
                raise damage from error
            warnings.warn(f"{damage}; rows may be duplicates, cancelled or erased", stacklevel=1)
            return ALL_MESSAGES
        return kinds_in_backup(state, self.saved[place], skipped)

    def _all_pieces(self, repository: BackupRepository, place: BackupPartition) -> Sequence[SavedPiece]:
        saved = dict(shares.partitions_of(repository.manifest(self.location.name).queues))
        return saved[place].pieces

    def _rows(
        self, repository: BackupRepository, place: BackupPartition, piece: SavedPiece, *, needs_contents: bool
    ) -> Iterator[BatchRow]:
        """Yield a row for each batch of a piece. A damaged piece gives one row, which says why."""
        where, name = (QueueId(place.queue), PartitionNumber(place.partition)), place.queue_name
        try:
            found = shares.read_piece(repository, place, piece)
        except Corrupted as error:
            if self.options.fails:
                raise shares.damaged(str(self.location.name), place, error) from error
            count = sum(stop - start for start, stop in piece.ranges)
            stamp = batch.Stamp(*where, Offset(piece.ranges[0][0]), count, batch.IMPORTED)
            yield BatchRow(_NO_ENTRY, stamp, memoryview(b""), None, False, str(error), queue_name=name)
            return
        for (offset, time, stored), packed in found:
            if not self.options.span.includes(time):
                continue
            data, header = batch.unpacked(stored, packed) if needs_contents else (stored, packed)
            # A backup has no publish headers (stamps), so this makes that of an imported batch.
            stamp = batch.Stamp(*where, offset, header.count, batch.IMPORTED, time)
            yield BatchRow(_NO_ENTRY, stamp, memoryview(data), header, True, None, queue_name=name)

    def _widened(self, rows: pa.RecordBatch, values: dict[str, object]) -> pa.RecordBatch:
        arrays = [
            pa.repeat(pa.scalar(values.get(field.name), field.type), len(rows))
            if field.name in _OF_LOGS
            else rows[field.name]
            for field in self.schema
        ]
        return pa.RecordBatch.from_arrays(arrays, schema=self.schema)


def check_table(table: str) -> None:
    """Raise InvalidArgument unless a backup has this table."""
    if table not in {MESSAGES, BATCHES}:
        raise InvalidArgument(f"a backup has no log, and so no table {table!r}; read {MESSAGES} or {BATCHES}")


def plan_tasks(location: BackupLocation, options: FileOptions, schema: pa.Schema) -> list[TableTask]:
    """Plan the tasks, which read only the pieces of the selected partitions. Raises: RaftqError, OSError."""
    check_table(options.table)
    if options.nodes is not None:
        raise InvalidArgument("option node does not apply to a backup")
    manifest = location.manifest()
    partitions = list(shares.partitions_of(shares.select_queues(manifest, options.queues)))
    selected = [
        share
        for place, saved in partitions
        if saved.pieces
        and (options.partitions is None or place.partition in options.partitions)
        and (options.groups is None or place.group in options.groups)
        for share in shares.split(place, saved)
    ]
    location = location._replace(name=manifest.name)
    states = {place: saved.state for place, saved in partitions}
    offsets = {place: saved_offsets(saved.pieces) for place, saved in partitions}
    scan = BackupScan(location, options, schema, states, offsets)
    return [partial(scan.read, selected[part]) for part in shares.pack(s.weight for s in selected)]
