"""Chooses which session or producer a queue group evicts when its table is full: the least recently used.

`RowsByOwner` indexes those rows by the user who owns them, to enforce each user's quota. It is rebuilt from the rows,
so snapshots do not store it.
"""

from collections.abc import Callable, Iterable
from heapq import heapify, heappop, heappush, heapreplace
from typing import Generic, TypeVar

Key = TypeVar("Key", int, tuple[int, int, int])


class LeastRecentlyUsed(Generic[Key]):
    """Finds the row of a table with the lowest (time of last use, key).

    The result depends on the table alone, so all replicas agree. The heap is built when a table first
    fills up, and using a row costs nothing here: outdated heap entries are corrected as they come up.
    `used(key)` is None for a row that is gone or must stay, and never decreases.
    """

    __slots__ = ("_heap", "_keys", "_size_max", "_used")

    def __init__(self, keys: Callable[[], Iterable[Key]], used: Callable[[Key], int | None]) -> None:
        self._keys: Callable[[], Iterable[Key]] = keys
        self._used: Callable[[Key], int | None] = used
        self._heap: list[tuple[int, Key]] = []
        """(time of last use when the entry was made, key)"""
        self._size_max = 0
        """The size at which the heap is dropped for having too many stale entries; 0 while it is not built."""

    def added(self, key: Key, now: int) -> None:
        """Record a row that was added to the table at `now`."""
        if len(self._heap) >= self._size_max:
            self.reset()
        else:
            heappush(self._heap, (now, key))

    def reset(self) -> None:
        """Drop the heap, so that `oldest` rebuilds it. This is cheaper than calling `added` for many rows."""
        self._heap = []
        self._size_max = 0

    def oldest(self) -> Key:
        """Return the key of the least recently used row. The table must have a row that can be evicted."""
        if not self._size_max:
            self._heap = [(at, key) for key in self._keys() if (at := self._used(key)) is not None]
            heapify(self._heap)
            self._size_max = 2 * len(self._heap)
        while True:
            recorded, key = self._heap[0]
            used = self._used(key)
            if used == recorded:
                return key
            if used is None:
                heappop(self._heap)
            else:
                heapreplace(self._heap, (used, key))


class RowsByOwner(Generic[Key]):
    """The keys of a table's rows, by owner. Rows without an owner (0) are not tracked.

    `used(key)` returns a row's time of last use.
    """

    __slots__ = ("_keys", "_orders", "_used")

    def __init__(self, used: Callable[[Key], int]) -> None:
        self._used: Callable[[Key], int] = used
        self._keys: dict[int, dict[Key, None]] = {}
        """By owner, the keys of its rows."""
        self._orders: dict[int, LeastRecentlyUsed[Key]] = {}
        """By owner, its eviction order, which is created on the first call of `oldest`."""

    def add(self, owner: int, key: Key, used: int) -> None:
        if owner:
            self._keys.setdefault(owner, {})[key] = None
            if owner in self._orders:
                self._orders[owner].added(key, used)

    def remove(self, owner: int, key: Key) -> None:
        if owner:
            del self._keys[owner][key]
            if not self._keys[owner]:
                del self._keys[owner]
                self._orders.pop(owner, None)

    def add_all(self, owner: int, keys: dict[Key, None]) -> None:
        self._keys.setdefault(owner, {}).update(keys)
        self._orders.pop(owner, None)

    def remove_all(self, owner: int, keys: dict[Key, None]) -> None:
        owned = self._keys[owner]
        for key in keys:
            del owned[key]
        if not owned:
            del self._keys[owner]
            self._orders.pop(owner, None)

    def owners(self) -> Iterable[int]:
        """Return the users who own a row, in no particular order."""
        return self._keys.keys()

    def count(self, *owners: int) -> int:
        return sum(len(self._keys.get(owner, ())) for owner in owners)

    def oldest(self, owner: int) -> Key:
        """The owner's least recently used row. There must be one."""
        if owner not in self._orders:
            keys = self._keys[owner]
            used = self._used
            self._orders[owner] = LeastRecentlyUsed(keys.keys, lambda key: used(key) if key in keys else None)
        return self._orders[owner].oldest()
