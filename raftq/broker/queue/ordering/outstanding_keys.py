"""Tracks which keys are blocked in a queue ordered by key: those with a message in flight or awaiting a retry."""

from collections import Counter
from collections.abc import Iterable

from raftq.broker.queue.structures.offset_index import OffsetIndex

LOOSE_KEYS = 20_480
"""Up to this many keys have their messages counted in a dict. Further ones go to a smaller, slower index."""


class OutstandingKeys:
    """A set of keys, each of which stays until all its outstanding messages are removed."""

    __slots__ = ("_counts", "indexed")

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        """The number of outstanding messages, by key hash."""
        self.indexed = OffsetIndex()
        """The (key, offset) of each outstanding message that `_counts` does not count."""

    def has(self, key: int) -> bool:
        if key in self._counts:
            return True
        return self.indexed.size > 0 and self.indexed.first(key) is not None

    def among(self, keys: list[int]) -> set[int]:
        """Return those of `keys` that are in the set."""
        if self.indexed.size:
            return set(filter(self.has, dict.fromkeys(keys)))
        return self._counts.keys() & keys if self._counts else set()

    def add(self, keys: list[int], offsets: Iterable[int]) -> None:
        """Add messages, given by the key and the offset of each."""
        if len(self._counts) < LOOSE_KEYS:
            self._counts.update(keys)
        else:
            self.add_to_index(keys, offsets)

    def add_to_index(self, keys: list[int], offsets: Iterable[int]) -> None:
        """Add messages to `indexed`, where the caller can look up their offsets."""
        for key, offset in zip(keys, offsets, strict=True):
            self.indexed.add(key, offset)

    def remove(self, keys: list[int], start: int) -> None:
        """Remove the adjacent messages from `start` on, given by the key of each."""
        counts = self._counts
        if self.indexed.size:
            discard = self.indexed.discard
            keys = [key for offset, key in enumerate(keys, start) if not discard(key, offset)]
        pop = counts.pop
        for key in keys:
            count = pop(key)
            if count > 1:
                counts[key] = count - 1
