"""Hands messages over to the reader of a pipe, one at a time, so that only those that it has taken count as printed.

A write only fills the pipe's buffer, which is discarded when the reader ends.
"""

import asyncio
import errno
import fcntl
import os
import select
import stat
import sys
import termios
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, Self

from raftq.base.backoff import Backoff
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.errors import RaftqError

_QUICK_CHECKS: Final = 200
"""A reader that keeps up needs microseconds, and the shortest pause takes a millisecond."""

_PAUSES: Final = Backoff(first=0.001, limit=0.05)

_FIRST_EXTENSION_SECONDS: Final = 0.2
_EXTENSION_SECONDS: Final = 30.0
_LAST_ACK_SECONDS: Final = 1.0
"""How long an interrupted command waits for the cluster."""


class OutputPipe:
    """Standard output, if it is a pipe."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._poll = select.poll()
        self._poll.register(descriptor, select.POLLOUT)

    @classmethod
    def find(cls) -> Self | None:
        with suppress(OSError):  # A replaced stream has no descriptor.
            descriptor = sys.stdout.fileno()
            if stat.S_ISFIFO(os.fstat(descriptor).st_mode):
                return cls(descriptor)
        return None

    async def wait_until_empty(self, meanwhile: Callable[[], Awaitable[None]] | None = None) -> None:
        """Wait until the reader has taken all flushed output, and await `meanwhile` before each pause.

        Raises: BrokenPipeError if the reader has ended without it.
        """
        for _ in range(_QUICK_CHECKS):
            if self.is_empty():
                return
            os.sched_yield()
        pauses = 0
        while not self.is_empty():
            # The reader may have taken the rest just before it ended.
            if self._is_broken() and not self.is_empty():
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))
            if meanwhile is not None:
                await meanwhile()
            await asyncio.sleep(_PAUSES.pause(pauses))
            pauses += 1

    def is_empty(self) -> bool:
        if sys.platform == "darwin":  # There FIONREAD tells only the reader.
            return not os.fstat(self._descriptor).st_size
        return not any(fcntl.ioctl(self._descriptor, termios.FIONREAD, bytes(4)))

    def _is_broken(self) -> bool:
        return any(events & (select.POLLERR | select.POLLHUP) for _, events in self._poll.poll(0))


class PipedMessages:
    """Received messages on their way through a pipe. They stay in flight however slow its reader is."""

    def __init__(
        self, client: AsyncClient, pipe: OutputPipe, messages: Sequence[Message], visibility_timeout: float | None
    ) -> None:
        self._client = client
        self._pipe = pipe
        self._messages = messages
        self._extension_seconds = visibility_timeout or _EXTENSION_SECONDS
        self._now = asyncio.get_running_loop().time
        self._extend_at = self._now() + min(_FIRST_EXTENSION_SECONDS, self._extension_seconds / 3)
        self._acked = 0
        self._taken = 0

    async def print_all(self, print_one: Callable[[Message], None]) -> None:
        """Acknowledge what the reader takes. If it ends early, requeue the rest without a failure."""
        printed = 0
        try:
            for message in self._messages:
                print_one(message)
                sys.stdout.flush()
                printed += 1
                await self._pipe.wait_until_empty(self._keep_in_flight)
                self._taken = printed
        except BrokenPipeError:
            await self._ack_taken()
            await self._client.nack(self._messages[self._taken :], count=False)
            raise
        except asyncio.CancelledError:
            if self._pipe.is_empty():
                self._taken = printed
            with suppress(RaftqError, TimeoutError):  # They are delivered again.
                async with asyncio.timeout(_LAST_ACK_SECONDS):
                    await self._ack_taken()
            raise
        await self._ack_taken()

    async def _keep_in_flight(self) -> None:
        if self._now() >= self._extend_at:
            self._extend_at = self._now() + self._extension_seconds / 3
            await self._client.extend(self._messages[self._acked :], self._extension_seconds)
            await self._ack_taken()

    async def _ack_taken(self) -> None:
        taken = self._messages[self._acked : self._taken]
        self._acked = self._taken
        await self._client.ack(taken)
