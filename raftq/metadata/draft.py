"""Tries commands on a private copy of the tables, to find those that would change nothing."""

from collections.abc import Callable
from copy import copy
from typing import NamedTuple

from msgspec.structs import replace

from raftq.errors import RaftqError
from raftq.metadata.tables import Tables


class DraftResult(NamedTuple):
    """What applying a command would do. The reply of a refused command is its error."""

    reply: object
    is_change: bool


class Draft:
    """The tables as they would be after the attempted commands. The original is never changed."""

    def __init__(self, tables: Tables, execute: Callable[[Tables, bytes], object]) -> None:
        self._tables = tables
        self._execute = execute

    @property
    def level(self) -> int:
        return self._tables.level

    def attempt(self, header: bytes) -> DraftResult:
        """Apply a command to the draft."""
        before, after = self._tables, _copied(self._tables)
        try:
            reply = self._execute(after, header)
        except RaftqError as error:
            return DraftResult(error.with_traceback(None), is_change=False)
        # Some commands raise the version even when they store what is already there.
        if after.version == before.version or _contents(after) == _contents(before):
            return DraftResult(reply, is_change=False)
        self._tables = after
        return DraftResult(reply, is_change=True)


def _copied(tables: Tables) -> Tables:
    """Rows are immutable, so it is enough to copy their containers."""
    copied = copy(tables)
    for name, value in vars(tables).items():
        if isinstance(value, dict | list | set):
            setattr(copied, name, value.copy())
    return copied


def _contents(tables: Tables) -> dict[str, object]:
    """Everything except caches and the counters of changes."""
    stored = {name: value for name, value in vars(tables).items() if not name.startswith("_")}
    return stored | {"version": 0, "security_state": replace(tables.security, revision=0)}
