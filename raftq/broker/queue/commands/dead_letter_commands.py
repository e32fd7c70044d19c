"""The commands that forward dead letters, or record that they were dealt with.

With FORWARD and SET_MISSING_TARGET, dead letters are moved to a dead-letter queue exactly once.
The leader of the source group proposes them without a session. FORWARD binds a batch of dead letters (a
shipment) to a producer sequence number before it is sent, so that a new leader can tell whether it arrived.

ANNOUNCE_DEATH and REPORT_DEATHS record which dead letters their consumers have dealt with.
"""

from collections.abc import Sequence
from typing import NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.layout import (
    OFFSET_MAX,
    check_end,
    exactly,
    packed,
    packed_names,
    packed_ranges,
    unpacked,
)
from raftq.errors import InvalidArgument, ProtocolError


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


class AnnounceDeath(NamedTuple):
    """The consumer of this message has reported its death ahead of the nack."""

    queue: QueueId
    partition: PartitionNumber
    offset: int


class ListedDeath(NamedTuple):
    """A dead letter that a consumer has looked at. `died_at` tells it from a later death of the same message."""

    offset: int
    died_at: int
    is_reported: bool


class ReportDeaths(NamedTuple):
    """`deaths` were the only unreported ones among the offsets [start, stop).

    `source` is the queue that has forwarded them to this partition, or 0 for the partition's own dead letters.
    """

    queue: QueueId
    partition: PartitionNumber
    source: QueueId
    start: int
    stop: int
    deaths: tuple[ListedDeath, ...]


def encode_announce_death(command: AnnounceDeath) -> bytes:
    return packed(layout.ANNOUNCE_STRUCT, layout.ANNOUNCE_DEATH, FORMAT_VERSION, *command)


def read_announce_death(header: bytes) -> AnnounceDeath:
    """Decode an ANNOUNCE_DEATH. Raises: ProtocolError, InvalidArgument."""
    _, _, queue, partition, offset = exactly(layout.ANNOUNCE_STRUCT, header)
    if offset >= OFFSET_MAX:
        raise InvalidArgument(f"an offset must be below {OFFSET_MAX}")
    return AnnounceDeath(QueueId(queue), PartitionNumber(partition), offset)


def encode_report_deaths(command: ReportDeaths) -> bytes:
    queue, partition, source, start, stop, deaths = command
    fields = (len(deaths), queue, partition, source, start, stop)
    head = packed(layout.REPORT_STRUCT, layout.REPORT_DEATHS, FORMAT_VERSION, *fields)
    return head + b"".join(packed(layout.REPORT_ROW_STRUCT, *each) for each in deaths)


def read_report_deaths(header: bytes) -> ReportDeaths:
    """Decode a REPORT_DEATHS. Raises: ProtocolError, InvalidArgument."""
    _, _, count, queue, partition, source, start, stop = unpacked(layout.REPORT_STRUCT, header)
    row = layout.REPORT_ROW_STRUCT
    end = layout.REPORT_STRUCT.size + count * row.size
    rows = [unpacked(row, header, at) for at in range(layout.REPORT_STRUCT.size, end, row.size)]
    check_end(header, end)
    if not start < stop <= OFFSET_MAX or any(not start <= offset < stop or flag > 1 for offset, _, flag in rows):
        raise InvalidArgument("the deaths of a report must be within its range of offsets")
    deaths = tuple(ListedDeath(offset, died_at, bool(flag)) for offset, died_at, flag in rows)
    return ReportDeaths(QueueId(queue), PartitionNumber(partition), QueueId(source), start, stop, deaths)
