"""What a leader does about the offsets that a promotion has skipped: it records and reports them."""

from functools import partial
from itertools import islice
from typing import Final

from raftq.batch import EXPIRE, read_header
from raftq.errors import Corrupted, RaftqError
from raftq.host import Group
from raftq.ids import Micros, Offset, QueueId
from raftq.limits import MAX_CURSORS
from raftq.queue.administration.skipped import marker, markers, skipped, unexplained
from raftq.queue.commands import SESSIONLESS
from raftq.queue.commands.offsets import encode_set_cursor
from raftq.queue.commands.packing import OFFSET_MAX
from raftq.queue.machine import QueueMachine
from raftq.queue.state.partition import Partition
from raftq.queue.structures.ranges import RangeSet, union
from raftq.server.admin.offsets import known_queue
from raftq.server.context import NodeContext, machine_of
from raftq.server.routing.dispatcher import serves
from raftq.server.routing.server_call import ServerCall
from raftq.server.stats.hosted import open_partition
from raftq.wire import operations as ops

_EXAMINED_RANGES: Final = 64
"""Each costs two reads when a leadership begins. A log with more has messages with their own time to live."""
_OLD_MARKERS: Final = 16
"""This many outlast the release of their offsets, for jobs that read batches from data directories."""


class SkippedOffsets:
    """Writes the markers, and handles `skipped_offsets`.

    A marker is proposed as soon as its partition is open under this leader. So it precedes, in the
    log, the deletion of the last subscription that has the record.
    """

    def __init__(self, context: NodeContext) -> None:
        self._postponed: dict[tuple[Group, QueueId], None] = {}
        """The queues to look at again in the next tick."""
        self._revealed: dict[tuple[Group, QueueId, int], list[tuple[int, int]]] = {}
        """By partition, the ranges that only batches have revealed. Readers must not see them before their markers commit."""
        context.events.led.listen(self._led)
        context.events.tick.listen(self._tick)

    @serves(ops.SKIPPED_OFFSETS)
    async def _report(self, call: ServerCall, fields: ops.GetSkipped) -> ops.Skipped:
        known_queue(call, fields)
        return {"ranges": list(self.of(call.group, open_partition(call.machine, *call.partition)))}

    def of(self, group: Group, partition: Partition) -> RangeSet:
        """All skipped offsets of a partition that this node leads."""
        revealed = self._revealed.get((group, partition.queue, partition.number), ())
        return union((*skipped(partition), *revealed))

    def _led(self, group: Group) -> None:
        if isinstance(group.machine, QueueMachine):
            for queue in dict.fromkeys(each.queue for each in group.machine.moved()):
                self.record(group, queue)

    def _tick(self, _now: Micros) -> None:
        postponed, self._postponed = self._postponed, {}
        postponed |= dict.fromkeys((group, queue) for group, queue, _ in self._revealed)
        self._revealed = {}
        for group, queue in postponed:
            if group.leading and not group.stopped:
                self.record(group, queue)

    def record(self, group: Group, queue: QueueId) -> None:
        """Propose the markers that the queue's partitions lack."""
        done = partial(self._proposed, group, queue)
        for partition in machine_of(group).partitions_of(queue):
            try:
                revealed = _without_record(group, partition)
            except (Corrupted, OSError):
                revealed, self._postponed[group, queue] = [], None
            if revealed:
                self._revealed[group, queue, partition.number] = revealed
            unmarked = _unmarked(partition) + revealed
            if unmarked and len(partition.cursors) >= MAX_CURSORS:
                self._postponed[group, queue] = None
            elif unmarked:
                for header in _commands(partition, unmarked):
                    group.propose(header, b"", done, reserve=True)

    def _proposed(self, group: Group, queue: QueueId, reply: object, _position: object) -> None:
        if isinstance(reply, RaftqError):
            self._postponed[group, queue] = None


def _unmarked(partition: Partition) -> list[tuple[int, int]]:
    marked = union(markers(partition))
    return [part for each in skipped(partition) for part in marked.missing(*each)]


def _without_record(group: Group, partition: Partition) -> list[tuple[int, int]]:
    """The skipped ranges that only their batches reveal. Raises: Corrupted, OSError."""

    def may_expire(start: int, stop: int) -> bool:
        where = (partition.queue, partition.number)
        found = group.log.batches(*where, Offset(start), Offset(stop), 1)
        headers = [read_header(each.data) for each in found]
        return any(each.ttl or each.flags & EXPIRE for each in headers)

    return [
        (start, stop)
        for start, stop in islice(unexplained(partition, 0), _EXAMINED_RANGES)
        if not may_expire(start, stop) and not may_expire(stop - 1, stop)
    ]


def _commands(partition: Partition, unmarked: list[tuple[int, int]]) -> list[bytes]:
    """A marker stands at the highest offset, so that no released node takes it for a reader that lags."""
    encode = partial(
        encode_set_cursor, SESSIONLESS, queue=partition.queue, partition=partition.number
    )
    released = [(start, stop) for start, stop in markers(partition) if stop <= partition.released]
    return [
        *(encode(cursor=marker(*each), offset=None) for each in released[:-_OLD_MARKERS]),
        *(encode(cursor=marker(*each), offset=OFFSET_MAX) for each in unmarked),
    ]
