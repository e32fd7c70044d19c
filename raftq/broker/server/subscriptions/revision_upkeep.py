"""Finishes the changes of filters and policies, and the seeks, that have reached only some partitions.

Each partition has its own copy of a subscription's filter and policy. The node that changes them (`filter_changes.py`,
`policy_changes.py`) can fail midway, a backup can be taken midway, and a forced recovery can undo a change in one
group. Nothing records that. So a leader compares a changed one with those of the other partitions once, whenever it
first sees it: after a change, an election, a move, a restore or a standby's promotion. A group that may have lost
entries compares the others too. A seek does have a record, in partition 0, whose leader finishes it (`seeks.py`).
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from raftq.base import levels
from raftq.base.ids import RECOVERY_TERMS, Micros, QueueId
from raftq.base.limits import SECOND
from raftq.base.wire.errors import WIRE_ERRORS
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.subscriptions.filter_changes import finish_change
from raftq.broker.server.subscriptions.policy_changes import finish_policy_change
from raftq.broker.server.subscriptions.seeks import finish_seek
from raftq.log.host import Group

_DELAY_US: Final = 2 * SECOND
"""A change is left to its coordinator for this long. It is also the pause after a failure."""
_SCANNED_PER_TICK: Final = 500
"""A new leader looks at this many queues in each tick, so that thousands do not stall the node."""
_RUNNING_MAX: Final = 8
"""A leader compares the settings of at most this many queues at once."""
_FINISH: Final = {"filter": finish_change, "policy": finish_policy_change, "seek": finish_seek}


class _Revision(NamedTuple):
    """What tells one filter or policy in one partition from any earlier one."""

    subscription: str
    setting: Literal["filter", "policy", "seek"]
    partition: int
    arrival: int  # Rises when the partition moves into this group again.
    start: int
    revision: int
    text: str


@dataclass(slots=True)
class _GroupComparisons:
    """Which settings of a group have been compared since this node became its leader, and which are due."""

    unseen: list[QueueId]
    """The queues that have not been looked at since the election."""
    compared: dict[QueueId, set[_Revision]] = field(default_factory=dict)
    due: dict[QueueId, int] = field(default_factory=dict)
    """The monotonic time of each queue's next comparison, earliest first."""
    running: int = 0


class RevisionUpkeep:
    """Compares the filters and policies in the groups that this node leads."""

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._calls = calls
        self._comparisons: dict[Group, _GroupComparisons] = {}
        context.events.tick.listen(self._tick)
        context.events.deposed.listen(lambda group: self._comparisons.pop(group, None))

    def _tick(self, now: Micros) -> None:
        for group in self._context.host.groups.values():
            machine = group.machine
            if not isinstance(machine, QueueMachine):
                continue
            # Followers take the changes too, so that they do not accumulate.
            changed = machine.take_changed("revisions")
            if not group.leading:
                continue
            if changed is None or group not in self._comparisons:
                self._comparisons[group] = _GroupComparisons(unseen=list(machine.queues()))
            self._visit(group, changed or (), now)

    def _visit(self, group: Group, changed: Sequence[QueueId], now: int) -> None:
        comparisons = self._comparisons[group]
        unseen = comparisons.unseen[-_SCANNED_PER_TICK:]
        del comparisons.unseen[-_SCANNED_PER_TICK:]
        for queue in (*changed, *unseen):
            copies = _copies_to_compare(group, queue)
            if compared := copies & comparisons.compared.pop(queue, set()):
                comparisons.compared[queue] = compared
            if copies != compared:
                comparisons.due.setdefault(queue, now + _DELAY_US)
        while comparisons.due and comparisons.running < _RUNNING_MAX:
            queue, due_at = next(iter(comparisons.due.items()))
            if due_at > now:
                break
            del comparisons.due[queue]
            comparisons.running += 1
            self._calls.spawn(self._compare(comparisons, queue, _copies_to_compare(group, queue)))

    async def _compare(self, comparisons: _GroupComparisons, queue_id: QueueId, copies: set[_Revision]) -> None:
        metadata = self._context.metadata.machine
        queue = None if metadata is None else metadata.queue_by_id(queue_id)
        new_copies = copies - comparisons.compared.get(queue_id, set())
        if queue is not None:
            with suppress(*WIRE_ERRORS):
                for name, setting in sorted({(copy.subscription, copy.setting) for copy in new_copies}):
                    await _FINISH[setting](self._calls, queue, name)
                comparisons.compared[queue_id] = copies
        comparisons.running -= 1
        comparisons.unseen.append(queue_id)  # The next look schedules whatever is left.


def _copies_to_compare(group: Group, queue: QueueId) -> set[_Revision]:
    machine = machine_of(group)
    may_have_lost_entries = group.raft.term >= RECOVERY_TERMS
    may_have_lost_policy = may_have_lost_entries and levels.SUBSCRIPTION_POLICIES.at(machine.level)
    copies = set()
    for partition in machine.partitions_of(queue):
        for name, each in partition.subscriptions.items():
            if each.filter_revision or (each.filter and may_have_lost_entries):
                where = (partition.number, partition.arrival, each.start)
                copies.add(_Revision(name, "filter", *where, each.filter_revision, each.filter))
            if each.policy.revision or may_have_lost_policy:
                where = (partition.number, partition.arrival, each.start)
                copies.add(_Revision(name, "policy", *where, *each.policy))
            if each.seek_order is not None and each.seek_order.is_open:
                where = (partition.number, partition.arrival, each.start)
                copies.add(_Revision(name, "seek", *where, each.seek_order.revision, ""))
    return copies
