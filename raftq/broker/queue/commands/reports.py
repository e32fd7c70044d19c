"""ANNOUNCE_DEATH and REPORT_DEATHS: the commands that record which dead letters their consumers have dealt with."""

from typing import NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import OFFSET_MAX, check_end, exactly, packed, unpacked
from raftq.errors import InvalidArgument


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
