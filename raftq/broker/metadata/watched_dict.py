"""A dict that records its changes for watchers, and a copy-on-write copy that is built on it.

The metadata tables are such dicts, so that dry runs (`tables.DraftTables`) and a node's view need not copy them.
"""

from collections.abc import ItemsView, Iterator, MutableMapping, ValuesView
from typing import Any, Final, TypeVar
from weakref import ref

_Key = TypeVar("_Key")
_Row = TypeVar("_Row")

ABSENT: Final[Any] = object()
"""Stands for the row of a key that is not in the dict."""


class PreviousRows(dict[_Key, _Row]):
    """For each key that has changed since this was last empty, the row that it had before."""


class WatchedDict(dict[_Key, _Row]):
    """A dict that saves a key's previous row for each watcher before a write. Reads cost nothing extra."""

    _watchers: "tuple[ref[PreviousRows[_Key, _Row]], ...]" = ()

    def watch(self) -> PreviousRows[_Key, _Row]:
        """Record all changes from now on, for as long as the caller keeps the result."""
        former = PreviousRows[_Key, _Row]()
        self._watchers = (*(each for each in self._watchers if each() is not None), ref(former))
        return former

    def _note(self, key: _Key) -> None:
        for watcher in self._watchers:
            if (former := watcher()) is not None and key not in former:
                former[key] = self.get(key, ABSENT)

    def __setitem__(self, key: _Key, row: _Row) -> None:
        self._note(key)
        super().__setitem__(key, row)

    def __delitem__(self, key: _Key) -> None:
        self._note(key)
        super().__delitem__(key)

    def pop(self, key: _Key, *default: Any) -> Any:
        self._note(key)
        return super().pop(key, *default)

    def __ior__(self, rows: Any) -> Any:  # type: ignore[misc]
        self.update(rows)
        return self

    # dict's own versions of these would bypass the methods above.
    clear: Any = MutableMapping.clear
    popitem: Any = MutableMapping.popitem
    setdefault: Any = MutableMapping.setdefault
    update: Any = MutableMapping.update


class CopyOnWriteDict(MutableMapping[_Key, _Row]):
    """A copy of a `WatchedDict` that stores only its differences. Neither sees the other's changes."""

    def __init__(self, base: WatchedDict[_Key, _Row]) -> None:
        self._base = base
        self._own = base.watch()
        self._count = len(base)
        self.former: dict[_Key, _Row] = {}
        """Like `PreviousRows`, for the changes of this copy."""

    def get(self, key: _Key, default: Any = None) -> Any:
        row = self._own[key] if key in self._own else self._base.get(key, ABSENT)
        return default if row is ABSENT else row

    def __contains__(self, key: Any) -> bool:
        return self.get(key, ABSENT) is not ABSENT

    def __getitem__(self, key: _Key) -> _Row:
        row: _Row = self.get(key, ABSENT)
        if row is ABSENT:
            raise KeyError(key)
        return row

    def __setitem__(self, key: _Key, row: _Row) -> None:
        before = self.get(key, ABSENT)
        self.former.setdefault(key, before)
        self._count += (before is ABSENT) - (row is ABSENT)
        self._own[key] = row

    def __delitem__(self, key: _Key) -> None:
        if key not in self:
            raise KeyError(key)
        self[key] = ABSENT

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[_Key]:
        return iter(self._merged())

    def values(self) -> ValuesView[_Row]:
        return self._merged().values()

    def items(self) -> ItemsView[_Key, _Row]:
        return self._merged().items()

    def _merged(self) -> dict[_Key, _Row]:
        if not self._own:
            return self._base
        merged = {**self._base, **self._own}
        for key, row in self._own.items():
            if row is ABSENT:
                del merged[key]
        return merged

    def has_changed(self) -> bool:
        """Whether a row differs from its `former` one."""
        return any(self.get(key, ABSENT) != row for key, row in self.former.items())

    def undo(self) -> None:
        """Put the `former` rows back."""
        self.update(self.former)
        self.former.clear()
