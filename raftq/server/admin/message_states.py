"""The `message_states` operation: which messages of a partition a subscription still holds."""

from typing import Final

from raftq.errors import Busy, InvalidArgument
from raftq.host import Group
from raftq.ids import Offset, Partition, QueueId
from raftq.queue.machine import QueueMachine
from raftq.server.admin.fan_out import check_partitions
from raftq.server.context import NodeContext
from raftq.server.routing.answering import answer_map
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.server.stats.hosted import check_available
from raftq.wire import operations as ops

PAGE_RANGES: Final = 2_000
_HELD: Final = ("ready", "delayed", "in_flight", "dead")


class MessageStatesOperation:
    """Reads the leader's applied state, and changes nothing."""

    def __init__(self, context: NodeContext, router: Router, operations: Operations) -> None:
        self._context = context
        self._router = router
        operations.register(ops.MESSAGE_STATES, self._handle)

    def _handle(self, request: Request[ops.MessageStates], fields: ops.GetMessageStates) -> None:
        queue = self._context.metadata.queue(fields["name"])
        check_partitions(queue, [fields["partition"]])
        number = Partition(fields["partition"])
        group = self._router.lead_partition(request, queue.groups[number], queue.queue, number)
        if group is not None:
            group.read(answer_map(request, lambda _: _page(group, queue.queue, fields)))


def _page(group: Group, queue: QueueId, fields: ops.GetMessageStates) -> ops.MessageStates:
    machine, number, name = group.machine, Partition(fields["partition"]), fields["subscription"]
    assert isinstance(machine, QueueMachine)
    partition = next((each for each in machine.partitions_of(queue) if each.number == number), None)
    if partition is None:
        check_available(machine, queue, [number])
        raise Busy(f"partition {number} is not open in its group yet", retry_after=0.1)
    if (subscription := partition.subscriptions.get(name)) is None:
        raise InvalidArgument(f"the queue has no subscription {name!r}")
    end = partition.next_offset
    start = min(max(fields["start"], subscription.lowest_needed()), end)
    stop = subscription.reach(start, end, partition.scheduled.waiting, PAGE_RANGES)
    stop = subscription.dead.reach(start, stop, PAGE_RANGES)
    standings = machine.standings(queue, number, Offset(start), Offset(stop))[name]
    held = [each for each in standings if each.state in _HELD]
    if len(held) > PAGE_RANGES:
        stop = held[PAGE_RANGES].start
    lead = group.raft.lead_micros()
    return {
        "ranges": [
            (each.start, each.stop, each.state, each.delivery_count, max(each.until - lead, 0))
            for each in held[:PAGE_RANGES]
        ],
        "stop": stop,
        "more": stop < end,
    }
