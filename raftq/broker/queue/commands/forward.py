"""FORWARD and SET_MISSING_TARGET: the commands with which dead letters are moved to a dead-letter queue exactly once.

The leader of the source group proposes them without a session. FORWARD binds a batch of dead letters (a
shipment) to a producer sequence number before it is sent, so that a new leader can tell whether it arrived.
"""

from collections.abc import Sequence
from typing import NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import packed, packed_names, packed_ranges, unpacked
from raftq.errors import ProtocolError


class DeadLetterShipment(NamedTuple):
    """Identifies a batch of dead letters by its destination and sequence number."""

    queue: QueueId
    partition: PartitionNumber
    sequence: int
    """The batch's sequence at the destination, under the subscription's own producer."""

    def has_arrived_before(self, following: "DeadLetterShipment") -> bool:
        """Whether the producer's sequence has moved past this batch. False if the destination has changed."""
        return self[:2] == following[:2] and self.sequence < following.sequence


class Forward(NamedTuple):
    """Resolve the shipment in flight, and start the next one."""

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    shipment: DeadLetterShipment
    """The next batch. A batch with a lower sequence at the same destination has arrived."""
    ranges: tuple[tuple[int, int], ...]
    """The offsets of the dead letters in the next batch; may be empty."""


def encode_forward(
    queue: QueueId,
    partition: PartitionNumber,
    subscription: str,
    shipment: DeadLetterShipment,
    ranges: Sequence[tuple[int, int]] = (),
) -> bytes:
    fields = (len(ranges), queue, partition, *shipment)
    head = packed(layout.FORWARD_STRUCT, layout.FORWARD, FORMAT_VERSION, *fields)
    return head + packed_names(subscription) + packed_ranges(ranges)


class SetMissingTarget(NamedTuple):
    """Record that the dead-letter queue `name` does not exist, or with "" that none is missing."""

    queue: QueueId
    partition: PartitionNumber
    name: str


def encode_missing_target(command: SetMissingTarget) -> bytes:
    head = packed(layout.TARGET_STRUCT, layout.SET_MISSING_TARGET, FORMAT_VERSION, *command[:2])
    return head + bytes((len(command.name),)) + command.name.encode()


def read_missing_target(header: bytes) -> SetMissingTarget:
    """Decode a SET_MISSING_TARGET. Raises: ProtocolError."""
    _, _, queue, partition = unpacked(layout.TARGET_STRUCT, header)
    rest = header[layout.TARGET_STRUCT.size :]
    if not rest or rest[0] != len(rest) - 1 or not rest[1:].isascii():
        raise ProtocolError("SET_MISSING_TARGET must end with a queue name and its length")
    return SetMissingTarget(QueueId(queue), PartitionNumber(partition), rest[1:].decode())
