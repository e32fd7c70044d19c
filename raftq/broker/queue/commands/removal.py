"""REMOVE_MESSAGES, FORGET_KEYS and SET_ERASURE: the commands behind `keep_last`, `delete_key` and erasure.

A group's leader proposes them without a session, and `administration.removal` applies them. None of them contains
a key, because deleting a key would otherwise store it again.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from raftq.base.endings import REMOVALS
from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION, MAX_ACK_RANGES
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import OFFSET_MAX, exactly, packed, packed_ranges, unpacked
from raftq.errors import InvalidArgument, ProtocolError


class RemoveMessages(NamedTuple):
    """The partition no longer retains the messages in `ranges`."""

    queue: QueueId
    partition: PartitionNumber
    arrival: int
    """The partition's count of moves when the leader chose the messages. Another move makes the command stale."""
    reason: str
    keep_last: int
    """The option's value that the leader assumed. Like the next two fields, it is ignored in a deletion."""
    examined_from: int
    """The offset up to which `keep_last` has been enforced (`Partition.examined_to`), as the leader assumed it."""
    examined_to: int
    """The new `Partition.examined_to`."""
    ranges: tuple[tuple[int, int], ...]


class KeyVersion(NamedTuple):
    """A key's hash, and the offset of its last message."""

    key_hash: int
    version: int


class ForgetKeys(NamedTuple):
    """The partition forgets each of these keys, unless its version has changed."""

    queue: QueueId
    partition: PartitionNumber
    arrival: int
    rows: tuple[KeyVersion, ...]


class SetErasure(NamedTuple):
    """Set the period within which erasable messages must leave the group's files; 0 is no deadline."""

    within_us: int


def encode_remove_messages(
    queue: QueueId,
    partition: PartitionNumber,
    arrival: int,
    reason: str,
    keep_last: int = 0,
    examined_from: int = 0,
    examined_to: int = 0,
    ranges: Sequence[Sequence[int]] = (),
) -> bytes:
    head = packed(
        layout.REMOVE_MESSAGES_STRUCT,
        layout.REMOVE_MESSAGES,
        FORMAT_VERSION,
        REMOVALS.index(reason),
        len(ranges),
        queue,
        partition,
        arrival,
        keep_last,
        examined_from,
        examined_to,
    )
    return head + packed_ranges(ranges)


def encode_forget_keys(
    queue: QueueId, partition: PartitionNumber, arrival: int, rows: Iterable[Sequence[int]]
) -> bytes:
    """Encode a FORGET_KEYS. Each row is a key's hash and its version."""
    packed_rows = [packed(layout.KEY_VERSION_STRUCT, *row) for row in rows]
    head = packed(
        layout.FORGET_KEYS_STRUCT, layout.FORGET_KEYS, FORMAT_VERSION, len(packed_rows), queue, partition, arrival
    )
    return b"".join((head, *packed_rows))


def encode_set_erasure(within_us: int) -> bytes:
    return packed(layout.SET_ERASURE_STRUCT, layout.SET_ERASURE, FORMAT_VERSION, within_us)


def read_remove_messages(header: bytes) -> RemoveMessages:
    """Decode a REMOVE_MESSAGES. Raises: ProtocolError, InvalidArgument."""
    head = layout.REMOVE_MESSAGES_STRUCT
    _, _, reason, count, queue, partition, arrival, keep_last, examined_from, examined_to = unpacked(head, header)
    rows = header[head.size :]
    if len(rows) != count * layout.RANGE_STRUCT.size or count > MAX_ACK_RANGES:
        raise ProtocolError(f"a removal claims {count} ranges in {len(header)} bytes")
    if reason >= len(REMOVALS):
        raise ProtocolError(f"a removal has the unknown reason {reason}; upgrade raftq")
    ranges = tuple(layout.RANGE_STRUCT.iter_unpack(rows))
    if not all(start < stop <= OFFSET_MAX for start, stop in ranges):
        raise InvalidArgument(f"a removal's ranges must not be empty, or end above {OFFSET_MAX}")
    return RemoveMessages(
        queue=QueueId(queue),
        partition=PartitionNumber(partition),
        arrival=arrival,
        reason=REMOVALS[reason],
        keep_last=keep_last,
        examined_from=examined_from,
        examined_to=examined_to,
        ranges=ranges,
    )


def read_forget_keys(header: bytes) -> ForgetKeys:
    """Decode a FORGET_KEYS. Raises: ProtocolError."""
    _, _, count, queue, partition, arrival = unpacked(layout.FORGET_KEYS_STRUCT, header)
    rows = header[layout.FORGET_KEYS_STRUCT.size :]
    if len(rows) != count * layout.KEY_VERSION_STRUCT.size or count > MAX_ACK_RANGES:
        raise ProtocolError(f"a FORGET_KEYS claims {count} keys in {len(header)} bytes")
    versions = tuple(map(KeyVersion._make, layout.KEY_VERSION_STRUCT.iter_unpack(rows)))
    return ForgetKeys(QueueId(queue), PartitionNumber(partition), arrival, versions)


def read_set_erasure(header: bytes) -> SetErasure:
    """Decode a SET_ERASURE. Raises: ProtocolError."""
    _, _, within_us = exactly(layout.SET_ERASURE_STRUCT, header)
    return SetErasure(within_us)
