"""Records which cursors belong to readers of all partitions, including partitions that are added later.

A cursor is a reader's stored position, like a committed offset in Kafka. When a queue with `retain="log"`
gains partitions, `growth.py` gives such readers a cursor in each new one.

The record is a marker: a second cursor in partition 0, which that partition's leader writes and deletes.
It travels with the partition in moves, backups and standbys.
"""

from collections.abc import Collection
from typing import Final

from xxhash import xxh3_128_hexdigest

from raftq.base.limits import MAX_CURSORS
from raftq.base.reserved_names import READS_ALL_CURSOR_PREFIX, SUBSCRIBED_CURSOR_PREFIX, is_internal_cursor
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Queue
from raftq.broker.queue.commands import SESSIONLESS, layout
from raftq.broker.queue.commands.offsets import SetCursor, encode_set_cursor
from raftq.broker.queue.commands.packing import OFFSET_MAX
from raftq.broker.queue.commands.reader import decode
from raftq.broker.server.routing.calls import NodeCalls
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
