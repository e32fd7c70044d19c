"""The commands of a seek: ORDER_SEEK records it in partition 0, and SEEK moves the subscription in one partition."""

from typing import NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION, MAX_PARTITIONS
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.core import UNCOUNTED, MatchCount
from raftq.broker.queue.commands.packing import OFFSET_MAX, check_end, packed, packed_names, read_names, unpacked
from raftq.errors import ProtocolError


class OrderSeek(NamedTuple):
    """Record a seek. Without `targets`, record instead that every partition has begun the one of this `revision`."""

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    revision: int
    expected_start: int = 0
    """The subscription's start as the proposer saw it, so that a late command leaves a recreated one alone."""
    request: int = 0
    counts: tuple[int, int, int] = (0, 0, 0)
    """The fields of `SeekCounts`, for a client that repeats its request."""
    targets: tuple[tuple[int, int], ...] = ()
    """Each partition to move, with the offset."""


class Seek(NamedTuple):
    """Move a subscription to an offset, unless it has had the seek of this `revision` or a later one."""

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    revision: int
    expected_start: int
    target: int
    matches: MatchCount = UNCOUNTED
    """For a subscription with a filter, a bound on what it gets."""


def encode_order_seek(command: OrderSeek) -> bytes:
    where = (command.queue, command.partition, command.revision, command.expected_start)
    fields = (len(command.targets), *where, command.request, *command.counts)
    head = packed(layout.ORDER_SEEK_STRUCT, layout.ORDER_SEEK, FORMAT_VERSION, *fields)
    targets = b"".join([packed(layout.SEEK_TARGET_STRUCT, *each) for each in command.targets])
    return head + packed_names(command.subscription) + targets


def read_order_seek(header: bytes) -> OrderSeek:
    """Decode an ORDER_SEEK. Raises: ProtocolError."""
    head = layout.ORDER_SEEK_STRUCT
    _, _, count, queue, partition, revision, start, request, repeated, skipped, dead = unpacked(head, header)
    (_, name), end = read_names(header, head.size, 1)
    if count > MAX_PARTITIONS or len(header) != end + count * layout.SEEK_TARGET_STRUCT.size:
        raise ProtocolError("an ORDER_SEEK has malformed targets")
    targets = tuple(layout.SEEK_TARGET_STRUCT.iter_unpack(header[end:]))
    where = QueueId(queue), PartitionNumber(partition), name
    return OrderSeek(*where, revision, start, request, (repeated, skipped, dead), targets)


def encode_seek(command: Seek) -> bytes:
    fields = (command.queue, command.partition, command.revision, command.expected_start, command.target)
    head = packed(layout.SEEK_STRUCT, layout.SEEK, FORMAT_VERSION, *fields)
    count = b"" if command.matches == UNCOUNTED else packed(layout.MATCH_COUNT_STRUCT, *command.matches)
    return head + packed_names(command.subscription) + count


def read_seek(header: bytes) -> Seek:
    """Decode a SEEK. Raises: ProtocolError."""
    _, _, queue, partition, revision, start, target = unpacked(layout.SEEK_STRUCT, header)
    (_, name), end = read_names(header, layout.SEEK_STRUCT.size, 1)
    matches = UNCOUNTED
    if end < len(header):
        matches = MatchCount(*unpacked(layout.MATCH_COUNT_STRUCT, header, end))
        end += layout.MATCH_COUNT_STRUCT.size
    check_end(header, end)
    if target > OFFSET_MAX:
        raise ProtocolError(f"a SEEK has a target above {OFFSET_MAX}")
    return Seek(QueueId(queue), PartitionNumber(partition), name, revision, start, target, matches)
