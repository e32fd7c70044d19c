"""Dry-runs metadata commands on a copy-on-write copy of the tables.

The server uses it to find commands that would change nothing, and so need no log entry.
"""

from collections.abc import Callable
from copy import copy
from typing import NamedTuple

from msgspec.structs import replace

from raftq.broker.metadata.records import Group
from raftq.broker.metadata.tables import Tables
from raftq.broker.metadata.watched import CopyOnWriteDict, WatchedDict
from raftq.errors import RaftqError


class DraftResult(NamedTuple):
    """What applying a command would do. The reply of a refused command is its error."""

    reply: object
    is_change: bool


class DraftTables:
    """The tables as they would be after the attempted commands. The original is never changed."""

    def __init__(self, tables: Tables, execute: Callable[[Tables, bytes], object]) -> None:
        self._tables = _copied(tables)
        self._execute = execute
        self._overlays = [each for each in vars(self._tables).values() if type(each) is CopyOnWriteDict]

    @property
    def level(self) -> int:
        return self._tables.level

    def groups(self) -> list[Group]:
        return list(self._tables.groups.values())

    def attempt(self, header: bytes) -> DraftResult:
        """Apply a command to the draft."""
        before, after = _contents(self._tables), _copied(self._tables)
        try:
            reply = self._execute(after, header)
        except RaftqError as error:
            reply = error.with_traceback(None)
        written = [each for each in self._overlays if each.former]
        security: object = after.security_state
        # Some commands raise the version even when they store what is already there.
        is_change = after.version != self._tables.version and (
            _contents(after) != before or any(each.has_changed() for each in written if each is not security)
        )
        for overlay in written:
            if is_change:
                overlay.former.clear()
            else:
                overlay.undo()
        if is_change:
            after.queue_changes.clear()
            after.decided_moves.clear()
            after.registry_changes.clear()
            self._tables = after
        return DraftResult(reply, is_change)


def _copied(tables: Tables) -> Tables:
    """Rows are immutable, so it is enough to copy their containers. Copy-on-write ones are shared."""
    copied = copy(tables)
    for name, value in vars(tables).items():
        if type(value) is WatchedDict:
            setattr(copied, name, CopyOnWriteDict(value))
        elif isinstance(value, (dict, list, set)):
            setattr(copied, name, value.copy())
    return copied


def _contents(tables: Tables) -> dict[str, object]:
    """Everything except caches and the counters of changes. A `CopyOnWriteDict` is compared by identity first."""
    stored = {name: value for name, value in vars(tables).items() if name[0] != "_"}
    return stored | {"version": 0, "security_state": replace(tables.security, revision=0)}
