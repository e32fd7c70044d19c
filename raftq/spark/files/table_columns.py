"""Builds the Arrow record batches of the Spark tables `replicas`, `entries`, `batches` and `messages`.

Only the requested columns are computed. `raftq.spark.table_schemas` has the schemas. The first three tables have few
rows, so their columns are built from Python lists.

Messages are far more numerous, and are converted without Python work for each. A batch's columns are already stored in
Arrow's layout, and a value that all its messages share is computed once and repeated. Only headers and body hashes are
computed message by message. `ShownMessages` applies the filter of `raftq.spark.view` to record batches that mix
partitions.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from io import BytesIO
from itertools import accumulate, compress
from typing import Any, Final

import numpy as np
import pyarrow as pa
from xxhash import xxh3_64_intdigest

from raftq.base.limits import MIB
from raftq.errors import OffsetOutOfRange
from raftq.log.raft.entry import commands, replaced
from raftq.spark.batch_arrays import BatchArrays, optional_times, signed
from raftq.spark.files.file_options import FileOptions
from raftq.spark.header_arrays import header_maps
from raftq.spark.logs.log_rows import KINDS, BatchRow, EntryRow, bodies_of
from raftq.spark.logs.read_plan import PlannedReplica
from raftq.spark.table_schemas import MESSAGES
from raftq.spark.view.message_kinds import ALL_MESSAGES, Kind, PartitionKinds, QueueKinds

Extracts = dict[str, Callable[[Any], object]]

_REPLICA: Final[Extracts] = {
    "node": lambda one: one.node,
    "group": lambda one: one.group,
    "directory": lambda one: str(one.directory),
    "condition": lambda one: one.replica.condition.value,
    "problems": lambda one: list(one.replica.problems),
    "running": lambda one: one.running,
    "base_index": lambda one: one.replica.base.index,
    "base_chain": lambda one: one.replica.base.chain,
    "base_log_time": lambda one: one.replica.base.log_time or None,
    "first_index": lambda one: one.replica.first_index,
    "last_index": lambda one: one.replica.last_index,
    "commit_index": lambda one: one.replica.commit_index,
    "marked_through": lambda one: one.marked_through,
    "segments": lambda one: len(one.replica.segments),
    "bytes": lambda one: sum(live.stop - live.start for live in one.replica.ranges),
}

_ENTRY: Final[Extracts] = {
    "node": lambda row: None if row.chunk.node == "" else row.chunk.node,
    "group": lambda row: row.chunk.group,
    "index": lambda row: row.index,
    "term": lambda row: row.found and row.found.entry.term,
    "log_time": lambda row: row.found and row.found.entry.log_time,
    "kind": lambda row: row.found and KINDS[row.found.entry.kind],
    "commands": lambda row: row.found and len(commands(row.found.entry)),
    "bodies_released": lambda row: row.found and sum(replaced(row.found.entry)),
    "size": lambda row: row.found and row.found.entry.size,
    "chain": lambda row: row.found and row.found.entry.chain,
    "chain_ok": lambda row: row.chain_ok,
    "segment": lambda row: row.chunk.live.segment,
    "position": lambda row: row.found and row.found.position,
    "marked": lambda row: row.marked,
    "error": lambda row: row.error,
}

_COPY: Final = "copy"
"""The kind of a row that another stored copy of its batch stands for, or that an unfinished move has imported."""


def _of_entry(name: str) -> Callable[[Any], object]:
    extract = _ENTRY[name]
    return lambda row: extract(row.row)


def _of_stamp(name: str) -> Callable[[Any], object]:
    """Extract a field of the stamp, the header of the command that published the batch."""
    return lambda row: getattr(row.stamp, name) if row.stamp.count else None


def _of_header(name: str) -> Callable[[Any], object]:
    return lambda row: row.header and signed(getattr(row.header, name))


BATCH: Final[Extracts] = {
    **{name: _of_entry(name) for name in ("node", "group", "index", "term", "chain", "chain_ok", "marked")},
    **{name: _of_stamp(name) for name in ("queue", "partition", "base_offset", "count")},
    **{name: _of_header(name) for name in ("producer", "epoch", "sequence", "payload_bytes", "checksum")},
    "log_time": lambda row: row.log_time,
    "arrival": _of_stamp("arrival"),
    "imported": _of_stamp("is_imported"),
    "chosen": lambda row: row.chosen,
    "queue_name": lambda row: row.queue_name,
    "checksum_ok": lambda row: row.checksum_ok,
    "body_released": lambda row: row.body_released,
    "digest": lambda row: row.header and signed(xxh3_64_intdigest(bodies_of(row.data, row.header))),
    "run_offset": lambda row: row.run and row.run.base_offset,
    "run_count": lambda row: row.run and row.run.count,
    "run_digest": lambda row: row.run and signed(row.run.digest),
    "error": lambda row: row.error,
}


PORTION_BYTES: Final = 16 * MIB
"""Rows keep the bytes that they were read from in memory. This limits them for one record batch."""


def replica_columns(planned: Iterable[PlannedReplica], schema: pa.Schema) -> pa.RecordBatch:
    return _listed(list(planned), schema, _REPLICA)


def entry_columns(rows: Iterable[EntryRow], schema: pa.Schema, rows_at_once: int) -> Iterator[pa.RecordBatch]:
    for some in record_batch_rows(rows, rows_at_once):
        yield _listed(some, schema, _ENTRY)


def batch_columns(rows: Iterable[BatchRow], schema: pa.Schema, rows_at_once: int) -> Iterator[pa.RecordBatch]:
    for some in record_batch_rows(rows, rows_at_once):
        yield _listed(some, schema, BATCH)


def record_batch_rows(
    rows: Iterable[Any], rows_at_once: int, count_of: Callable[[Any], int] = lambda _: 1
) -> Iterator[list[Any]]:
    """The rows of each record batch. `count_of` tells how many output rows one of them makes."""
    waiting: list[Any] = []
    count = size = 0
    for row in rows:
        waiting.append(row)
        count += count_of(row)
        size += row.size
        if count >= rows_at_once or size >= PORTION_BYTES:
            yield waiting
            waiting, count, size = [], 0, 0
    if waiting:
        yield waiting


def _listed(rows: list[Any], schema: pa.Schema, extracts: Extracts) -> pa.RecordBatch:
    """Extract one value for each row and column. None becomes null."""
    arrays = [
        _nested(rows, field.type)
        if field.name == "batches"
        else pa.array([extracts[field.name](row) for row in rows], type=field.type)
        for field in schema
    ]
    return pa.RecordBatch.from_arrays(arrays, schema=schema)


def _nested(rows: list[EntryRow], kind: pa.ListType) -> pa.Array:
    """The batches of each entry, as a list of structs."""
    ends = pa.array(accumulate((len(row.batches) for row in rows), initial=0), type=pa.int32())
    batches = [batch for row in rows for batch in row.batches]
    fields = list(kind.value_type)
    values = [pa.array([BATCH[field.name](batch) for batch in batches], type=field.type) for field in fields]
    structs = pa.StructArray.from_arrays(values, fields=fields)
    return pa.ListArray.from_arrays(ends, structs, type=kind)


@dataclass(frozen=True)
class ShownMessages:
    """Judges the messages of some batches. `messages` has their offsets and the `columns`, in the same order."""

    options: FileOptions
    kinds: QueueKinds
    diverged: frozenset[tuple[str, int]] = frozenset()
    """The node and group of each replica whose newest entries no other leader has kept."""

    @property
    def columns(self) -> set[str]:
        return {"offset", *(name for kinds in self.kinds.values() for name in kinds.columns)}

    def check_no_loss(self) -> None:
        """Raise OffsetOutOfRange if a selected partition has a gap after the offset from which it is complete."""
        options = self.options
        if options.is_physical or not options.fails:
            return
        for (queue, partition), kinds in self.kinds.items():
            is_selected = options.partitions is None or partition in options.partitions
            for start, stop in kinds.lost.covered(kinds.start, kinds.end or 0) if is_selected else ():
                raise OffsetOutOfRange(
                    f"offsets {start} to {stop - 1} of queue {queue}, partition {partition} were lost in a forced "
                    "recovery; set onError=row to read what is left"
                )

    def names(self, rows: Sequence[BatchRow], messages: pa.RecordBatch) -> pa.Array:
        """The column `kind`."""
        names = np.empty(len(messages), object)
        for _, kinds, positions in self._by_partition(rows):
            names[positions] = kinds.kinds(messages.take(positions)).to_numpy(zero_copy_only=False)
        counts = [row.stamp.count for row in rows]
        names[np.repeat([not row.chosen for row in rows], counts) & (names != Kind.SKIPPED.value)] = _COPY
        names[np.repeat(list(map(self._is_diverged, rows)), counts)] = Kind.UNCOMMITTED.value
        return pa.array(names, pa.string())

    def due_times(self, rows: Sequence[BatchRow], messages: pa.RecordBatch) -> pa.Array:
        """The column `deliver_at`. `messages` has the messages' own, with `offset` and `log_time`."""
        due = np.zeros(len(messages), np.int64)
        for _, kinds, positions in self._by_partition(rows):
            due[positions] = (
                kinds.with_queue_delay(messages.take(positions))["deliver_at"].cast(pa.int64()).fill_null(0)
            )
        return optional_times(due)

    def _is_diverged(self, row: BatchRow) -> bool:
        return bool(self.diverged) and not row.row.marked and (row.row.chunk.node, row.row.chunk.group) in self.diverged

    def are_shown(self, rows: Sequence[BatchRow], messages: pa.RecordBatch) -> np.ndarray:
        """Tell which messages a default read gives. Raises: OffsetOutOfRange if `since` asks for incomplete history."""
        are_shown = np.ones(len(messages), bool)
        offsets = messages["offset"].to_numpy()
        for (queue, partition), kinds, positions in self._by_partition(rows):
            are_shown[positions] = kinds.is_shown(messages.take(positions))
            too_early = positions[offsets[positions] < kinds.start]
            if not self.options.fails or not len(too_early):
                continue
            if self.options.span.since is not None:
                raise OffsetOutOfRange(
                    f"messages of queue {queue}, partition {partition} since that time are gone: it is complete only "
                    f"from offset {kinds.start} on; choose a later time, or set onError=row to read what is left"
                )
            are_shown[positions] &= offsets[positions] >= kinds.retained_from
        return are_shown

    def _by_partition(self, rows: Sequence[BatchRow]) -> list[tuple[tuple[int, int], PartitionKinds, np.ndarray]]:
        """Each partition with its kinds and the positions of its messages."""
        numbers: dict[tuple[int, int], int] = {}
        of_row = [numbers.setdefault((row.stamp.queue, row.stamp.partition), len(numbers)) for row in rows]
        of_message = np.repeat(of_row, [row.stamp.count for row in rows])
        return [
            (key, self.kinds.get(key, ALL_MESSAGES), np.flatnonzero(of_message == number))
            for key, number in numbers.items()
        ]


