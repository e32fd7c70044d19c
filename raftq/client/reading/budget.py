"""Lets a process that serves many users, such as a gateway, bound the memory of one user's reads.

The writer chooses the size of a batch, and the length of a key's history.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from typing import Final

from raftq.base.batch import unpacked_bytes
from raftq.base.limits import KIB, MIB
from raftq.base.variables import ContextAssignment
from raftq.base.wire.reading import BatchesReply
from raftq.client.message import BaseMessage, detach
from raftq.errors import Busy, MessageTooLarge, ProtocolError

_LARGE_BYTES: Final = MIB + 256 * KIB
"""A message of the default maximum size, with its headers, is smaller."""
_MESSAGE_BYTES: Final = 500
"""The memory of a message apart from its body."""


class ReadAllowance:
    """The bounds of the reads for one piece of work, such as a page.

    Whoever holds `large_room` has the memory for large batches. The work keeps it until its `end`.
    """

    def __init__(self, large_room: asyncio.Lock, *, wait_seconds: float, history_bytes_max: int) -> None:
        self.history_bytes_max = history_bytes_max
        self._large_room = large_room
        self._wait_seconds = wait_seconds
        self._has_large_room = False
        self._has_ended = False
        self._turn = asyncio.Lock()

    def applied(self) -> AbstractContextManager[object]:
        """Bound the reads of every client within a block."""
        return ContextAssignment(read_allowance, self)

    def end(self) -> None:
        """Release the memory for large batches."""
        self._has_ended = True
        if self._has_large_room:
            self._has_large_room = False
            self._large_room.release()

    async def make_large_room(self) -> None:
        """Wait for the memory for large batches. Raises: Busy."""
        async with self._turn:
            if self._has_large_room:
                return
            try:
                async with asyncio.timeout(self._wait_seconds):
                    await self._large_room.acquire()
            except TimeoutError:
                raise Busy("others are reading large messages; retry later") from None
            self._has_large_room = True
            if self._has_ended:  # A task has outlived the work, and nothing else would release it.
                self.end()

    async def read(self, request: Callable[[], Awaitable[BatchesReply]]) -> BatchesReply:
        """Send a READ. Once a reply has been large, the work's reads run one at a time."""
        if not self._has_large_room:
            reply = await request()
            if all(size_when_read(stored.data) <= _LARGE_BYTES for stored in reply.batches):
                return reply
            del reply  # Concurrent reads would each keep one while they wait.
            await self.make_large_room()
        async with self._turn:
            return await request()


read_allowance: Final[ContextVar[ReadAllowance | None]] = ContextVar("allowance", default=None)


def size_when_read(batch: bytes | bytearray | memoryview) -> int:
    """Return a batch's size without compression."""
    with suppress(ProtocolError):  # It is then reported as unreadable.
        return unpacked_bytes(batch)
    return len(batch)


async def make_room(size: int) -> None:
    """Wait until the present context may decode or keep this many bytes. Raises: RaftqError."""
    if size > _LARGE_BYTES and (allowance := read_allowance.get()):
        await allowance.make_large_room()


class HistoryBudget:
    """Counts the messages of one read against the limit of the present context, if it has one."""

    def __init__(self, log: str) -> None:
        self._log = log
        self._allowance = read_allowance.get()
        self._used = 0

    async def make_room_for(self, batch: bytes | bytearray | memoryview) -> None:
        """Wait until the batch may be decoded, beside the messages so far. Raises: RaftqError."""
        if self._allowance is not None:
            await make_room(self._used + size_when_read(batch))

    def charge(self, message: BaseMessage) -> None:
        """Count a message that the read keeps. Raises: MessageTooLarge."""
        if self._allowance is None:
            return
        detach(message)
        self._used += len(message.source.batch.data) + _MESSAGE_BYTES
        limit = self._allowance.history_bytes_max
        if self._used > limit:
            raise MessageTooLarge(
                f"the records of one key in {self._log!r} exceed the {limit} bytes that a "
                "gateway reads; use the command line"
            )
