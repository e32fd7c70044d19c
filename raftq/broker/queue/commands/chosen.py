"""SKIP and REDELIVER: the commands that change chosen messages in one subscription.

`administration.skipping` and `administration.redelivery` apply them.
"""

from typing import Final, NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import FORMAT_VERSION, MAX_CHOSEN_MESSAGES
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import OFFSET_MAX, packed, packed_names, read_names, unpacked
from raftq.errors import InvalidArgument, ProtocolError

_UNWANTED: Final = 1
_WAS_FILTERED: Final = 2


class Skip(NamedTuple):
    """Make the messages at `offsets` dead letters of one subscription."""

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    request: int
    """A random id, by which a repeat gets the first reply and changes nothing."""
    offsets: tuple[int, ...]


class Matches(NamedTuple):
    """What the leader has found in the messages' headers, which the state machine cannot read."""

    end: int
    """The partition's next offset at that time. The leader has not seen later messages."""
    filter_hash: int = 0
    """That of the subscription's filter at that time; 0 if it had none."""
    unwanted: tuple[int, ...] = ()
    """The offsets that this filter does not match."""
    were_filtered: tuple[int, ...] = ()
    """The offsets that the filter of their own time did not match."""


class Redeliver(NamedTuple):
    """Give one subscription the messages at `offsets` again."""

    queue: QueueId
    partition: PartitionNumber
    subscription: str
    request: int
    """As in `Skip`."""
    offsets: tuple[int, ...]
    matches: Matches


def encode_skip(command: Skip) -> bytes:
    return _encode(layout.SKIP, command, Matches(end=0))


def encode_redeliver(command: Redeliver) -> bytes:
    return _encode(layout.REDELIVER, command, command.matches)


def _encode(kind: int, command: Skip | Redeliver, matches: Matches) -> bytes:
    head = packed(
        layout.CHOSEN_STRUCT,
        kind,
        FORMAT_VERSION,
        len(command.offsets),
        command.queue,
        command.partition,
        command.request,
        matches.end,
        matches.filter_hash,
    )
    rows = [packed(layout.CHOSEN_ROW_STRUCT, offset, _flags(offset, matches)) for offset in command.offsets]
    return head + packed_names(command.subscription) + b"".join(rows)


def _flags(offset: int, matches: Matches) -> int:
    return _UNWANTED * (offset in matches.unwanted) | _WAS_FILTERED * (offset in matches.were_filtered)


def read_skip(header: bytes) -> Skip:
    """Decode a SKIP. Raises: ProtocolError, InvalidArgument."""
    queue, partition, subscription, request, offsets, _ = read_redeliver(header)
    return Skip(queue, partition, subscription, request, offsets)


def read_redeliver(header: bytes) -> Redeliver:
    """Decode a REDELIVER. Raises: ProtocolError, InvalidArgument."""
    _, _, count, queue, partition, request, end, filter_hash = unpacked(layout.CHOSEN_STRUCT, header)
    (_default, subscription), rows_start = read_names(header, layout.CHOSEN_STRUCT.size, 1)
    if len(header) - rows_start != count * layout.CHOSEN_ROW_STRUCT.size:
        raise ProtocolError(f"a command claims {count} offsets in {len(header)} bytes")
    rows = list(layout.CHOSEN_ROW_STRUCT.iter_unpack(header[rows_start:]))
    offsets = tuple(offset for offset, _ in rows)
    if count > MAX_CHOSEN_MESSAGES or len(set(offsets)) < count or max(offsets, default=0) >= OFFSET_MAX:
        raise InvalidArgument(f"choose at most {MAX_CHOSEN_MESSAGES} different offsets below {OFFSET_MAX}")
    matches = Matches(
        end,
        filter_hash,
        unwanted=tuple(offset for offset, flags in rows if flags & _UNWANTED),
        were_filtered=tuple(offset for offset, flags in rows if flags & _WAS_FILTERED),
    )
    return Redeliver(QueueId(queue), PartitionNumber(partition), subscription, request, offsets, matches)
