"""WAKE: the command that makes chosen scheduled messages or retries ready now. `administration.waking` applies it."""

from typing import NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION, MAX_WOKEN_MESSAGES
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import OFFSET_MAX, packed, packed_names, packed_ranges, read_names, unpacked
from raftq.errors import InvalidArgument, ProtocolError


class Wake(NamedTuple):
    """Make the messages in `ranges` ready, if they are delayed after `delivery_count` deliveries.

    That condition makes the command safe to repeat. Without it, a repeat that arrives after the next failure
    would skip that backoff too.
    """

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    delivery_count: int
    ranges: tuple[tuple[int, int], ...]

    @property
    def messages(self) -> int:
        return sum(stop - start for start, stop in self.ranges)


def encode_wake(command: Wake) -> bytes:
    head = packed(
        layout.WAKE_STRUCT,
        layout.WAKE,
        FORMAT_VERSION,
        len(command.ranges),
        command.queue,
        command.partition,
        command.delivery_count,
    )
    return head + packed_names(command.subscription) + packed_ranges(command.ranges)


def read_wake(header: bytes) -> Wake:
    """Decode a WAKE. Raises: ProtocolError, InvalidArgument."""
    _, _, count, queue, partition, delivery_count = unpacked(layout.WAKE_STRUCT, header)
    (_default, subscription), ranges_start = read_names(header, layout.WAKE_STRUCT.size, 1)
    if len(header) - ranges_start != count * layout.RANGE_STRUCT.size:
        raise ProtocolError(f"a WAKE claims {count} ranges in {len(header)} bytes")
    ranges = tuple(layout.RANGE_STRUCT.iter_unpack(header[ranges_start:]))
    if not all(start < stop <= OFFSET_MAX for start, stop in ranges):
        raise InvalidArgument(f"the ranges of a WAKE must not be empty, or end above {OFFSET_MAX}")
    command = Wake(QueueId(queue), PartitionNumber(partition), subscription, delivery_count, ranges)
    if command.messages > MAX_WOKEN_MESSAGES:
        raise InvalidArgument(f"a WAKE has at most {MAX_WOKEN_MESSAGES} messages")
    return command