def needs_kinds(options: FileOptions, schema: pa.Schema) -> bool:
    shows_kinds = "kind" in schema.names or "deliver_at" in schema.names
    return options.table == MESSAGES and (not options.is_physical or shows_kinds)


def _offset(batches: BatchArrays, rows: list[BatchRow]) -> pa.Array:
    return pa.array(batches.numbered(np.array([row.stamp.base_offset for row in rows], np.int64)))


def _sequence(batches: BatchArrays, _: object) -> pa.Array:
    return pa.array(batches.numbered(batches.headers["sequence"].astype(np.int64)))


def _key_hash(batches: BatchArrays, _: object) -> pa.Array:
    lengths = batches.column("key_length", "<u4")
    return pa.array(batches.column("key_hash", "<i8"), mask=lengths == 0)


def _body_hash(batches: BatchArrays, _: object) -> pa.Array:
    bodies = batches.bodies()
    stream, lengths = BytesIO(bodies.buffers()[2]), batches.column("body_length", "<u4").tolist()
    hashes = np.fromiter(map(xxh3_64_intdigest, map(stream.read, lengths)), np.uint64, len(bodies))
    return pa.array(hashes.view(np.int64))


def _deliver_at(batches: BatchArrays, rows: list[BatchRow], shown: ShownMessages) -> pa.Array:
    log_times = batches.spread(np.array([row.log_time for row in rows], np.int64))
    own = {"offset": _offset(batches, rows), "log_time": log_times, "deliver_at": batches.due_times(log_times)}
    return shown.due_times(rows, pa.record_batch(own))


