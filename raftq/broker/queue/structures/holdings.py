"""Indexes a queue group's sessions or producers by the user who owns them, to enforce each user's quota.

The index is rebuilt from the rows, so snapshots do not store it.
"""

from collections.abc import Callable, Iterable
from typing import Generic

from raftq.broker.queue.structures.eviction import Key, LeastRecentlyUsed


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
