"""Finishes the changes of filters that have reached only some partitions.

A coordinator can fail midway, a backup can be cut midway, and a forced recovery can undo a change in one
group. Nothing records that. So a leader compares a changed filter with those of the other partitions once,
whenever it is new to it: after a change, an election, a move, a restore or a promotion. A group that may
have lost entries compares its other filters too.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftq import levels
from raftq.host import Group
from raftq.ids import RECOVERY_TERMS, Micros, QueueId
from raftq.limits import SECOND
from raftq.queue.machine import QueueMachine
from raftq.server.context import NodeContext, machine_of
from raftq.server.routing.calls import Calls
from raftq.server.subscriptions.filter_changes import finish_change
from raftq.wire.errors import WIRE_ERRORS

_DELAY_MICROS: Final = 2 * SECOND
"""A change is left to its coordinator for this long. It is also the pause after a failure."""
_SCANNED_PER_TICK: Final = 500
"""A new leader looks at this many queues in each tick, so that thousands do not stall the node."""
_RUNNING_MAX: Final = 8
"""A leader compares the filters of at most this many queues at once."""


class _Copy(NamedTuple):
    """What tells one filter in one partition from any earlier one."""

    subscription: str
    partition: int
    arrival: int
    start: int
    revision: int
    filter: str


@dataclass(slots=True)
class _Leadership:
    unseen: list[QueueId]
    """The queues that have not been looked at since the election."""
    compared: dict[QueueId, set[_Copy]] = field(default_factory=dict)
    due: dict[QueueId, int] = field(default_factory=dict)
    """The monotonic time of each queue's next comparison, earliest first."""
    running: int = 0


class FilterUpkeep:
    """Compares the filters in the groups that this node leads."""

    def __init__(self, context: NodeContext, calls: Calls) -> None:
        self._context = context
        self._calls = calls
        self._leaderships: dict[Group, _Leadership] = {}
        context.events.tick.listen(self._tick)
        context.events.deposed.listen(lambda group: self._leaderships.pop(group, None))

    def _tick(self, now: Micros) -> None:
        if not levels.FILTER_CHANGES.at(self._context.host.identity.level):
            return
        for group in self._context.host.groups.values():
            machine = group.machine
            if not isinstance(machine, QueueMachine) or not levels.FILTERS.at(machine.level):
                continue
            # Followers take the changes too, so that they do not accumulate.
            changed = machine.take_changed("filters")
            if not group.leading:
                continue
            if changed is None or group not in self._leaderships:
                self._leaderships[group] = _Leadership(unseen=list(machine.queues()))
            self._visit(group, changed or (), now)

    def _visit(self, group: Group, changed: Sequence[QueueId], now: int) -> None:
        leadership = self._leaderships[group]
        unseen = leadership.unseen[-_SCANNED_PER_TICK:]
        del leadership.unseen[-_SCANNED_PER_TICK:]
        for queue in (*changed, *unseen):
            copies = _copies_to_compare(group, queue)
            if compared := copies & leadership.compared.pop(queue, set()):
                leadership.compared[queue] = compared
            if copies != compared:
                leadership.due.setdefault(queue, now + _DELAY_MICROS)
        while leadership.due and leadership.running < _RUNNING_MAX:
            queue, due_at = next(iter(leadership.due.items()))
            if due_at > now:
                break
            del leadership.due[queue]
            leadership.running += 1
            self._calls.spawn(self._compare(leadership, queue, _copies_to_compare(group, queue)))

    async def _compare(
        self, leadership: _Leadership, queue_id: QueueId, copies: set[_Copy]
    ) -> None:
        metadata = self._context.metadata.machine
        queue = None if metadata is None else metadata.queue_by_id(queue_id)
        new_copies = copies - leadership.compared.get(queue_id, set())
        if queue is not None:
            with suppress(*WIRE_ERRORS):
                for name in sorted({copy.subscription for copy in new_copies}):
                    await finish_change(self._calls, queue, name)
                leadership.compared[queue_id] = copies
        leadership.running -= 1
        leadership.unseen.append(queue_id)  # The next look schedules whatever is left.


def _copies_to_compare(group: Group, queue: QueueId) -> set[_Copy]:
    may_have_lost_entries = group.raft.term >= RECOVERY_TERMS
    return {
        _Copy(
            name, partition.number, partition.arrival, each.start, each.filter_revision, each.filter
        )
        for partition in machine_of(group).partitions_of(queue)
        if partition.has_filtered
        for name, each in partition.subscriptions.items()
        if each.filter_revision or (each.filter and may_have_lost_entries)
    }
