"""Computes a hash of the queue state in small steps while the state keeps changing, so that replicas can be compared.

The result is that of the state when the computation began: it uses copy-on-write, as `incremental_snapshot` does.
Only the items (partitions, sessions) that have changed since the last digest are encoded again.
"""

from collections.abc import Callable, Generator, Sequence
from typing import Final, Generic, Protocol, TypeVar

from xxhash import xxh3_128

Digesting = Generator[None, None, bytes]

_CACHED_PER_STEP: Final = 1_000


class Digested(Protocol):
    """An item of the state with a cached `digest`, which is empty after a change."""

    digest: bytes


ItemType = TypeVar("ItemType", bound=Digested)


class IncrementalDigest(Generic[ItemType]):
    """One digest in progress. `capture(item)` freezes an item, and returns the steps that digest it."""

    def __init__(self, items: Sequence[ItemType], capture: Callable[[ItemType], Digesting]) -> None:
        self._items = items
        self._capture = capture
        self._remaining: dict[ItemType, Digesting | bytes | None] = dict.fromkeys(items)
        """Items not yet digested, with what was saved of those that have changed."""
        self._unchanged: ItemType | None = None
        """The item in progress, while its digest may be cached."""

    def keep(self, item: ItemType) -> None:
        """Save the item, because it is about to change."""
        if item is self._unchanged:
            self._unchanged = None
        elif self._remaining.get(item, ()) is None:
            self._remaining[item] = item.digest or self._capture(item)

    def steps(self) -> Digesting:
        whole = xxh3_128()
        for number, item in enumerate(self._items, 1):
            saved = self._remaining.pop(item)
            found = saved or item.digest or self._capture(item)
            if not isinstance(found, bytes):
                self._unchanged = item if saved is None else None
                found = yield from found
                if item is self._unchanged:
                    item.digest = found
                self._unchanged = None
            whole.update(found)
            if number % _CACHED_PER_STEP == 0:
                yield
        return whole.digest()
