"""Limits how many long-poll receives one session has waiting on the leader. Each is called a *credit*.

A session numbers its commands, so that the state machine can detect retries, and the numbers of its open
commands may be at most SESSION_REPLIES apart. A waiting receive keeps its number. So only `CREDITS_MAX` of a
session wait at once, and one that has fallen `AGE_MAX` numbers behind is revoked before it blocks others.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from raftq.base.ids import QueueId
from raftq.base.limits import SESSION_REPLIES
from raftq.client.transport.stream_quotas import STREAMS_PER_CLASS

CREDITS_MAX: Final = SESSION_REPLIES // 4
AGE_MAX: Final = SESSION_REPLIES - CREDITS_MAX

CLIENT_CREDITS_MAX: Final = STREAMS_PER_CLASS * 3 // 4
"""For all sessions together. Credits count as fetches, and must leave streams for those that do not wait."""

_RENEWED_MAX: Final = 4
"""With more credits than this, renewing the old ones would cost more than it saves."""

Subscription = tuple[QueueId, str]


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
