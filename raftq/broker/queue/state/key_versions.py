"""The key index of a partition with `index_keys`: for each key hash, the offset of its last message.

That offset is the key's version, which `read_key` and conditional appends use. A version outlives its message,
unless the queue has `forget_keys`. Rows are sorted by hash, in pages that a snapshot shares until they change.
A stored row is the hash and the offset, each a u64.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import Final

from raftq.broker.queue.structures.chunks import LazyChunks, SnapshotChunks, Steps

_PAGE_ROWS: Final = 2_048
_ROW_BYTES: Final = 16

_Page = tuple["array[int]", "array[int]", int]
"""Hashes, offsets, and the number of snapshots that had begun when it was made."""


def _rows(page: _Page) -> bytes:
    hashes, offsets, _ = page
    rows = hashes * 2
    rows[::2], rows[1::2] = hashes, offsets
    return rows.tobytes()


class KeyVersions:
    """A sorted map from key hash to version."""

    __slots__ = ("_bounds", "_length", "_pages", "_snapshots")

    def __init__(self) -> None:
        self._pages: list[_Page] = [(array("Q"), array("Q"), 0)]
        self._bounds: list[int] = []
        """For each page but the first, the lowest hash that belongs in it. Only a sole page can be empty."""
        self._length = self._snapshots = 0

    def __len__(self) -> int:
        return self._length

    @property
    def stored_bytes(self) -> int:
        return self._length * _ROW_BYTES

    def get(self, key_hash: int) -> int | None:
        """Return the key's version; None if no message has had this hash, or it was forgotten."""
        hashes, offsets, _ = self._pages[bisect_right(self._bounds, key_hash)]
        at = bisect_left(hashes, key_hash)
        return offsets[at] if at < len(hashes) and hashes[at] == key_hash else None

    def page_after(self, key_hash: int) -> list[tuple[int, int]]:
        """The next rows above this hash, as (hash, version) and ascending; none at the end. A scan starts at 0."""
        number = bisect_right(self._bounds, key_hash)
        for hashes, offsets, _ in self._pages[number : number + 2]:
            at = bisect_right(hashes, key_hash)
            if at < len(hashes):
                return list(zip(hashes[at:], offsets[at:], strict=True))
        return []

    def new_keys(self, key_hashes: Iterable[int]) -> list[int]:
        """Return the hashes that are not indexed, each once and in order. Hash 0 is no key."""
        return [each for each in dict.fromkeys(key_hashes) if each and self.get(each) is None]

    def publish(self, key_hashes: Iterable[int], base: int, duplicates: Iterable[int]) -> None:
        """Record a batch at offset `base`, except the positions in `duplicates`. Hash 0 is no key."""
        counted = list(key_hashes)
        for position in duplicates:
            counted[position] = 0
        if len(counted) == 1 and counted[0]:
            self._put(counted[0], base)
            return
        for key_hash, offset in {each: at for at, each in enumerate(counted, base) if each}.items():
            self._put(key_hash, offset)

    def _put(self, key_hash: int, offset: int) -> None:
        number = bisect_right(self._bounds, key_hash)
        hashes, offsets, made = self._pages[number]
        if made != self._snapshots:
            hashes, offsets, made = self._pages[number] = hashes[:], offsets[:], self._snapshots
        at = bisect_left(hashes, key_hash)
        if at < len(hashes) and hashes[at] == key_hash:
            offsets[at] = offset
            return
        hashes.insert(at, key_hash)
        offsets.insert(at, offset)
        self._length += 1
        if len(hashes) > _PAGE_ROWS:
            half = len(hashes) // 2
            self._bounds.insert(number, hashes[half])
            self._pages[number : number + 1] = (
                (hashes[:half], offsets[:half], made),
                (hashes[half:], offsets[half:], made),
            )

    def forget(self, key_hash: int, version: int) -> None:
        """Drop the row of this hash, if it has this version."""
        if self.get(key_hash) != version:
            return
        number = bisect_right(self._bounds, key_hash)
        hashes, offsets, made = self._pages[number]
        if made != self._snapshots:
            hashes = hashes[:]
            offsets = offsets[:]
            self._pages[number] = (hashes, offsets, self._snapshots)
        at = bisect_left(hashes, key_hash)
        del hashes[at]
        del offsets[at]
        self._length -= 1
        if not hashes and self._bounds:
            del self._pages[number]
            del self._bounds[max(number - 1, 0)]

    def encoded(self) -> SnapshotChunks:
        """Freeze the rows for a snapshot. The table must not be empty."""
        self._snapshots += 1
        pages = self._pages.copy()
        return SnapshotChunks(LazyChunks(len(pages), lambda: map(_rows, pages)))

    def restore(self, stored: SnapshotChunks) -> Steps:
        self._pages = []
        for part in stored.parts:
            rows = array("Q", part)
            self._pages.append((rows[::2], rows[1::2], self._snapshots))
            self._length += len(rows) // 2
            yield
        self._bounds = [hashes[0] for hashes, _, _ in self._pages[1:]]
