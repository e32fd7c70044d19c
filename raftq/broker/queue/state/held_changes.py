"""Records the deletions of keys and the cancellations that a partition's mirrors may have yet to repeat.

A retention hold keeps only the messages that are not copied yet. These changes concern earlier ones, of which
truncation leaves no trace. Nothing here affects delivery.

Rules:
1. A change is recorded with the partition's end at that time, and kept until every hold is beyond that end.
2. A mirror looks for changes after it has copied up to an offset, and before it moves its hold there. So it has seen
   each change that rule 1 drops.
"""

from bisect import bisect_left
from struct import Struct
from typing import Any, Final, NamedTuple

from raftq.broker.queue.structures.chunks import CHUNK_BYTES, SnapshotChunks, Steps
from raftq.broker.queue.structures.ranges import RangeSet

_ROW: Final = Struct("<QQQ16s")


class DeletedKey(NamedTuple):
    """One finished call of `delete_key`."""

    end: int
    before: int
    key_hash: int
    key_digest: bytes


class _Cancelled:
    """Cancelled offsets that are dropped together."""

    __slots__ = ("end", "offsets")

    def __init__(self) -> None:
        self.offsets = RangeSet()
        self.end = 0
        """The partition's end at the last of the cancellations."""


class HeldChanges:
    """The changes of one partition."""

    __slots__ = ("_deleted_rows", "_newer", "_older")

    def __init__(self) -> None:
        self._deleted_rows = bytearray()
        # Only the newer set grows. With a single one, steady cancellations would keep its end ahead of every hold.
        self._older = _Cancelled()
        self._newer = _Cancelled()

    def __bool__(self) -> bool:
        return self.has_deleted_keys or any(self.cancelled)

    @property
    def has_deleted_keys(self) -> bool:
        return bool(self._deleted_rows)

    @property
    def cancelled(self) -> tuple[RangeSet, RangeSet]:
        return self._older.offsets, self._newer.offsets

    def note_deleted(self, deleted: DeletedKey) -> None:
        self._deleted_rows += _ROW.pack(*deleted)

    def note_cancelled(self, start: int, stop: int, *, end: int) -> None:
        self._newer.offsets.include(start, stop)
        self._newer.end = end

    def deleted_keys(self, *, end: int, skip: int, most: int) -> list[DeletedKey]:
        """The deletions from `end` on, oldest first, without the first `skip` of those at exactly that end."""
        first = min(self._count_below(end) + skip, self._count_below(end + 1))
        rows = self._deleted_rows[first * _ROW.size : (first + most) * _ROW.size]
        return list(map(DeletedKey._make, _ROW.iter_unpack(rows)))

    def _count_below(self, end: int) -> int:
        def end_at(position: int) -> int:
            return DeletedKey._make(_ROW.unpack_from(self._deleted_rows, position)).end

        return bisect_left(range(0, len(self._deleted_rows), _ROW.size), end, key=end_at)

    def forget_below(self, held_from: int) -> None:
        """Drop the changes whose end is below the lowest hold (rule 1)."""
        del self._deleted_rows[: self._count_below(held_from) * _ROW.size]
        if self._newer.end < held_from:
            self._newer = _Cancelled()
        if self._older.end < held_from or not self._older.offsets:
            self._older = self._newer
            self._newer = _Cancelled()

    def encoded(self) -> list[Any]:
        rows = self._deleted_rows
        parts = [bytes(rows[start : start + CHUNK_BYTES]) for start in range(0, len(rows), CHUNK_BYTES)]
        return [SnapshotChunks(parts), *([each.end, *each.offsets.chunks()] for each in (self._older, self._newer))]

    def restore(self, values: list[Any]) -> Steps:
        rows, *sets = values
        for part in rows.parts:
            self._deleted_rows += part
            yield
        for cancelled, (end, *edges) in zip((self._older, self._newer), sets, strict=True):
            cancelled.end = end
            yield from cancelled.offsets.restore(*edges)
