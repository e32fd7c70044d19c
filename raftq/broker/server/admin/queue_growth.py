"""Adds partitions to a queue. The metadata leader drives this, and any successor resumes it.

1. `GrowQueue` places the new partitions, hidden from clients, and raises the count in the configuration.
2. Once an existing partition has that configuration, it refuses queue-wide operations that were
   planned with the old count (`check_count`), so no subscription can miss a new partition.
3. Each new partition is created with the confirmed subscriptions of the existing ones, in one command, and
   then gets their mirrors' retention holds. With `retain="log"`, it also gets the cursors
   of readers of all partitions, at offset 0. Otherwise a trim, a deletion and the reported lag would overlook
   what those have yet to read.
4. `PartitionsAdded` makes them visible.

A cursor is a reader's stored position, like a committed offset in Kafka. That it belongs to a reader of all partitions
is recorded in a marker: a second cursor in partition 0, which that partition's leader writes and deletes. The marker
travels with the partition in moves, backups and standbys.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Final

from xxhash import xxh3_128_hexdigest

from raftq.base.filters.revisions import newest_of_each
from raftq.base.ids import METADATA_GROUP, Micros, PartitionNumber, QueueId
from raftq.base.limits import MAX_CURSORS
from raftq.base.queue_options import SubscriptionSpec
from raftq.base.reserved_names import READS_ALL_CURSOR_PREFIX, SUBSCRIBED_CURSOR_PREFIX, is_internal_cursor
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WIRE_ERRORS
from raftq.broker.metadata import Queue
from raftq.broker.metadata.commands import PartitionsAdded
from raftq.broker.queue.commands import SESSIONLESS, layout
from raftq.broker.queue.commands.core import encode_add_partition
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.commands.layout import OFFSET_MAX
from raftq.broker.queue.commands.offset_commands import SetCursor, encode_set_cursor
from raftq.broker.queue.commands.recovery_commands import at_floor
from raftq.broker.queue.commands.retention_commands import SetHold, encode_set_hold
from raftq.broker.queue.config import QueueConfig
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.node_calls import NodeCalls, by_group
from raftq.broker.server.routing.router import Router
from raftq.broker.server.routing.server_call import ServerCall

_NEARLY_FULL: Final = MAX_CURSORS - 16
"""At this many cursors, a new one replaces one of raftq's own, which must not lock readers out."""


def is_reading_all(queue_name: str, cursor: str, cursors: Collection[str]) -> bool:
    """Whether this one of partition 0's cursors belongs to a reader of all partitions.

    Without room for every marker, any may. Leaving one out would let a trim take what its reader has yet to read.
    """
    if len(cursors) < _NEARLY_FULL:
        return _marker(cursor) in cursors
    return not is_internal_cursor(queue=queue_name, cursor=cursor)


async def cursors_of_all_readers(cluster: NodeCalls, queue: Queue) -> list[str]:
    """Fetch the marked cursors from partition 0's leader. Raises: WireError."""
    request = ops.GROUP_CURSORS(group=queue.groups[0], queue=queue.queue, partitions=[0])
    [reply] = await cluster.gather([request])
    return reply.get("reading_all", [])


def cursor_command(header: bytes) -> SetCursor | None:
    """The command, if it commits or drops a cursor in partition 0. Raises: RaftqError."""
    if not header or header[0] != layout.SET_CURSOR:
        return None
    command = decode(header)
    assert isinstance(command, SetCursor)
    return command if command.partition == 0 else None


def concerns_markers(call: ServerCall, command: SetCursor, *, reads_all: bool) -> bool:
    """Whether the command may have to write or delete a marker. One that only advances a cursor does not."""
    cursors = _cursors(call, command)
    if command.offset is None or command.cursor not in cursors:
        return True
    return reads_all and _marker(command.cursor) not in cursors and len(cursors) < _NEARLY_FULL


async def apply_with_marker(call: ServerCall, command: SetCursor, *, reads_all: bool) -> None:
    """Commit or drop a cursor of partition 0, one at a time for each queue. Raises: RaftqError."""
    marker = _marker(command.cursor)
    cursors = _cursors(call, command)
    is_drop = command.offset is None
    is_new = not is_drop and command.cursor not in cursors
    # A drop deletes the marker first, so that an interrupted one leaves none behind. Stored data
    # may have one all the same, and a new cursor of that name must not inherit it.
    if marker in cursors and (is_drop or is_new):
        await _set(call, command, marker, None)
    elif is_new and len(cursors) >= _NEARLY_FULL:
        await _make_room(call, command, cursors)
    await _set(call, command, command.cursor, command.offset)
    cursors = _cursors(call, command)
    if reads_all and marker not in cursors and len(cursors) < _NEARLY_FULL:
        await _set(call, command, marker, OFFSET_MAX)


