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


def received(kind: int, parts: tuple[Buffer, ...]) -> tuple[int, int]:
    """Messages and bytes in a DELIVERED or BATCHES. Part of a batch counts for its share of bytes."""
    if kind == FrameKind.BATCHES:
        stored = reading.decode_batches(_body(parts)).batches
        headers = [batch.read_header(each.data) for each in stored]
        return sum(each.count for each in headers), sum(each.payload_bytes for each in headers)
    delivered = requests.decode_delivered(_body(parts))
    ranges = sorted((item.partition, item.stop, item.start) for item in delivered.items())
    size = 0
    for partition, first, _, data in delivered.batches:
        header = batch.read_header(data)
        end = first + header.count
        for position in range(bisect_right(ranges, (partition, first, first)), len(ranges)):
            its_partition, stop, start = ranges[position]
            if its_partition != partition or start >= end:
                break
            size += header.payload_bytes * (min(stop, end) - max(start, first)) // header.count
    return sum(stop - start for _, stop, start in ranges), size
