"""The bytes of a delivery: the stored batches in which its messages lie, or just the messages."""

from bisect import bisect_left
from contextlib import suppress
from itertools import chain
from typing import Final, cast

from raftq import batch
from raftq.batch import Buffer
from raftq.errors import RaftqError, ReplicaDamaged
from raftq.host import Group
from raftq.ids import Offset
from raftq.limits import MAX_RECEIVE_BYTES
from raftq.queue.replies import Delivery
from raftq.storage.group_log import StoredBatch
from raftq.wire import reading, requests

_NO_LIMIT: Final = 1 << 62

_EXCERPT_FROM_BYTES: Final = 32 * 1024
_EXCERPT_MESSAGES: Final = 128
"""Up to this many messages are cut out of a batch of at least that size."""

_WHOLE_BYTES_MAX: Final = MAX_RECEIVE_BYTES + MAX_RECEIVE_BYTES // 4
"""Batches in one answer, unpacked; it leaves room in the frame for all ranges. A larger one goes alone."""


def stored(group: Group, deliveries: tuple[Delivery, ...]) -> requests.Delivered:
    """The deliveries with the batches they lie in, each batch once.

    A receive is bounded by the bytes of its messages, and they may be few of each batch (what was
    nacked one by one): where whole batches would not fit an answer, the messages are cut out.
    Nobody here can cut a compressed batch: as many as fit go whole, at least one, and the client
    gives back what it got no batch of. Each counts as what it becomes, for the client must hold that.

    Raises: ReplicaDamaged when the bytes cannot be read here.
    """
    batches: list[reading.StoredBatch] = []
    size = 0
    by_partition: dict[int, list[Delivery]] = {}
    for delivery in deliveries:
        by_partition.setdefault(delivery.partition, []).append(delivery)
    for same in by_partition.values():
        delivery, read_until = same[0], 0
        ranges = sorted(chain.from_iterable(each.ranges for each in same))
        for start, stop, _ in ranges:
            if stop <= read_until:
                continue
            for found in _read(group, delivery, max(start, read_until), stop):
                read_until = found.base_offset + found.count
                _, end, _ = ranges[bisect_left(ranges, (read_until,)) - 1]
                first, data = _excerpt(found, start, end)
                size += batch.unpacked_bytes(data)
                batches.append(reading.StoredBatch(delivery.partition, first, found.log_time, data))
            if size > _WHOLE_BYTES_MAX:
                return requests.Delivered(_as_sent(deliveries), _cuts(group, deliveries))
    return requests.Delivered(_as_sent(deliveries), tuple(batches))


def _excerpt(found: StoredBatch, start: int, stop: int) -> tuple[Offset, Buffer]:
    """`cut_out` where that is cheaper than sending the batch, as it is for a small prefetch."""
    count = min(stop, found.base_offset + found.count) - max(start, found.base_offset)
    if len(found.data) >= _EXCERPT_FROM_BYTES and count <= min(_EXCERPT_MESSAGES, found.count // 4):
        with suppress(RaftqError):  # A batch that cannot be rebuilt can still go whole.
            return cut_out(found, start, stop)
    return found.base_offset, found.data


def _cuts(group: Group, deliveries: tuple[Delivery, ...]) -> tuple[reading.StoredBatch, ...]:
    """Just the messages of the deliveries, as far as they fit."""
    batches: dict[tuple[int, int], reading.StoredBatch] = {}
    size = 0
    for delivery in deliveries:
        read: list[StoredBatch] = []
        for start, stop, _ in delivery.ranges:
            read = [each for each in read[-1:] if _contains(each, start, stop)]
            read = read or _read(group, delivery, start, stop)
            for found in read:
                first, data = cut_out(found, start, stop)
                key = (delivery.partition, first)
                if key in batches:
                    continue
                size += batch.unpacked_bytes(data)
                if batches and size > _WHOLE_BYTES_MAX:
                    return tuple(batches.values())
                batches[key] = reading.StoredBatch(delivery.partition, first, found.log_time, data)
    return tuple(batches.values())


def _contains(found: StoredBatch, start: int, stop: int) -> bool:
    return found.base_offset <= start and stop <= found.base_offset + found.count


def cut_out(found: StoredBatch, start: int, stop: int) -> tuple[Offset, Buffer]:
    """The messages [start, stop) of a stored batch as one of their own, and the first offset of that.

    The one place where a node looks into batches. A compressed one is given whole.
    """
    base, end = found.base_offset, found.base_offset + found.count
    low, high = max(start, base), min(stop, end)
    header = batch.read_header(found.data)
    if header.codec or (low, high) == (base, end):
        return base, found.data
    whole = batch.Batch(memoryview(found.data), header)
    return Offset(low), whole.cut(low - base, high - base)


def _as_sent(deliveries: tuple[Delivery, ...]) -> tuple[requests.Delivery, ...]:
    return tuple(
        requests.Delivery(d.partition, d.delivery, d.deadline, _ranges(d), d.suspicions)
        for d in deliveries
    )


def _ranges(delivery: Delivery) -> tuple[requests.Range, ...]:
    # Both kinds of range have the same fields, and there may be one per message.
    return cast("tuple[requests.Range, ...]", delivery.ranges)


def _read(group: Group, delivery: Delivery, start: int, stop: int) -> list[StoredBatch]:
    try:
        return group.log.batches(
            delivery.queue, delivery.partition, Offset(start), Offset(stop), _NO_LIMIT
        )
    except (RaftqError, OSError) as error:
        raise ReplicaDamaged(
            f"offsets {start} to {stop} of partition {delivery.partition} cannot be read "
            f"here: {error}; they are redelivered after the visibility timeout"
        ) from error