async def _make_room(call: ServerCall, command: SetCursor, cursors: Collection[str]) -> None:
    """Free a slot for a reader's cursor by deleting the least needed of raftq's own cursors, if there is one.

    That is a marker whose cursor is gone, or else a federation's note of a
    subscription, which only helps while a cluster is down. A marker in use protects messages, so it goes last.
    """
    readers = [name for name in cursors if _marker(name) in cursors]
    in_use = set(map(_marker, readers))
    orphans = [each for each in cursors if each.startswith(READS_ALL_CURSOR_PREFIX) and each not in in_use]
    notes = [each for each in cursors if each.startswith(SUBSCRIBED_CURSOR_PREFIX)]
    expendable = orphans + notes
    if expendable:
        await _set(call, command, expendable[0], None)
    elif readers:
        await _set(call, command, _marker(readers[-1]), None)


def _marker(cursor: str) -> str:
    """Return the name of a cursor's marker. It has a hash, as the name itself may be too long for a prefix."""
    return READS_ALL_CURSOR_PREFIX + xxh3_128_hexdigest(cursor.encode())


def _cursors(call: ServerCall, command: SetCursor) -> Collection[str]:
    partition = call.machine.partition_state(command.queue, command.partition)
    return () if partition is None else partition.cursors


async def _set(call: ServerCall, command: SetCursor, name: str, offset: int | None) -> None:
    header = encode_set_cursor(
        SESSIONLESS, queue=command.queue, partition=command.partition, cursor=name, offset=offset
    )
    await call.propose(header)


class QueueGrowth:
    """Runs steps 3 and 4 where they are due. Each tick retries those that have failed."""

    def __init__(self, context: NodeContext, router: Router, cluster: NodeCalls) -> None:
        self._context = context
        self._router = router
        self._cluster = cluster
        self._running: set[QueueId] = set()
        context.events.tick.listen(self._resume)

    def _resume(self, _now: Micros) -> None:
        metadata = self._context.metadata.machine
        if metadata is None or self._router.leading(METADATA_GROUP) is None:
            return
        for queue in metadata.growing_queues():
            # `reported` has the version that each existing partition has applied.
            if queue.queue not in self._running and min(queue.reported) == queue.version:
                self._running.add(queue.queue)
                self._cluster.spawn(self._grow(queue))

    async def _grow(self, queue: Queue) -> None:
        with suppress(*WIRE_ERRORS):
            cursors = await self._inherited_cursors(queue)
            await _add_partitions(self._cluster, queue, cursors, self._router.metadata().floor_of(queue.queue))
        self._running.discard(queue.queue)

    async def _inherited_cursors(self, queue: Queue) -> list[str]:
        """Return the cursors that new partitions start with. A standby gets its cursors from its primary."""
        if queue.config.get("retain") != "log" or queue.queue in self._context.metadata.standbys:
            return []
        return await cursors_of_all_readers(self._cluster, queue)


async def _add_partitions(cluster: NodeCalls, queue: Queue, cursors: list[str], floor: int) -> None:
    replies = await cluster.gather([ops.GROUP_SUBSCRIPTIONS(**part) for part in by_group(queue)])
    subscriptions = newest_of_each(SubscriptionSpec.of_row(row) for reply in replies for row in reply["subscriptions"])
    targets = dict(pair for reply in replies for pair in reply.get("holds", ()))
    config = QueueConfig.from_map(queue.config)
    creations = []
    positions = []
    # `adding` has the group of each new partition.
    for at, group in enumerate(queue.adding, len(queue.groups)):
        new = (queue.queue, PartitionNumber(at))
        header = at_floor(floor, encode_add_partition(*new, queue.version, config, subscriptions))
        creations.append(ops.GROUP_PROPOSE(group=group, header=header))
        for name, target in targets.items():
            header = encode_set_hold(SetHold(*new, name, 0, target))
            positions.append(ops.GROUP_PROPOSE(group=group, header=header))
        for name in cursors:
            header = encode_set_cursor(
                SESSIONLESS, queue=queue.queue, partition=PartitionNumber(at), cursor=name, offset=0
            )
            positions.append(ops.GROUP_PROPOSE(group=group, header=header))
    await cluster.gather(creations)
    await cluster.gather(positions)
    await cluster.propose(PartitionsAdded(queue.queue, queue.version))
