"""Records and reports, on a partition's leader, the offsets that a standby's promotion has skipped.

A promotion continues from the last complete checkpoint, so batches that were copied beyond it are stored but
are no part of the queue. Readers must leave them out. The subscriptions' record of those offsets ends with
the subscriptions, so the leader copies each range into a marker: a hidden cursor whose name holds the range.
"""

from functools import partial
from typing import Final

from raftq.base.batch import Header, read_header
from raftq.base.ids import Micros, Offset, PartitionNumber, QueueId
from raftq.base.limits import MAX_CURSORS
from raftq.base.wire import operations as ops
from raftq.broker.queue.administration.skipped import marker, markers, revealed_by_batches, skipped
from raftq.broker.queue.commands import SESSIONLESS
from raftq.broker.queue.commands.offsets import encode_set_cursor
from raftq.broker.queue.commands.packing import OFFSET_MAX
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.server.admin.offsets import known_queue
from raftq.broker.server.context import NodeContext, machine_of
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import open_partition
from raftq.errors import Busy, Corrupted, RaftqError
from raftq.log.host import Group

_OLD_MARKERS: Final = 16
"""This many outlast the truncation of their offsets, for jobs that read batches from data directories."""


class SkippedOffsets:
    """Writes the markers, and handles `skipped_offsets`.

    A marker is proposed as soon as its partition is open under this leader. So it precedes, in the
    log, the deletion of the last subscription that has the record.
    """

    def __init__(self, context: NodeContext) -> None:
        self._postponed: dict[tuple[Group, QueueId], None] = {}
        """The queues to look at again in the next tick."""
        self._revealed: dict[tuple[Group, QueueId, int], list[tuple[int, int]]] = {}
        """By partition, the ranges known only from batches. They are hidden even before their markers commit."""
        self._unreadable: set[tuple[Group, QueueId, int]] = set()
        """The partitions whose batches could not be examined. Clients would keep an incomplete response."""
        context.events.led.listen(self._led)
        context.events.tick.listen(self._tick)

    @serves(ops.SKIPPED_OFFSETS)
    async def _report(self, call: ServerCall, fields: ops.GetSkipped) -> ops.Skipped:
        known_queue(call, fields)
        if (call.group, *call.partition) in self._unreadable:
            raise Busy(f"the skipped offsets of {fields['name']!r} cannot be read now; retry")
        return {"ranges": list(self.of(call.group, open_partition(call.machine, *call.partition)))}

    def of(self, group: Group, partition: Partition) -> RangeSet:
        """All skipped offsets of a partition that this node leads."""
        revealed = self._revealed.get((group, partition.queue, partition.number), ())
        return union((*skipped(partition), *revealed))

    def has_none(self, group: Group, queue: QueueId, number: PartitionNumber) -> bool:
        """Whether a partition that this node leads is known to have no skipped offsets."""
        partition = machine_of(group).partition_state(queue, number)
        if partition is None or (group, queue, number) in self._unreadable:
            return False
        # `arrival` is 0 in a partition that was created here, and not moved or copied in.
        return not partition.arrival or not self.of(group, partition)

    def _led(self, group: Group) -> None:
        if isinstance(group.machine, QueueMachine):
            for queue in dict.fromkeys(each.queue for each in group.machine.moved()):
                self.record(group, queue)

    def _tick(self, _now: Micros) -> None:
        postponed, self._postponed = self._postponed, {}
        postponed |= dict.fromkeys((group, queue) for group, queue, _ in self._revealed)
        self._revealed = {}
        self._unreadable = set()
        for group, queue in postponed:
            if group.leading and not group.stopped:
                self.record(group, queue)

    def record(self, group: Group, queue: QueueId) -> None:
        """Propose the markers that the queue's partitions lack."""
        done = partial(self._proposed, group, queue)
        for partition in machine_of(group).partitions_of(queue):
            try:
                revealed = _without_record(group, partition)
            except Corrupted, OSError:
                revealed = []
                self._postponed[group, queue] = None
                self._unreadable.add((group, queue, partition.number))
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

    def batch_at(offset: int) -> tuple[int, Header] | None:
        where = (partition.queue, partition.number)
        found = group.log.batches(*where, Offset(offset), Offset(offset + 1), 1)
        return (found[0].base_offset, read_header(found[0].data)) if found else None

    return revealed_by_batches(partition, batch_at)


def _commands(partition: Partition, unmarked: list[tuple[int, int]]) -> list[bytes]:
    """The commands that write markers for these ranges, and delete those that are no longer needed."""
    encode = partial(encode_set_cursor, SESSIONLESS, queue=partition.queue, partition=partition.number)
    # A marker is no longer needed once the log is truncated past its offsets. The newest stay anyway.
    truncated = [(start, stop) for start, stop in markers(partition) if stop <= partition.bounds.released]
    outdated = truncated[:-_OLD_MARKERS]
    deletions = [encode(cursor=marker(start, stop), offset=None) for start, stop in outdated]
    additions = [encode(cursor=marker(start, stop), offset=OFFSET_MAX) for start, stop in unmarked]
    return deletions + additions
