"""The node's budget for network buffers, `--buffer-memory`.

Half of it is for requests that are being read or served (`requests.py`), and half for responses that
are being built or sent (`responses.py`). With a single pool, a flood of sends would take the memory
that consumers need to shrink the backlog.

Raft messages, acks and status calls take nothing from the budget, so they never wait for it.
"""

from asyncio import AbstractEventLoop
from collections.abc import Callable
from typing import Final

from raftq.base.limits import MIB
from raftq.base.text.parsing import Size, parse_size
from raftq.broker.server.buffers.requests import RequestMemory
from raftq.broker.server.buffers.responses import ResponseMemory
from raftq.errors import InvalidArgument

BUFFER_BYTES_DEFAULT: Final = 256 * MIB
BUFFER_BYTES_MIN: Final = 1 * MIB
_BUFFER_BYTES_MAX: Final = 1024 * 1024 * MIB


def read_buffer_memory(given: Size | None, container_bytes: int | None) -> int:
    """The budget in bytes: by default a quarter of the container's memory limit, and at most 256 MiB.

    Raises: InvalidArgument.
    """
    if given is None:
        quarter = BUFFER_BYTES_DEFAULT if container_bytes is None else container_bytes // 4
        return max(min(quarter, BUFFER_BYTES_DEFAULT), BUFFER_BYTES_MIN)
    size = parse_size(given, "buffer_memory")
    if not BUFFER_BYTES_MIN <= size <= _BUFFER_BYTES_MAX:
        raise InvalidArgument(f"buffer_memory must be 1 MiB to 1 TiB, like 128MiB, not {given!r}")
    if container_bytes is not None and size >= container_bytes:
        raise InvalidArgument(
            f"buffer_memory {given!r} leaves nothing of the container's memory limit of "
            f"{container_bytes // MIB} MiB; leave it out to use a quarter of that"
        )
    return size


class BufferBudget:
    """Both halves of one node's budget."""

    def __init__(self, node: str, limit: int, loop: AbstractEventLoop, now: Callable[[], int]) -> None:
        self.requests = RequestMemory(node, limit // 2, now)
        self.responses = ResponseMemory(node, limit // 2, loop)
