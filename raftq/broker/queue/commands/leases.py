"""LEASE and SETTLE_LEASES: the commands for leases, which are deliveries of one message without a session.

They serve callers without a lasting connection, such as HTTP and SQS clients. `consuming.leases` applies them.
"""

from typing import Final, NamedTuple

from raftq.base.ids import QueueId
from raftq.base.limits import FORMAT_VERSION, MAX_LEASES, VISIBILITY_US_MAX
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import OFFSET_MAX, check_end, packed, packed_names, read_names, unpacked
from raftq.errors import InvalidArgument, ProtocolError

QUEUE_VISIBILITY: Final = -1
"""As the visibility of a LEASE: use the queue's setting."""
ACK: Final = -1
PURGE: Final = -2


class TakeLeases(NamedTuple):
    """Deliver messages, each in a delivery of its own."""

    queue: QueueId
    subscription: str
    max_messages: int
    visibility_us: int
    request_id: bytes
    """16 bytes. A retry gets the same deliveries."""
    key: bytes
    """16 random bytes that become the group's key for signing receipt handles, if it has none."""


class LeaseChange(NamedTuple):
    """What to do with one lease: `action` is ACK, PURGE, or the new visibility timeout in microseconds."""

    partition: int
    delivery: int
    offset: int
    action: int


class SettleLeases(NamedTuple):
    """End leases or move their deadlines."""

    queue: QueueId
    subscription: str
    changes: tuple[LeaseChange, ...]


def encode_take(command: TakeLeases) -> bytes:
    head = packed(layout.LEASE_STRUCT, layout.LEASE, FORMAT_VERSION, command.queue, *command[2:])
    return head + packed_names(command.subscription)


def read_take(header: bytes) -> TakeLeases:
    """Decode a LEASE. Raises: ProtocolError, InvalidArgument."""
    _, _, queue, count, visibility, request_id, key = unpacked(layout.LEASE_STRUCT, header)
    (_, name), end = read_names(header, layout.LEASE_STRUCT.size, 1)
    check_end(header, end)
    if not (1 <= count <= MAX_LEASES and QUEUE_VISIBILITY <= visibility <= VISIBILITY_US_MAX):
        raise InvalidArgument(f"cannot lease {count} messages for {visibility} microseconds")
    return TakeLeases(queue, name, count, visibility, request_id, key)


def encode_settle(command: SettleLeases) -> bytes:
    queue, subscription, changes = command
    head = packed(layout.LEASES_STRUCT, layout.SETTLE_LEASES, FORMAT_VERSION, len(changes), queue)
    rows = [packed(layout.LEASE_CHANGE_STRUCT, *change) for change in changes]
    return b"".join((head, packed_names(subscription), *rows))


def read_settle(header: bytes) -> SettleLeases:
    """Decode a SETTLE_LEASES. Raises: ProtocolError, InvalidArgument."""
    _, _, count, queue = unpacked(layout.LEASES_STRUCT, header)
    (_, name), end = read_names(header, layout.LEASES_STRUCT.size, 1)
    if count > MAX_LEASES or len(header) - end != count * layout.LEASE_CHANGE_STRUCT.size:
        raise ProtocolError(f"a command claims {count} leases in {len(header)} bytes")
    changes = tuple(map(LeaseChange._make, layout.LEASE_CHANGE_STRUCT.iter_unpack(header[end:])))
    for change in changes:
        if change.offset >= OFFSET_MAX or not PURGE <= change.action <= VISIBILITY_US_MAX:
            raise InvalidArgument(f"a lease's offset or visibility is out of range: {change}")
    return SettleLeases(queue, name, changes)
