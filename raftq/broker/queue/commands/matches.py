"""MATCH_STORED: the command with which a leader tells a filtered subscription which stored messages it wants."""

from itertools import chain, pairwise
from typing import Final, NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import OFFSET_MAX, packed, packed_names, packed_ranges, read_names, unpacked
from raftq.broker.queue.commands.set_filter import read_filter_text
from raftq.errors import InvalidArgument, ProtocolError

MAX_MATCHED_RANGES: Final = 4_096
"""The most ranges in one command."""


class MatchStored(NamedTuple):
    """Of the stored messages in [start, stop), `filter` matches those in `wanted` and `foreign`, and no others.

    That holds whenever the command is applied, so a late or repeated one does no harm.
    """

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    filter: str
    start: int
    stop: int
    wanted: tuple[tuple[int, int], ...]
    foreign: tuple[tuple[int, int], ...] = ()
    """Dead letters that have returned to another subscription."""


def encode_match_stored(command: MatchStored) -> bytes:
    head = packed(
        layout.MATCH_STORED_STRUCT,
        layout.MATCH_STORED,
        FORMAT_VERSION,
        len(command.wanted),
        len(command.foreign),
        command.queue,
        command.partition,
        command.start,
        command.stop,
    )
    ranges = packed_ranges((*command.wanted, *command.foreign))
    return head + packed_names(command.subscription) + ranges + command.filter.encode()


def read_match_stored(header: bytes) -> MatchStored:
    """Decode a MATCH_STORED. Raises: ProtocolError, InvalidArgument."""
    head = layout.MATCH_STORED_STRUCT
    _, _, wanted_count, foreign_count, queue, partition, start, stop = unpacked(head, header)
    (_default, subscription), ranges_start = read_names(header, head.size, 1)
    count = wanted_count + foreign_count
    ranges_end = ranges_start + count * layout.RANGE_STRUCT.size
    if count > MAX_MATCHED_RANGES or ranges_end > len(header):
        raise ProtocolError(f"a MATCH_STORED claims {count} ranges in {len(header)} bytes")
    text = read_filter_text(str(header[ranges_end:], "latin-1"))
    ranges = tuple(layout.RANGE_STRUCT.iter_unpack(header[ranges_start:ranges_end]))
    wanted = ranges[:wanted_count]
    foreign = ranges[wanted_count:]
    for each in wanted, foreign:
        edges = list(chain.from_iterable(each))
        is_within = start < stop <= OFFSET_MAX and (not edges or (start <= edges[0] and edges[-1] <= stop))
        if not is_within or any(low >= high for low, high in pairwise(edges)):
            raise InvalidArgument("the ranges of a MATCH_STORED must ascend without touching, within its offsets")
    return MatchStored(QueueId(queue), PartitionNumber(partition), subscription, text, start, stop, wanted, foreign)
