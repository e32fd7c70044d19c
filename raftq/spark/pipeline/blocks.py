"""Converts stored message batches to Arrow and back, for the Spark source and sink, exports and replays.

A block is an Arrow record batch with the schema `BLOCK`: consecutive messages of one partition, as stored.
Bodies of an encrypted queue are ciphertext and headers are CBOR. A sparse block may lack the offsets of removed
messages, so that a queue with `keep_last` (retention by key) needs no block for each message. A stretch is what
the client returns for a range of offsets: the stored batches, and which offsets were removed.
"""

from bisect import bisect_left
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import aclosing
from itertools import pairwise
from operator import itemgetter
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa

from raftq.base import batch
from raftq.base.batch import EncodedHeaders
from raftq.base.limits import MIB
from raftq.client.encryption import Keyring
from raftq.client.partitions import BatchFields, Columns, Narrow, PartitionClient, Stretch, partition_for
from raftq.client.producing.outgoing import full_at
from raftq.client.reading.absent import united
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import MessageTooLarge, OffsetOutOfRange
from raftq.spark.batch_arrays import TIMESTAMP, BatchArrays, fixed_array, optional_times

BLOCK: Final = pa.schema(
    {
        "offset": pa.int64(),
        "key": pa.binary(),
        "body": pa.binary(),
        "raw_headers": pa.binary(),
        "timestamp": TIMESTAMP,
        "log_time": TIMESTAMP,
        "priority": pa.int32(),
        "dedup_hash": pa.binary(),
        "deliver_at": TIMESTAMP,
    }
)
CONTENT: Final = ("key", "body", "raw_headers")

_BLOCK_BYTES: Final = 4 * MIB
"""Bounds what a response of highly compressed batches expands to at once."""


def decode(batches: Iterable[BatchFields]) -> Iterator[pa.RecordBatch]:
    """Verify and decode batches of one partition. A gap in the offsets starts a new block.

    Raises: Corrupted, ProtocolError, NotInstalled.
    """
    return _decode(batches, splits_at_gaps=True)


def _decode(batches: Iterable[BatchFields], *, splits_at_gaps: bool) -> Iterator[pa.RecordBatch]:
    if not (rows := list(batches)):
        return
    data = [each for _, _, _, each in rows]
    offsets = np.fromiter(map(itemgetter(1), rows), np.int64, len(rows))
    log_times = np.fromiter(map(itemgetter(2), rows), np.int64, len(rows))
    stored = BatchArrays(data)
    # Plain batches are uncompressed and verified. `_unpack` takes the others.
    others, positions = ~stored.are_plain(), stored.sizes.cumsum() - stored.sizes
    gaps = np.flatnonzero(offsets[1:] != (offsets + stored.counts)[:-1]) + 1
    start = 0
    for end in [*gaps.tolist(), len(rows)] if splits_at_gaps else [len(rows)]:
        while start < end:
            stop = min(end, int(positions.searchsorted(positions[start] + _BLOCK_BYTES)))
            some = data[start:stop]
            has_changed = _unpack(some, np.flatnonzero(others[start:stop]).tolist())
            arrays = BatchArrays(some) if has_changed or len(some) < len(rows) else stored
            decoded = slice(start, start + len(some))
            yield _block(arrays, offsets[decoded], log_times[decoded])
            start += len(some)


def _unpack(batches: list[batch.Buffer], positions: list[int]) -> bool:
    """Verify and decompress some batches in place, and drop what no longer fits a block.

    Returns whether any was compressed.
    """
    expanded = 0
    for at in positions:
        if (header := batch.verify_checksum(batches[at])).codec:
            batches[at], _ = batch.unpacked(batches[at], header)
            if (expanded := expanded + len(batches[at])) >= _BLOCK_BYTES:
                del batches[at + 1 :]
                break
    return expanded > 0


