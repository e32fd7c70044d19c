"""CLEAN_UP: the command that drops what deleted queues and subscriptions have left in a group."""

from typing import NamedTuple

from raftq.errors import ProtocolError
from raftq.ids import QueueId
from raftq.limits import FORMAT_VERSION
from raftq.queue.commands import layout
from raftq.queue.commands.packing import packed, unpacked


class CleanUp(NamedTuple):
    """`deleted` has the first and last id of runs of queues that the metadata has deleted."""

    deleted: tuple[tuple[QueueId, QueueId], ...]


def encode_clean_up(command: CleanUp) -> bytes:
    rows = [packed(layout.QUEUES_STRUCT, *run) for run in command.deleted]
    head = packed(layout.CLEAN_UP_STRUCT, layout.CLEAN_UP, FORMAT_VERSION, len(rows))
    return b"".join((head, *rows))


def read_clean_up(header: bytes) -> CleanUp:
    _, _, count = unpacked(layout.CLEAN_UP_STRUCT, header)
    rows = header[layout.CLEAN_UP_STRUCT.size :]
    if len(rows) != count * layout.QUEUES_STRUCT.size:
        raise ProtocolError(f"a cleanup claims {count} runs of queues in {len(header)} bytes")
    return CleanUp(tuple(layout.QUEUES_STRUCT.iter_unpack(rows)))
