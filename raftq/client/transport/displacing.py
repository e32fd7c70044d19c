"""Keeps a receive that waits for a node's memory from holding up the acks of its session.

A session numbers its commands, and the numbers of those without a response may be at most SESSION_REPLIES
apart. So one slow receive eventually blocks every later command. An ack that is blocked for `GRACE_SECONDS`
therefore displaces the oldest receives: the node is told to respond to them now, and those that got nothing
start again with new numbers.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from raftq.client.transport.credit import AGE_MAX
from raftq.client.transport.wait_queue import WaitQueue

GRACE_SECONDS: Final = 0.05
"""A busy session fills its window often, and only briefly. Its receives are left alone."""


class Displaced(Exception):
    """The receive was ended without messages to unblock an ack, and must start again."""


class SentReceives:
    """The receives of one session that await their responses. Long polls are limited by `credit.py` instead."""

    def __init__(self, last_number: Callable[[], int], blocked_acks: tuple[WaitQueue, ...]) -> None:
        self._last_number = last_number
        self._cancels: dict[int, Callable[[], None]] = {}
        """By command number, the function that cancels each receive that has not been displaced."""
        self._blocked_acks = blocked_acks
        self._timer: asyncio.TimerHandle | None = None

    def add(self, number: int, cancel: Callable[[], None]) -> None:
        self._cancels[number] = cancel

    def remove(self, number: int) -> None:
        self._cancels.pop(number, None)

    def was_displaced(self, number: int) -> bool:
        """Return whether the receive was displaced. Call this between `add` and `remove`."""
        return number not in self._cancels

    def displace_later(self) -> None:
        """Displace receives after the grace period, and again for as long as acks wait for numbers."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(GRACE_SECONDS, self._displace)

    def stop_if_unblocked(self) -> None:
        if self._timer is not None and not any(self._blocked_acks):
            self._timer.cancel()
            self._timer = None

    def _displace(self) -> None:
        self._timer = None
        if not any(self._blocked_acks):
            return
        self.displace_later()
        newest = self._last_number() - AGE_MAX
        for number in [each for each in self._cancels if each <= newest]:
            cancel = self._cancels.pop(number)
            cancel()
