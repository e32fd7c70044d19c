"""Manages a session's receives that have no response yet, so that they block no command and lose no delivery.

A session numbers its commands, so that the state machine can detect retries, and the numbers of its open
commands may be at most SESSION_REPLIES apart. A receive keeps its number while it waits. So one slow receive would
eventually block every later command.

Rules:

1. A long-poll receive that waits on the leader is a *credit*. Only `CREDITS_MAX` of a session wait at once, and one
   that has fallen `AGE_MAX` numbers behind is revoked before it blocks others.
2. A receive may also wait for a node's memory. An ack that is blocked for `GRACE_SECONDS` therefore *displaces* the
   oldest receives: the node is told to respond to them now, and those that got nothing start again with new numbers.
3. Deliveries whose response is still crossing a slow link are extended (`ReceiveInTransit`).
4. A consumer's long poll resumes in the event loop iteration that read its response (`PromptResponse`). That saves one
   iteration of latency for each delivery.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass
from typing import Any, Final, Self

from raftq.base.ids import QueueId
from raftq.base.limits import SESSION_REPLIES
from raftq.base.wire.frames import Frame
from raftq.client.transport.connection import STREAMS_PER_CLASS
from raftq.client.transport.wait_queue import WaitQueue

CREDITS_MAX: Final = SESSION_REPLIES // 4
AGE_MAX: Final = SESSION_REPLIES - CREDITS_MAX

CLIENT_CREDITS_MAX: Final = STREAMS_PER_CLASS * 3 // 4
"""For all sessions together. Credits count as fetches, and must leave streams for those that do not wait."""

_RENEWED_MAX: Final = 4
"""With more credits than this, renewing the old ones would cost more than it saves."""

Subscription = tuple[QueueId, str]

GRACE_SECONDS: Final = 0.05
"""A busy session fills its window often, and only briefly. Its receives are left alone."""

_EXTENSIONS_PER_TIMEOUT: Final = 4
"""More often than a consumer's `KeepAlive` extends, so a delivery arrives with time left for that to take over."""


class ReceiveCredit:
    """The handle of one waiting receive. Only its first attempt waits."""

    __slots__ = ("is_displaced", "number", "on_revoke", "subscription", "wait_us")

    def __init__(self, subscription: Subscription, wait_us: int) -> None:
        self.subscription = subscription
        self.wait_us = wait_us
        """0 once it is revoked."""
        self.number = 0
        self.on_revoke: Callable[[], None] | None = None
        """Set while the request waits on the leader."""
        self.is_displaced = False
        """Whether it was revoked in favor of busier consumers, and should not be renewed at once."""

    def revoke(self) -> None:
        """Ask the leader to respond now. The response may still bring messages."""
        on_revoke, self.on_revoke, self.wait_us = self.on_revoke, None, 0
        if on_revoke is not None:
            on_revoke()


class SessionCredits:
    """The waiting receives of one session, and the consumers that are queued to start one."""

    def __init__(self, of_client: set[ReceiveCredit]) -> None:
        self._of_client = of_client  # Shared by all its sessions.
        self._given: dict[ReceiveCredit, None] = {}
        self._queued: dict[Subscription, OrderedDict[Callable[[], None], None]] = {}

    def add(self, subscription: Subscription, wait_us: int) -> ReceiveCredit | None:
        """Return a new credit, which must be removed later, or None if there are too many."""
        if len(self._given) >= CREDITS_MAX or len(self._of_client) >= CLIENT_CREDITS_MAX:
            return None
        credit = ReceiveCredit(subscription, wait_us)
        self._given[credit] = None
        self._of_client.add(credit)
        return credit

    def remove(self, credit: ReceiveCredit) -> None:
        """Remove the credit, and let the next queued consumer of the same subscription start one."""
        self._given.pop(credit, None)
        self._of_client.discard(credit)
        if queued := self._queued.get(credit.subscription):
            offer = next(iter(queued))
            self.dequeue(credit.subscription, offer)
            offer()

    def enqueue(self, subscription: Subscription, offer: Callable[[], None]) -> None:
        self._queued.setdefault(subscription, OrderedDict())[offer] = None

    def dequeue(self, subscription: Subscription, offer: Callable[[], None]) -> None:
        queued = self._queued.get(subscription, OrderedDict())
        queued.pop(offer, None)
        if not queued:
            self._queued.pop(subscription, None)

    def numbered(self, number: int) -> None:
        """Note that the session has used this command number, and revoke the credits that are too far behind."""
        for credit in self._given:
            if credit.wait_us and 0 < credit.number <= number - AGE_MAX:
                credit.is_displaced = len(self._given) > _RENEWED_MAX
                credit.revoke()

    def revoke_sent(self) -> None:
        """Revoke the receives that wait on the session's old connection, which is being replaced."""
        for credit in self._given:
            if credit.on_revoke is not None:
                credit.revoke()


class Displaced(Exception):
    """The receive was ended without messages to unblock an ack, and must start again."""


class SentReceives:
    """The receives of one session that await their responses. Long polls are limited by their credit instead."""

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


@dataclass(slots=True)
class ReceiveInTransit:
    """One receive that awaits its response. Times are in microseconds.

    Their visibility timeout runs from the commit, and the client knows their ids only once the response
    has arrived. So it names the receive by its command number in the session, and the leader extends what it delivered.

    Each extension is as long as the wait so far, so that a long download uses few command numbers.
    """

    queue: QueueId
    subscription: str
    visibility_us: int
    slow_since: int | None = None
    due: int = 0

    def extension_us(self, now: int) -> int:
        """Return the extension that is due now, or 0. Call this repeatedly while a download is slow."""
        if self.slow_since is None:
            self.slow_since = now
        elif now < self.due:
            return 0
        micros = max(self.visibility_us, now - self.slow_since)
        self.due = now + micros // _EXTENSIONS_PER_TIMEOUT
        return micros if now > self.slow_since else 0


class PromptResponse(asyncio.Future[Frame]):
    """A future whose result resumes the waiting task at once, ahead of all that the loop has scheduled.

    The task then runs inside the socket's callback, so it must be one of the client's own: an
    application's task could block there, or raise an exception that closes the connection.
    """

    _resume: tuple[Callable[[Any], object], Context] | None = None

    def add_done_callback(self, callback: Callable[[Self], object], /, *, context: Context | None = None) -> None:
        if context is not None:  # A task passes its own.
            self._resume = callback, context
        super().add_done_callback(callback, context=context)

    def set_result(self, result: Any, /) -> None:
        resume, self._resume = self._resume, None
        if resume is None or asyncio.current_task(self.get_loop()) is not None:
            super().set_result(result)  # One task cannot run inside another.
            return
        callback, context = resume
        self.remove_done_callback(callback)
        super().set_result(result)
        context.run(callback, self)
