"""CANCEL, CANCEL_READY and SET_CURSOR: commands that cancel messages and store a reader's position."""

from collections.abc import Iterable
from typing import NamedTuple

from raftq.errors import InvalidArgument
from raftq.ids import Partition, QueueId
from raftq.queue.commands import layout
from raftq.queue.commands.origin import By, encode_named, session_prefix
from raftq.queue.commands.packing import packed, packed_ranges


class Cancel(NamedTuple):
    """Discard the messages in `ranges` that are not yet due, in all subscriptions."""

    by: By
    queue: QueueId
    partition: Partition
    ranges: tuple[tuple[int, int], ...]
    ready: bool = False
    """Also discard those that are ready or wait for a retry, if they do so in every subscription."""


class SetCursor(NamedTuple):
    """Advance a cursor to at least `offset`; None deletes it."""

    by: By
    queue: QueueId
    partition: Partition
    cursor: str
    offset: int | None


def encode_cancel(
    by: By, *, queue: QueueId, partition: Partition, offsets: Iterable[int], ready: bool = False
) -> bytes:
    ranges: list[list[int]] = []
    for offset in sorted(set(offsets)):
        if ranges and ranges[-1][1] == offset:
            ranges[-1][1] += 1
        else:
            ranges.append([offset, offset + 1])
    where = packed(layout.WHERE_STRUCT, queue, partition)
    kind = layout.CANCEL_READY if ready else layout.CANCEL
    return session_prefix(kind, by, 0, len(ranges)) + where + packed_ranges(ranges)


def encode_set_cursor(
    by: By, *, queue: QueueId, partition: Partition, cursor: str, offset: int | None
) -> bytes:
    if offset is not None and offset < 0:
        raise InvalidArgument(f"a cursor's offset must be 0 or more, not {offset}")
    where = packed(layout.CURSOR_STRUCT, queue, partition, offset is None, offset or 0)
    return encode_named(layout.SET_CURSOR, by, where, cursor)
