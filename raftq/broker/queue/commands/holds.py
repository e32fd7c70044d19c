"""SET_HOLD: the command with which a mirror keeps messages on disk until it has copied them (a retention hold)."""

from typing import NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import OFFSET_MAX, check_end, packed, packed_names, read_names, unpacked
from raftq.broker.queue.config import check_subscription_name
from raftq.errors import InvalidArgument


class SetHold(NamedTuple):
    """Keep the messages from `offset` on; None removes the hold. `target` is a note for operators."""

    queue: QueueId
    partition: PartitionNumber
    name: str
    offset: int | None
    target: str = ""


def encode_set_hold(command: SetHold) -> bytes:
    queue, partition, name, offset, target = command
    fields = (offset is None, queue, partition, offset or 0)
    head = packed(layout.HOLD_STRUCT, layout.SET_HOLD, FORMAT_VERSION, *fields)
    return head + packed_names(name, target)


def read_set_hold(header: bytes) -> SetHold:
    """Decode a SET_HOLD. Raises: ProtocolError, InvalidArgument."""
    _, _, removes, queue, partition, offset = unpacked(layout.HOLD_STRUCT, header)
    (_, name, target), end = read_names(header, layout.HOLD_STRUCT.size, 2)
    check_end(header, end)
    if removes > 1 or offset > OFFSET_MAX:
        raise InvalidArgument(f"a hold must be removed or set to at most {OFFSET_MAX}")
    name = check_subscription_name(name)
    return SetHold(QueueId(queue), PartitionNumber(partition), name, None if removes else offset, target)