def _block(batches: BatchArrays, base_offsets: np.ndarray, log_times: np.ndarray) -> pa.RecordBatch:
    # `spread` repeats each batch's value for its messages.
    log_times, times = batches.spread(log_times), batches.column("time", "<i8", "base_time")
    arrays = [
        fixed_array(batches.numbered(base_offsets), pa.int64()),
        batches.keys(),
        batches.bodies(),
        batches.raw_headers(),
        fixed_array(np.where(times == 0, log_times, times), TIMESTAMP),
        fixed_array(log_times, TIMESTAMP),
        batches.priorities(),
        batches.dedup_hashes(),
        batches.due_times(log_times),
    ]
    return pa.RecordBatch.from_arrays(arrays, schema=BLOCK)


def due_us(rows: pa.RecordBatch) -> np.ndarray:
    """The column `deliver_at`, with 0 for null."""
    return np.asarray(rows["deliver_at"].cast(pa.int64()).fill_null(0))


def with_due(rows: pa.RecordBatch, due: np.ndarray) -> pa.RecordBatch:
    """Replace the column `deliver_at` with microseconds, of which 0 stands for null."""
    return rows.set_column(rows.schema.get_field_index("deliver_at"), "deliver_at", optional_times(due))


def offsets_of(block: pa.RecordBatch) -> range:
    start = block["offset"][0].as_py()
    return range(start, start + len(block))


def trim(block: pa.RecordBatch, wanted: range) -> pa.RecordBatch:
    """The messages of a block whose offsets are wanted; possibly none."""
    start = offsets_of(block).start
    return block[max(wanted.start - start, 0) : max(wanted.stop - start, 0)]


def micros(times: pa.Array) -> np.ndarray:
    return np.frombuffer(times.buffers()[1], np.int64, len(times), 8 * times.offset)


def boundaries(values: pa.Array) -> np.ndarray:
    """Where each value of a binary array starts in its data buffer, and where the last one ends."""
    return np.frombuffer(values.buffers()[1], np.int32, len(values) + 1, 4 * values.offset)


def to_list(values: pa.Array) -> list[Any]:
    """Like `to_pylist`, without an Arrow scalar for each value."""
    found: list[Any] = values.to_numpy(zero_copy_only=False).tolist()
    return found


def map_bodies(rows: pa.RecordBatch, change: Callable[[bytes], bytes]) -> pa.RecordBatch:
    bodies = pa.array(list(map(change, to_list(rows["body"]))), pa.binary())
    return rows.set_column(rows.schema.get_field_index("body"), "body", bodies)


def decrypt(rows: pa.RecordBatch, keyring: Keyring, queue: QueueInfo) -> pa.RecordBatch:
    """Decrypt the bodies of an encrypted queue. Raises: AccessDenied without the key, ProtocolError if altered."""
    return map_bodies(rows, keyring.unscoped_opener(queue)) if keyring.may_decrypt(queue) else rows


def missing(queue: str, partition: int, offsets: range, advice: str) -> OffsetOutOfRange:
    return OffsetOutOfRange(
        f"offsets {offsets.start} to {offsets.stop - 1} of queue {queue!r}, partition {partition} "
        f"are missing (removed by retention, or deleted); {advice}"
    )


class BlockRun(NamedTuple):
    """Consecutive offsets of which none is missing, and the sparse blocks of those that are not removed."""

    offsets: range
    blocks: Iterable[pa.RecordBatch]


async def fetch_runs(
    client: PartitionClient,
    queue: QueueInfo,
    partition: int,
    offsets: range,
    *,
    is_pass: bool = False,
    narrow: Narrow | None = None,
) -> AsyncGenerator[BlockRun]:
    """Fetch the retained messages in a range of offsets from a cluster.

    With `is_pass`, the read goes on beyond the range for keys that are overwritten meanwhile.
    """
    read = client.stretches_of_pass if is_pass else client.stretches
    async with aclosing(read(queue, partition, offsets, narrow=narrow)) as stretches:
        async for stretch in stretches:
            for run in _decoded_runs(stretch):
                yield run


