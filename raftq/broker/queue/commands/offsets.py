"""The commands that cancel messages, and SET_CURSOR, which stores a reader's position."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from raftq.base.ids import PartitionNumber, QueueId, ranges_of_offsets
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.origin import CommandSender, encode_named, session_prefix
from raftq.broker.queue.commands.packing import packed, packed_names, packed_ranges
from raftq.errors import InvalidArgument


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
