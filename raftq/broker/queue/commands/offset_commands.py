"""The commands that name chosen offsets of a partition.

CANCEL and its variants, WAKE, SKIP and REDELIVER change the messages there, and `administration.chosen_messages`
applies them. SET_CURSOR stores an offset as a reader's position.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from raftq.base.ids import PartitionNumber, QueueId, ranges_of_offsets
from raftq.base.limits import FORMAT_VERSION, MAX_CHOSEN_MESSAGES, MAX_WOKEN_MESSAGES
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.layout import (
    OFFSET_MAX,
    CommandSender,
    encode_named,
    packed,
    packed_names,
    packed_ranges,
    read_names,
    session_prefix,
    unpacked,
)
from raftq.errors import InvalidArgument, ProtocolError

_UNWANTED: Final = 1
_WAS_FILTERED: Final = 2


class Cancel(NamedTuple):
    """Discard the messages in `ranges` that are not yet due, in all subscriptions."""

    by: CommandSender
    queue: QueueId
    partition: PartitionNumber
    ranges: tuple[tuple[int, int], ...]
    ready: bool = False
    """Also discard those that are ready or wait for a retry, if they do so in every subscription."""
    names: tuple[str, ...] = ()
    """The subscriptions against whose filters the leader has matched the messages."""
    masks: tuple[int, ...] = ()
    """One for each range. Bit i is clear if the filter of `names[i]` does not want it."""

    def ranges_for(self, subscription: str) -> Sequence[tuple[int, int]]:
        """The ranges, without those that this subscription is known to have filtered."""
        if subscription not in self.names:
            return self.ranges
        bit = 1 << self.names.index(subscription)
        return [part for part, mask in zip(self.ranges, self.masks, strict=True) if mask & bit]


class SetCursor(NamedTuple):
    """Advance a cursor to at least `offset`; None deletes it."""

    by: CommandSender
    queue: QueueId
    partition: PartitionNumber
    cursor: str
    offset: int | None


def encode_cancel(
    by: CommandSender, *, queue: QueueId, partition: PartitionNumber, offsets: Iterable[int], ready: bool = False
) -> bytes:
    ranges = ranges_of_offsets(offsets)
    where = packed(layout.WHERE_STRUCT, queue, partition)
    kind = layout.CANCEL_READY if ready else layout.CANCEL
    return session_prefix(kind, by, 0, len(ranges)) + where + packed_ranges(ranges)


def mask_bytes(names: int) -> int:
    return (names + 7) // 8


def encode_cancel_filtered(
    by: CommandSender, *, queue: QueueId, partition: PartitionNumber, names: Sequence[str], masks: Mapping[int, int]
) -> bytes:
    """Encode a CANCEL_FILTERED. `masks` has a mask for each offset to cancel, as in `Cancel`."""
    starts = sorted(offset for offset, mask in masks.items() if masks.get(offset - 1) != mask)
    stops = sorted(offset + 1 for offset, mask in masks.items() if masks.get(offset + 1) != mask)
    width = mask_bytes(len(names))
    return (
        session_prefix(layout.CANCEL_FILTERED, by, len(names), len(starts))
        + packed(layout.WHERE_STRUCT, queue, partition)
        + packed_ranges(zip(starts, stops, strict=True))
        + packed_names(*names)
        + b"".join(masks[start].to_bytes(width, "little") for start in starts)
    )


def encode_set_cursor(
    by: CommandSender, *, queue: QueueId, partition: PartitionNumber, cursor: str, offset: int | None
) -> bytes:
    if offset is not None and offset < 0:
        raise InvalidArgument(f"a cursor's offset must be 0 or more, not {offset}")
    where = packed(layout.CURSOR_STRUCT, queue, partition, offset is None, offset or 0)
    return encode_named(layout.SET_CURSOR, by, where, cursor)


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
