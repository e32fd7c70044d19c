"""Decides, on a group's leader, whether a log's "default" keeps the messages that `retain_seconds` has passed.

It keeps them once a receive has asked for it in any partition. A receive is recorded only in the group that
serves it (`upkeep.py`), so the state machine decides alone only if its group has the whole queue. Otherwise it
keeps the messages, and the leader asks the other groups.

Rules:

1. Only what was below the floor before the question is discarded. A receive may come right after the answer.
2. Nothing is discarded while a group does not answer, because that one may have served the receive.
"""

from dataclasses import dataclass
from typing import Final

from raftq.base import levels
from raftq.base.ids import Micros, Offset, QueueId
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WIRE_ERRORS
from raftq.broker.metadata import Queue
from raftq.broker.queue.commands.core import encode_renew_subscription
from raftq.broker.queue.commands.retention import encode_discard_unasked
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.fan_out import by_group
from raftq.log.host import Group
from raftq.log.machine import RetentionBound

_PAUSE_US_MIN: Final = SECOND
_PAUSE_US_MAX: Final = 60 * SECOND
_PAUSES_PER_RETENTION: Final = 16
"""The floor of a busy log rises in every round, and asking each time would load all its groups."""
_VISITS_PER_TICK: Final = 100


@dataclass(slots=True)
class _Visit:
    """The next look at an undecided log."""

    due_at: int
    """A monotonic time."""
    is_needed: bool = True
    """Whether the log has changed since the last answer."""
    is_running: bool = False


class UnaskedDefaults:
    """Settles the question for the logs in the groups that this node leads."""

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._calls = calls
        self._visits: dict[Group, dict[QueueId, _Visit]] = {}
        context.events.tick.listen(self._tick)
        context.events.deposed.listen(lambda group: self._visits.pop(group, None))

    def _tick(self, now: Micros) -> None:
        for group in self._context.host.groups.values():
            machine = group.machine
            if not isinstance(machine, QueueMachine):
                continue
            changed = machine.take_changed("unasked")  # Followers too, so that the changes do not accumulate.
            if not (group.leading and levels.SPARED_BACKLOGS.at(machine.level)):
                continue
            if changed is None or group not in self._visits:
                changed = machine.active_queues()
            visits = self._visits.setdefault(group, {})
            for queue in changed:
                if _undecided(group, queue):
                    visits.setdefault(queue, _Visit(now)).is_needed = True
            due = [queue for queue, visit in visits.items() if visit.due_at <= now and not visit.is_running]
            for queue in due[:_VISITS_PER_TICK]:
                self._visit(group, queue, now)

    def _visit(self, group: Group, queue_id: QueueId, now: int) -> None:
        visit = self._visits[group][queue_id]
        partitions = _undecided(group, queue_id)
        if not (visit.is_needed and partitions):
            del self._visits[group][queue_id]
            return
        pause = partitions[0].config.retain_seconds_us // _PAUSES_PER_RETENTION or _PAUSE_US_MAX
        visit.due_at = now + min(max(pause, _PAUSE_US_MIN), _PAUSE_US_MAX)
        metadata = self._context.metadata.machine
        queue = metadata.queue_by_id(queue_id) if metadata else None
        if queue is not None:
            kept = [each for each in partitions if _keeps_expired(each)]
            floors = [RetentionBound(queue_id, each.number, Offset(each.bounds.floor)) for each in kept]
            visit.is_needed = False
            visit.is_running = True
            self._calls.spawn(self._decide(group, queue, sorted(floors), visit))

    async def _decide(self, group: Group, queue: Queue, floors: list[RetentionBound], visit: _Visit) -> None:
        surveys = [
            ops.SURVEY_SUBSCRIPTION(**part, count=len(queue.groups), subscription=DEFAULT_SUBSCRIPTION)
            for part in by_group(queue)
        ]
        try:
            reports = await self._calls.gather(surveys)
            if any(report.get("is_asked_for") for report in reports):
                await self._propose(group, encode_renew_subscription(queue.queue, DEFAULT_SUBSCRIPTION))
            elif floors:
                await self._propose(group, encode_discard_unasked(floors))
        except WIRE_ERRORS:
            visit.is_needed = True
        visit.is_running = False

    async def _propose(self, group: Group, header: bytes) -> None:
        await self._calls.gather([ops.GROUP_PROPOSE(group=group.group, header=header)])


def _undecided(group: Group, queue: QueueId) -> list[Partition]:
    """Return the partitions with no record of a receive from "default", where retention makes that matter."""
    return [
        partition
        for partition in machine_of(group).partitions_of(queue)
        if partition.bounds.floor and (_keeps_expired(partition) or _may_hide_loss(partition))
    ]


def _keeps_expired(partition: Partition) -> bool:
    default = partition.unasked_default
    return default is not None and default.first_unfinished(partition.bounds.trimmed) < partition.bounds.floor


def _may_hide_loss(partition: Partition) -> bool:
    """Metrics leave out what `retain_bytes` takes from a "default" that looks unused, so no alert would fire."""
    config = partition.config
    return bool(config.retain_bytes) and config.partitions > 1 and partition.unasked_default is not None
