"""Finds the Raft groups that a transaction's partitions are in now. A transaction must stay within one group.

Colocated queues change groups together, but the client caches each queue by itself, so it may know of such a
move for only one of them. A queue's placement is a version number that rises with each move. Placements are
compared only once they are known to have been valid at the same time. They may still be outdated, which the
commit's group finds out.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Self

from raftq.base.ids import GroupId, QueueId
from raftq.client.message import BaseMessage
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.routing import Router

_REMEMBERED_MAX: Final = 256

Placements = frozenset[tuple[QueueId, int]]


class TransactionLocations:
    """The queues of one transaction. It makes no request for queues that have never moved."""

    def __init__(self, router: Router, seconds: float) -> None:
        self._router = router
        self._seconds = seconds
        self._queues: dict[QueueId, str] = {}

    def __bool__(self) -> bool:
        return bool(self._queues)

    def add(self, name: str, queue: QueueId) -> None:
        self._queues[queue] = name

    def include(self, other: Self) -> None:
        self._queues |= other._queues

    def group_of(self, message: BaseMessage) -> GroupId:
        """Return the group of the message's partition, which need not be the one that delivered it."""
        target = message.source.target
        info = self._router.moved(target.queue, target.queue_id)
        if info is None or message.partition >= len(info.groups):
            return target.group
        return info.groups[message.partition]

    def has_partition(self, queue: QueueInfo, group: GroupId) -> bool:
        return group in self._router.latest(queue).groups

    def placements(self) -> Placements:
        found = ((queue, self._router.moved(name, queue)) for queue, name in self._queues.items())
        return frozenset((queue, info.placement if info else 0) for queue, info in found)

    def _is_comparable(self) -> bool:
        """Whether the known placements were valid at the same time, because there is one or none has changed."""
        return len(self._queues) < 2 or not any(placement for _, placement in self.placements())

    async def align(self) -> None:
        """Try to learn placements that were valid at the same time."""
        if not self._is_comparable() and self.placements() not in self._router.placed_together:
            await self.refresh()

    async def refresh(self) -> None:
        """Look all queues up, as far as the metadata leader responds soon."""
        seconds = self._seconds / (2 * len(self._queues) or 1)
        await self._look_up(partial(self._router.locate, seconds=seconds))

    async def confirm(self) -> None:
        """Make sure that the known placements were valid at the same time, before a transaction is refused.

        Colocated queues would otherwise seem to be apart while the metadata leader is away. Raises: RaftqError.
        """

        async def locate(name: str) -> bool:
            await self._router.current_queue(name, self._seconds)
            return True

        if not self._is_comparable() and not self._router.placed_together.get(self.placements()):
            await self._look_up(locate)

    async def _look_up(self, locate: Callable[[str], Awaitable[bool]]) -> None:
        """Look all queues up, until no move came between the lookups. `locate` returns whether it succeeded."""
        before = None
        successes = []
        while before != (known := self.placements()):
            before = known
            successes = [await locate(name) for name in list(self._queues.values())]
        remembered = self._router.placed_together
        remembered[known] = all(successes) or remembered.get(known, False)
        if len(remembered) > _REMEMBERED_MAX:
            del remembered[next(iter(remembered))]
