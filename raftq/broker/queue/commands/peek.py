"""Reads a few fields of commands that are already validated, without decoding them.

The leader uses this where a full decode of every ack or nack would cost too much.
"""

from collections.abc import Iterable
from typing import Final

from raftq.base.ids import QueueId, SessionId
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.origin import CommandSender
from raftq.log.machine import Buffer

_ACKING: Final = frozenset((layout.ACK, layout.COMMIT))
_ITEMS_MAX: Final = 64


def acked_queues(commands: Iterable[tuple[bytes, Buffer]]) -> dict[QueueId, int]:
    """The number of messages that the commands acknowledge, by queue.

    Only the first ranges of each command are counted.
    """
    acked: dict[QueueId, int] = {}
    begin = layout.BY_STRUCT.size
    for header in [header for header, _ in commands if header[0] in _ACKING]:
        count = min(layout.BY_STRUCT.unpack_from(header)[3], _ITEMS_MAX)
        items = header[begin : begin + count * layout.ITEM_STRUCT.size]
        for queue, _, _, _, start, stop in layout.ITEM_STRUCT.iter_unpack(items):
            acked[queue] = acked.get(queue, 0) + stop - start
    return acked


def sender(header: bytes) -> CommandSender:
    """The session and number of a session command."""
    session, attachment, number, wanted = layout.BY_STRUCT.unpack_from(header)[4:]
    return CommandSender(SessionId(session), attachment, number, wanted)


def nacked_messages(header: bytes) -> int:
    """The number of messages in the ranges of a NACK."""
    begin = layout.BY_STRUCT.size + layout.NACK_STRUCT.size
    end = begin + layout.BY_STRUCT.unpack_from(header)[3] * layout.ITEM_STRUCT.size
    items = layout.ITEM_STRUCT.iter_unpack(header[begin:end])
    return sum([max(stop - start, 0) for _, _, _, _, start, stop in items])
