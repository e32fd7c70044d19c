"""Decides how much of its nodes' disks a standby's batches may take.

Rules:

1. Batches stop where a primary's publishes do, at the reserve. So a standby holds what its primary holds on a disk
   of the same size.
2. The last batches of a checkpoint may take a quarter of the reserve, if that checkpoint frees as much. Otherwise
   one new message would keep a full standby from ever saving the state that has finished all others.
3. States may take half of the reserve (`partitions.py`). The rest is left to commits and compaction.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from raftq.base.limits import SECOND
from raftq.broker.presence.replica import LOAD_REFRESH_US
from raftq.broker.server.context import NodeContext
from raftq.errors import StorageFull
from raftq.log.host import Group

_RESERVE_DIVISOR: Final = 4
_UNREPORTED_US: Final = LOAD_REFRESH_US + SECOND
"""Another node's report of its free space may lack what was written in this time."""


class _AcceptedPiece(NamedTuple):
    time: int
    size: int


def standby_full(node: str) -> StorageFull:
    return StorageFull(
        f"the standby is full: the disk of node {node!r} has no room for the next checkpoint; free "
        "some space there, or consume messages on the primary"
    )


class StandbyRoom:
    """Admits the batches of the standby groups that this node leads."""

    def __init__(self, context: NodeContext, free_bytes: Callable[[Group], dict[str, int]]) -> None:
        """`free_bytes` returns the free space of a group's nodes, by their names."""
        self._context = context
        self._free_bytes = free_bytes
        self._unreported: deque[_AcceptedPiece] = deque()
        self._unreported_bytes = 0

    def room_bytes(self, group: Group) -> int:
        """The free space above the reserve on the group's fullest node. It is negative within the reserve."""
        return min(self._room_by_node(group).values())

    def admit(self, group: Group, size: int, *, lacking_bytes: int | None) -> None:
        """Count a piece of batches, or refuse it with StorageFull.

        `lacking_bytes` is all that its checkpoint lacks, if that frees as much (rule 2).
        """
        needed_bytes = size
        if lacking_bytes is not None:
            allowance = self._context.config.tuning.sizes.reserve_bytes // _RESERVE_DIVISOR
            needed_bytes = min(size, max(size, lacking_bytes) - allowance)
        for name, room_bytes in self._room_by_node(group).items():
            if room_bytes < needed_bytes:
                raise standby_full(name)
        self._unreported.append(_AcceptedPiece(self._context.now(), size))
        self._unreported_bytes += size

    def _room_by_node(self, group: Group) -> dict[str, int]:
        config = self._context.config
        reported_until = self._context.now() - _UNREPORTED_US
        while self._unreported and self._unreported[0].time < reported_until:
            self._unreported_bytes -= self._unreported.popleft().size
        rooms = {}
        for name, free_bytes in self._free_bytes(group).items():
            unreported_bytes = 0 if name == config.name else self._unreported_bytes
            rooms[name] = free_bytes - unreported_bytes - config.tuning.sizes.reserve_bytes
        return rooms