_OF_MESSAGE: Final[dict[str, Callable[[BatchArrays, list[BatchRow]], pa.Array]]] = {
    "offset": _offset,
    "sequence": _sequence,
    "size": lambda batches, _: pa.array(batches.column("body_length", "<i4")),
    "time_us": lambda batches, _: pa.array(batches.column("time", "<i8", "base_time")),
    "key": lambda batches, _: batches.keys(),
    "key_hash": _key_hash,
    "headers": lambda batches, _: header_maps(batches.raw_headers()),
    "body": lambda batches, _: batches.bodies(),
    "body_hash": _body_hash,
    "priority": lambda batches, _: batches.priorities(),
    "raw_headers": lambda batches, _: batches.raw_headers(),
}


_JUDGED: Final[dict[str, Callable[[BatchArrays, list[BatchRow]], pa.Array]]] = {
    "offset": _offset,
    "key": lambda batches, _: batches.keys(),
    "dedup_hash": lambda batches, _: batches.dedup_hashes(),
}
"""The columns by which a message's kind can be told."""


def message_columns(rows: Iterable[BatchRow], schema: pa.Schema, shown: ShownMessages) -> Iterator[pa.RecordBatch]:
    """The messages of the batches. A stored batch is never split between record batches."""
    judged = shown.columns
    for some in record_batch_rows(rows, shown.options.rows_at_once, _messages_in):
        if len(found := _joined(some, schema, shown, judged)):
            yield found


