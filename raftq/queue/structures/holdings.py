"""Which rows of a group's table each user owns. Derived from the rows, so not stored."""

from collections.abc import Callable, Iterable
from typing import Generic

from raftq.queue.structures.eviction import Key, LeastRecentlyUsed


class Holdings(Generic[Key]):
    """`used(key)` is a row's time of last use. Rows without an owner (0) are not tracked."""

    __slots__ = ("_keys", "_orders", "_used")

    def __init__(self, used: Callable[[Key], int]) -> None:
        self._used: Callable[[Key], int] = used
        self._keys: dict[int, dict[Key, None]] = {}
        self._orders: dict[int, LeastRecentlyUsed[Key]] = {}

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
        held = self._keys[owner]
        for key in keys:
            del held[key]
        if not held:
            del self._keys[owner]
            self._orders.pop(owner, None)

    def owners(self) -> Iterable[int]:
        """In no particular order."""
        return self._keys.keys()

    def count(self, *owners: int) -> int:
        return sum(len(self._keys.get(owner, ())) for owner in owners)

    def oldest(self, owner: int) -> Key:
        """The owner's least recently used row. There must be one."""
        if owner not in self._orders:
            keys, used = self._keys[owner], self._used
            self._orders[owner] = LeastRecentlyUsed(
                keys.keys, lambda key: used(key) if key in keys else None
            )
        return self._orders[owner].oldest()
