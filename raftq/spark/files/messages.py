"""Converts stored batches to the Arrow rows of the Spark table `messages`, without Python work for each message.

A batch's columns are already stored in Arrow's layout. A value that all its messages share is computed
once and repeated. Only headers and body hashes are computed message by message.
"""

from collections.abc import Callable, Iterable, Iterator
from io import BytesIO
from itertools import compress
from typing import Final

import numpy as np
import pyarrow as pa
from xxhash import xxh3_64_intdigest

from raftq.spark.batch_arrays import BatchArrays
from raftq.spark.files.columns import BATCH, record_batch_rows
from raftq.spark.files.shown import ShownMessages
from raftq.spark.headers import header_maps
from raftq.spark.logs.rows import BatchRow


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