def _joined(rows: list[BatchRow], schema: pa.Schema, shown: ShownMessages, judged: Iterable[str]) -> pa.RecordBatch:
    counts = [_messages_in(row) for row in rows]
    repeated = pa.array(np.repeat(np.arange(len(rows)), counts))
    are_intact = [row.header is not None and not row.error for row in rows]
    has_value = np.repeat(are_intact, counts)
    intact = list(compress(rows, are_intact))
    batches = BatchArrays([row.data for row in intact]) if intact else None

    def messages(batches: BatchArrays, rows: list[BatchRow]) -> pa.RecordBatch:
        return pa.record_batch({name: _JUDGED[name](batches, rows) for name in judged})

    makers = _OF_MESSAGE | {
        "kind": lambda batches, rows: shown.names(rows, messages(batches, rows)),
        "deliver_at": lambda batches, rows: _deliver_at(batches, rows, shown),
    }
    arrays = []
    for field in schema:
        make = makers.get(field.name)
        if make is None:
            extract = BATCH[field.name]
            shared = pa.array([extract(row) for row in rows], type=field.type)
            arrays.append(shared.take(repeated))
        elif batches is None:
            arrays.append(pa.nulls(len(rows), field.type))
        else:
            values = make(batches, intact).cast(field.type)
            if len(intact) < len(rows):
                values = values.take(pa.array(has_value.cumsum() - 1, mask=~has_value))
            arrays.append(values)
    joined = pa.RecordBatch.from_arrays(arrays, schema=schema)
    if batches is None or shown.options.is_physical:
        return joined
    are_shown = np.ones(len(joined), bool)  # A damaged batch keeps its row.
    are_shown[has_value] = shown.are_shown(intact, messages(batches, intact))
    return joined if are_shown.all() else joined.take(np.flatnonzero(are_shown))


def _messages_in(row: BatchRow) -> int:
    """How many rows a batch gives. A damaged batch gives one, which has the error."""
    return 1 if row.header is None or row.error else row.header.count
