"""Tracks which queues have anything to report, so that statistics need not visit the others."""

import asyncio
from collections.abc import Iterable
from typing import Final

from raftq.base.ids import GroupId, QueueId
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition

_PARTITIONS_PER_STEP: Final = 1_000


class QueuesInUse:
    """The queues in use in each group that this node is asked about. It rechecks only those that changed."""

    def __init__(self) -> None:
        self._known: dict[GroupId, tuple[set[QueueId], set[QueueId]]] = {}
        """The queues in use, and those that are still to be checked."""

    async def of(self, group: GroupId, machine: QueueMachine) -> set[QueueId]:
        """The queues with messages or discards here, and those that are paused or moving."""
        changed = machine.take_changed("in use")
        if changed is None:
            self._known[group] = set(), set(machine.queues())
        in_use, unchecked = self._known[group]
        unchecked.update(changed or ())
        visited = 0
        while unchecked:
            queue = unchecked.pop()
            partitions = machine.partitions_of(queue)
            if machine.deleted_with(queue) or _has_figures(partitions):
                in_use.add(queue)
            else:
                in_use.discard(queue)
            visited += len(partitions) + 1
            if visited >= _PARTITIONS_PER_STEP:
                visited = 0
                await asyncio.sleep(0)
        return in_use.union(machine.queues_in_transit())


def _has_figures(partitions: Iterable[Partition]) -> bool:
    for partition in partitions:
        if partition.backlog.message_bytes or partition.arrival or partition.config.paused or partition.has_policy:
            return True
        if partition.filters is not None and partition.filters.unmatched:
            return True
        if partition.config.is_log and partition.messages_from(partition.bounds.earliest):
            return True
        for each in partition.subscriptions.values():
            if each.unfinished or each.dead.messages or each.discarded:
                return True
    return False
