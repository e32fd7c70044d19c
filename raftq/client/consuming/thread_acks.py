"""Carries acks from an application's threads to a consumer's event loop, without blocking them."""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftq.client.message import BaseMessage

COLLECT_SECONDS: Final = 0.001
"""How long acks accumulate before the event loop takes them."""


class ThreadAcks:
    """A thread-safe buffer of acks. It calls `collect` on the event loop soon after an ack was added.

    `collect` should then call `take`.
    """

    def __init__(self, collect: Callable[[], None]) -> None:
        self._collect = collect
        self._messages: deque[BaseMessage] = deque()
        self._is_collecting = False
        self.loop: asyncio.AbstractEventLoop | None = None
        """None while the consumer is closed. Call `take` once more after clearing it."""

    def add(self, message: BaseMessage) -> bool:
        """Buffer an ack from any thread. Returns False if the caller must send it."""
        self._messages.append(message)
        loop = self.loop
        if loop is None:
            # Closing may just have taken it.
            with suppress(ValueError, IndexError):
                self._messages.remove(message)
                return False
        elif not self._is_collecting:
            self._is_collecting = True
            loop.call_soon_threadsafe(loop.call_later, COLLECT_SECONDS, self._on_timer)
        return True

    def _on_timer(self) -> None:
        self._is_collecting = False
        if self.loop is not None:
            self._collect()

    def take(self) -> list[BaseMessage]:
        if not self._messages:
            return []
        messages = []
        with suppress(IndexError):
            while self._messages:
                messages.append(self._messages.popleft())
        return messages