def _decoded_runs(stretch: Stretch) -> Iterator[BlockRun]:
    stretch = stretch._replace(offsets=stretch.untrimmed_offsets())
    if stretch.removed:
        for run in _runs_in(stretch):
            yield BlockRun(run, _sparse_blocks(stretch, run))
        return
    for block in decode(stretch.batches):
        if len(block := trim(block, stretch.offsets)):
            yield BlockRun(offsets_of(block), [block])


def dense_blocks(stretch: Stretch) -> Iterator[pa.RecordBatch]:
    """The retained messages of a stretch, in blocks that are not sparse."""
    for run in _decoded_runs(stretch):
        for sparse in run.blocks:
            yield from split_at_gaps(sparse)


def split_at_gaps(sparse: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    starts = np.flatnonzero(np.diff(sparse["offset"].to_numpy()) != 1) + 1
    for start, stop in pairwise([0, *starts.tolist(), len(sparse)]):
        yield sparse[start:stop]


def _runs_in(stretch: Stretch) -> list[range]:
    """The ranges of offsets that are stored or removed."""
    stored = united(
        (base_offset, base_offset + batch.read_header(data).count) for _, base_offset, _, data in stretch.batches
    )
    runs = (stored | stretch.removed).covered(stretch.offsets.start, stretch.offsets.stop)
    return [range(start, stop) for start, stop in runs]


def _sparse_blocks(stretch: Stretch, run: range) -> Iterator[pa.RecordBatch]:
    batches = stretch.batches
    # Only the stretch's first batch can begin before its run.
    is_first = run.start == stretch.offsets.start
    first = 0 if is_first else bisect_left(batches, run.start, key=itemgetter(1))
    last = bisect_left(batches, run.stop, key=itemgetter(1))
    edges = np.array([(part.start, part.stop) for part in stretch.removed.around(run)], np.int64)
    for block in _decode(batches[first:last], splits_at_gaps=False):
        # An offset is in one of the retained parts if an odd number of their edges are not above it.
        passed = edges.ravel().searchsorted(block["offset"].to_numpy(), side="right")
        retained = block.take(np.flatnonzero(passed % 2))
        if len(retained):
            yield retained


def route(rows: pa.RecordBatch, partitions: int, keyless: int) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Split rows by the partition of their key, as a producer does, keeping their order."""
    if partitions == 1 or rows["key"].null_count == len(rows):
        yield keyless % partitions, rows
        return
    keys = rows["key"].dictionary_encode(null_encoding="encode")
    of_key = np.array([partition_for(key, partitions, keyless) for key in to_list(keys.dictionary)])
    of_row = of_key[keys.indices.to_numpy()]
    for partition in np.unique(of_key).tolist():
        yield partition, rows.take(np.flatnonzero(of_row == partition))


def cut(rows: pa.RecordBatch, queue: QueueInfo) -> Iterator[pa.RecordBatch]:
    """Cut rows into slices that each fit one batch of the queue.

    Raises: MessageTooLarge.
    """
    if not len(rows):
        return
    longest = int(np.diff(boundaries(rows["body"])).max())
    if longest > queue.max_message_bytes:
        raise MessageTooLarge(
            f"a body has {longest} bytes, but queue {queue.name!r} accepts "
            f"{queue.max_message_bytes} (max_message_bytes)"
        )
    full = full_at(queue.config, len(queue.groups))  # The limits of one batch.
    ends = sum((boundaries(rows[name]) for name in CONTENT), np.zeros(len(rows) + 1, np.int64))
    start = 0
    while start < len(rows):
        fitting = int(np.searchsorted(ends, ends[start] + full.size, "right")) - 1
        stop = min(max(fitting, start + 1), start + full.messages)
        yield rows[start:stop]
        start = stop


def to_columns(rows: pa.RecordBatch) -> Columns:
    """Keys, bodies and headers, ready to publish."""
    keys, headers = rows["key"], rows["raw_headers"]
    return Columns(
        to_list(rows["body"]),
        to_list(keys) if keys.null_count < len(rows) else None,
        EncodedHeaders(to_list(headers)) if headers.null_count < len(rows) else None,
    )
