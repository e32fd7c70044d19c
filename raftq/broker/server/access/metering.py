"""Counts the messages and bytes in encoded responses, for the usage that `guard.py` records for each user."""

from bisect import bisect_right

from raftq.base import batch
from raftq.base.wire import reading, requests
from raftq.base.wire.frames import FrameKind
from raftq.log.machine import Buffer


def _body(parts: tuple[Buffer, ...]) -> memoryview:
    return memoryview(parts[0] if len(parts) == 1 else b"".join(parts))


def is_duplicate(kind: int, parts: tuple[Buffer, ...]) -> bool:
    return kind == FrameKind.PUBLISHED and requests.decode_published(_body(parts)).duplicate


def _size_of(stored: reading.StoredBatch) -> tuple[int, int]:
    """A batch's messages and payload bytes. A merged one counts as the batches that were sent."""
    header = batch.read_header(stored.data)
    if isinstance(stored, reading.MergedBatch):
        return header.count, batch.unmerged_payload_bytes(stored.data, header)
    return header.count, header.payload_bytes


def received(kind: int, parts: tuple[Buffer, ...]) -> tuple[int, int]:
    """Messages and bytes in a DELIVERED or BATCHES. Part of a batch counts for its share of bytes."""
    if kind == FrameKind.BATCHES:
        stored = reading.decode_batches(_body(parts)).batches
        sizes = list(map(_size_of, stored))
        return sum(count for count, _ in sizes), sum(payload_bytes for _, payload_bytes in sizes)
    delivered = requests.decode_delivered(_body(parts))
    ranges = sorted((item.partition, item.stop, item.start) for item in delivered.items())
    size = 0
    for each in delivered.batches:
        partition, first, _, _ = each
        count, payload_bytes = _size_of(each)
        end = first + count
        for position in range(bisect_right(ranges, (partition, first, first)), len(ranges)):
            its_partition, stop, start = ranges[position]
            if its_partition != partition or start >= end:
                break
            size += payload_bytes * (min(stop, end) - max(start, first)) // count
    return sum(stop - start for _, stop, start in ranges), size
