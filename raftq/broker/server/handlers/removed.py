"""Lists the offsets that `keep_last` and `delete_key` have removed, for a response to READ.

A replica may store a removed message for longer than a newer one of its key, so a reader that returned
whatever is stored could bring a deleted key back. Nor could it tell a removed message that is no longer
stored from a lost one. The list is part of the response, so that both describe the same state.

A reader can ask not to be sent the removed messages. A mostly removed batch is then sent as *singles*, which
are batches of one message each. Any other response has whatever is stored. A Spark task that is repeated
needs that to recognize its own rows, and readers without the feature `removed` would report a gap.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from raftq.base.batch import HEADER_BYTES, Batch, read_header, singles_size
from raftq.base.ids import Offset
from raftq.base.limits import KIB
from raftq.base.wire.reading import RANGE_BYTES
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.errors import RaftqError
from raftq.log.storage.reading import StoredBatch

_SHARE_OF_RANGES: Final = 8
"""The ranges may add an eighth to the bytes that a READ has reserved for batches."""
_STEP_BYTES: Final = 256 * KIB
"""The disk is read in steps of this size, and removed offsets between two steps cost nothing."""
_WORK_FACTOR: Final = 8
"""A response may cost as much as reading this many times its size. More would stall the node's other clients."""
_SINGLE_WORK_BYTES: Final = 4 * KIB
"""Encoding a single counts as reading this much."""
_SINGLE_SAVING_MIN: Final = 2 * KIB
"""Sending this many bytes at 1 Gbit/s takes about as long as encoding a single."""
_WASTE_FACTOR_MAX: Final = 4
"""A whole batch is at most this many times as large as its singles, however little each of them saves."""

ReadStored = Callable[[Offset, Offset, int], Sequence[StoredBatch]]
"""Returns the batches that overlap [start, stop): up to a number of bytes, but at least one."""


class SparseBatches(NamedTuple):
    """The contents of a response to a READ of a partition with removed offsets."""

    batches: Sequence[StoredBatch]
    removed: list[tuple[int, int]]


def retained_batches(read: ReadStored, removed: RangeSet, offsets: range, max_bytes: int) -> list[StoredBatch]:
    """Return the first messages in `offsets` that are not removed: up to `max_bytes`, but at least one batch."""
    found: list[StoredBatch] = []
    room = max_bytes
    work_left = _WORK_FACTOR * max_bytes
    for stored in _stored_batches(read, removed, offsets, min(max_bytes, _STEP_BYTES)):
        parts, work = _retained_parts(stored, removed, offsets.start)
        work_left -= work
        for part in parts:
            room -= len(part.data)
            if found and room < 0:
                return found
            found.append(part)
        if found and (room <= 0 or work_left <= 0):
            break
    return found


def _stored_batches(read: ReadStored, removed: RangeSet, offsets: range, step_bytes: int) -> Iterator[StoredBatch]:
    start = offsets.start
    while batches := read(Offset(removed.first_missing(start)), Offset(offsets.stop), step_bytes):
        yield from batches
        start = _end_of(batches[-1])


def _retained_parts(stored: StoredBatch, removed: RangeSet, start: int) -> tuple[Iterable[StoredBatch], int]:
    """Return what to send of a batch from the offset `start` on, and the work for that in bytes.

    That is a single for each retained message, or the whole batch.
    """
    base = stored.base_offset
    size = len(stored.data)
    start = max(base, start)
    stop = _end_of(stored)
    if not removed.overlaps(base, stop):
        return [stored.copied()], size
    if removed.first_missing(start) >= stop:
        return [], size
    retained = stop - start - removed.count_between(start, stop)
    # The headers alone often decide it, and then no column is read.
    if not _are_singles_better(retained, singles_bytes=retained * HEADER_BYTES, batch_bytes=size):
        return [stored.copied()], size
    positions: list[int] = []
    for low, high in removed.missing(start, stop):
        positions += range(low - base, high - base)
    header = read_header(stored.data)
    singles_bytes = singles_size(stored.data, header, positions)
    if not _are_singles_better(retained, singles_bytes=singles_bytes, batch_bytes=size):
        return [stored.copied()], size
    try:
        batch = Batch(stored.data, header)
    except RaftqError:
        # The client may have a codec that this node lacks, and reports an invalid payload itself.
        return [stored.copied()], size
    singles = (stored.single(base + position, batch.single(position)) for position in positions)
    return singles, len(batch.data) + len(positions) * _SINGLE_WORK_BYTES


def _are_singles_better(count: int, *, singles_bytes: int, batch_bytes: int) -> bool:
    """Whether `count` singles save enough of a batch's bytes to be worth their CPU time."""
    if batch_bytes > _WASTE_FACTOR_MAX * singles_bytes:
        return True
    saving = batch_bytes - singles_bytes
    return saving >= max(batch_bytes // 2, count * _SINGLE_SAVING_MIN)


def with_removed(batches: Sequence[StoredBatch], removed: RangeSet, offsets: range, max_bytes: int) -> SparseBatches:
    """List the removed ranges that begin before the end of `batches`, which are the first in `offsets`.

    Batches are left for the next request if the list would get too long, but one always stays.
    """
    ranges_max = max_bytes // (_SHARE_OF_RANGES * RANGE_BYTES)
    ranges: list[tuple[int, int]] = []
    for start, stop in removed.covered(offsets.start, offsets.stop):
        if batches and start >= _end_of(batches[-1]):
            break
        if batches and len(ranges) >= ranges_max and start >= _end_of(batches[0]):
            batches = [batch for batch in batches if _end_of(batch) <= start]
            break
        ranges.append((start, stop))
    return SparseBatches(batches=batches, removed=ranges)


def _end_of(batch: StoredBatch) -> int:
    return batch.base_offset + batch.count


def before_removed(removed: RangeSet, offset: int) -> int:
    """Return the start of the removed range that holds the offset just before `offset`, or else `offset`."""
    if offset and removed.overlaps(offset - 1, offset):
        start, _ = removed.range_of(offset - 1)
        return start
    return offset
