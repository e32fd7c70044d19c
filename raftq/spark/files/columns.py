"""Builds the Arrow record batches of the Spark tables `replicas`, `entries` and `batches`, column by column.

Only the requested columns are computed. These rows are few, so the columns are built from Python lists. The
module `messages` converts the far more numerous messages. `raftq.spark.tables` has the schemas.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate
from typing import Any, Final

import pyarrow as pa
from xxhash import xxh3_64_intdigest

from raftq.base.limits import MIB
from raftq.log.raft.entry import commands, replaced
from raftq.spark.bigint import signed
from raftq.spark.logs.plan import PlannedReplica
from raftq.spark.logs.rows import KINDS, BatchRow, EntryRow, bodies_of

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
