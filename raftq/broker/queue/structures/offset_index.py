"""Memory-efficient sorted sets of offsets, with which queues ordered by key find each key's next message.

Members are kept in blocks of arrays, so that an insertion moves few bytes. The sets are rebuilt on a restore,
so no snapshot refers to their blocks.
"""

from array import array
from bisect import bisect_left, bisect_right

BLOCK_OFFSETS = 256
"""A block of twice this many is split."""


class OffsetSet:
    """Ascending offsets, at 8 bytes for each."""

    __slots__ = ("_blocks", "_bounds", "size")

    def __init__(self) -> None:
        self._blocks = [array("Q")]
        """Only a sole block can be empty."""
        self._bounds: list[int] = []
        """`_bounds[n]` separates block n from block n + 1: lower offsets belong in the former."""
        self.size = 0

    def add(self, offset: int) -> None:
        """Add the offset, unless it is a member."""
        number = bisect_right(self._bounds, offset)
        block = self._blocks[number]
        if not block or block[-1] < offset:
            block.append(offset)
        else:
            at = bisect_left(block, offset)
            if block[at] == offset:
                return
            block.insert(at, offset)
        self.size += 1
        if len(block) >= 2 * BLOCK_OFFSETS:
            self._bounds.insert(number, block[BLOCK_OFFSETS])
            _split(self._blocks, number)

    def discard(self, offset: int) -> None:
        """Remove the offset, if it is a member."""
        number = bisect_right(self._bounds, offset)
        block = self._blocks[number]
        if not block or block[-1] < offset:
            return
        at = bisect_left(block, offset)
        if block[at] != offset:
            return
        del block[at]
        self.size -= 1
        if not block and self._bounds:
            del self._blocks[number]
            del self._bounds[max(number - 1, 0)]

    def first(self) -> int:
        """The lowest member. The set must not be empty."""
        return self._blocks[0][0]

    def pop_first(self) -> int:
        """Remove and return the lowest member. The set must not be empty."""
        block = self._blocks[0]
        self.size -= 1
        if len(block) == 1 and self._bounds:
            del self._blocks[0]
            del self._bounds[0]
        return block.pop(0)


class OffsetIndex:
    """Pairs of a key and an offset, ascending, at 16 bytes for each."""

    __slots__ = ("_bounds", "_keys", "_offsets", "size")

    def __init__(self) -> None:
        self._keys = [array("Q")]
        self._offsets = [array("Q")]
        """The two columns of each block. Only a sole block can be empty."""
        self._bounds: list[int] = []
        """`_bounds[n]` separates block n from block n + 1. It is `key << 64 | offset`, which sorts as the pair."""
        self.size = 0

    def _find(self, key: int, offset: int) -> tuple[int, int]:
        """The block that the pair belongs to, and its position there."""
        number = bisect_right(self._bounds, key << 64 | offset)
        keys = self._keys[number]
        offsets = self._offsets[number]
        at = bisect_left(keys, key)
        if at < len(keys) and keys[at] == key and offsets[at] < offset:
            at = bisect_left(offsets, offset, at, bisect_right(keys, key, at))
        return number, at

    def add(self, key: int, offset: int) -> bool:
        """Add the pair unless it is a member, and return whether it is the first of its key."""
        number, at = self._find(key, offset)
        keys = self._keys[number]
        offsets = self._offsets[number]
        if at == len(offsets) or offsets[at] != offset:
            keys.insert(at, key)
            offsets.insert(at, offset)
            self.size += 1
        if len(keys) >= 2 * BLOCK_OFFSETS:
            self._bounds.insert(number, keys[BLOCK_OFFSETS] << 64 | offsets[BLOCK_OFFSETS])
            _split(self._keys, number)
            _split(self._offsets, number)
        if at:
            return keys[at - 1] != key
        return not number or self._keys[number - 1][-1] != key

    def discard(self, key: int, offset: int) -> bool:
        """Remove the pair, and return whether it was a member."""
        number, at = self._find(key, offset)
        offsets = self._offsets[number]
        if at == len(offsets) or offsets[at] != offset:
            return False
        del offsets[at]
        del self._keys[number][at]
        self.size -= 1
        if not offsets and self._bounds:
            del self._keys[number]
            del self._offsets[number]
            del self._bounds[max(number - 1, 0)]
        return True

    def first(self, key: int) -> int | None:
        """The lowest offset with this key."""
        if not self.size:
            return None
        number = bisect_right(self._bounds, key << 64)
        at = bisect_left(self._keys[number], key)
        if at == len(self._keys[number]):
            if number == len(self._bounds):
                return None
            number += 1
            at = 0
        return self._offsets[number][at] if self._keys[number][at] == key else None


def _split(blocks: "list[array[int]]", number: int) -> None:
    block = blocks[number]
    blocks[number : number + 1] = block[:BLOCK_OFFSETS], block[BLOCK_OFFSETS:]
