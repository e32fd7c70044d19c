"""Extends the visibility timeouts of a consumer's unacknowledged messages, and drops those that have expired.

Every message is extended each third of the visibility timeout. After a reconnect, or after the event
loop was blocked, all are extended at once to find out which are lost. So are those that were delivered
while it was blocked.

Rules:

1. The interval counts from the start of a round. Otherwise one round that times out in an election would
   put the next one after the deadline.
2. A message that the application knows as lost is requeued if its delivery turns out to have lasted.
   Otherwise it would be extended forever, with nobody working on it.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from typing import Final, Generic

from raftq.client.consuming.confirmations import is_known_lost, receipts_in, warn_of_losses
from raftq.client.consuming.prefetch import PrefetchBuffer
from raftq.client.consuming.settle import RangesByTarget, Settling, SourceRange, by_target
from raftq.client.consuming.skipped import SkippedMessages
from raftq.client.consuming.unacked import UnackedMessages
from raftq.client.losses import ENDED, SETTLING, UNCONFIRMED, UNSETTLED
from raftq.client.message import AnyMessage, BaseMessage
from raftq.client.ports import SECOND_US
from raftq.errors import RaftqError, StaleReceipt

KEEP_ALIVE_FRACTION: Final = 3

UNREAD_US: Final = 1 * SECOND_US
"""How long after the event loop was blocked a delivery may still be one that was sent meanwhile."""


class KeepAlive(Generic[AnyMessage]):
    """The background task that extends one consumer's messages.

    `on_lost` is called when messages were dropped, and `on_extended` after each round. `requeue` serves rule 2.
    """

    def __init__(
        self,
        settling: Settling,
        unacked: UnackedMessages,
        buffer: PrefetchBuffer[AnyMessage],
        skipped: SkippedMessages,
        *,
        requeue: Callable[[list[BaseMessage]], None],
        on_lost: Callable[[], None],
        on_extended: Callable[[], None],
    ) -> None:
        self._settling = settling
        self._now = settling.clock.monotonic
        self._unacked = unacked
        self._buffer = buffer
        self._skipped = skipped
        self._requeue = requeue
        self._on_lost = on_lost
        self._on_extended = on_extended
        self._visibility_us = 0
        self._is_due = asyncio.Event()
        self._late_at = 0
        """When the next extension counts as late, because the event loop was blocked."""
        self._distrust_until = 0
        """Deliveries that arrive before this may have expired already."""

    def begin(self, visibility_us: int) -> None:
        """Set the visibility timeout. Call this before `run`."""
        self._visibility_us = visibility_us
        self._buffer.is_verifying = False
        self._late_at = self._now() + visibility_us // 2

    def change(self, visibility_us: int) -> None:
        """Use another visibility timeout, from a round that starts at once."""
        self._visibility_us = visibility_us
        self._is_due.set()

    def extend_now(self) -> None:
        """Start a round at once, because a delivery may have been lost."""
        self._is_due.set()

    def delivered(self) -> None:
        """Note new messages. If the event loop was blocked, they are checked before the application gets them."""
        now = self._now()
        if now >= self._late_at or now < self._distrust_until:
            self._buffer.is_verifying = True
            self._is_due.set()

    async def run(self) -> None:
        extended_at = self._now()
        while True:
            pause = self._visibility_us / KEEP_ALIVE_FRACTION / SECOND_US
            elapsed = (self._now() - extended_at) / SECOND_US
            if elapsed < pause:
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause - elapsed):
                        await self._is_due.wait()
            self._is_due.clear()
            now = self._now()
            if now - extended_at >= self._visibility_us:
                self._buffer.is_verifying = True
                self._buffer.recall()
            extended_at = now
            self._expect_extension(now)
            tracked = self._unacked.ranges()
            runs = by_target(chain.from_iterable(tracked.values()))
            self._skipped.add_deliveries(runs)
            await asyncio.gather(
                *(self._extend({target: items}, tracked.get(target, []), pause) for target, items in runs.items())
            )
            self._expect_extension(self._now())
            self._buffer.is_verifying &= self._is_due.is_set()
            self._on_extended()

    def _expect_extension(self, now: int) -> None:
        if now >= self._late_at:
            self._distrust_until = now + UNREAD_US
        self._late_at = now + self._visibility_us // 2

    async def _extend(self, runs: RangesByTarget, tracked: list[SourceRange], seconds: float) -> None:
        """Extend in one group, so that an unreachable group delays no other."""
        try:
            await self._settling.extend_ranges(runs, tracked, self._visibility_us, seconds=seconds)
        except StaleReceipt as error:
            self._drop_stale(tracked, error)
        except RaftqError:
            now = self._now()
            late = [each for each in tracked if each.source.state and each.source.state.deadline_us <= now]
            self._warn(self._unacked.within(late), UNCONFIRMED)
            return
        with_losses = [each for each in tracked if each.source.state and each.source.state.losses]
        lost = filter(is_known_lost, self._unacked.within(with_losses))
        if abandoned := [message for message in lost if _stage_of(message) == UNSETTLED]:
            self._requeue(abandoned)
            self._on_lost()

    def _drop_stale(self, tracked: list[SourceRange], error: StaleReceipt) -> None:
        receipts = receipts_in(error)
        stale = set(receipts)
        # If a commit in flight fails, the next round must still find its messages.
        ended = [
            message
            for message in self._unacked.within(tracked)
            if message.receipt in stale and _stage_of(message) != SETTLING
        ]
        self._warn(ended, ENDED)
        self._unacked.end(ended)
        self._skipped.lose(receipts)
        self._buffer.remove(lambda message: not self._unacked.holds(message))
        self._on_lost()

    def _warn(self, messages: list[BaseMessage], reason: str) -> None:
        """Warn of those that the application is working on."""
        if unsettled := [message for message in messages if _stage_of(message) == UNSETTLED]:
            buffered = {message.receipt for message in self._buffer.copy()}
            warn_of_losses([each for each in unsettled if each.receipt not in buffered], reason)


def _stage_of(message: BaseMessage) -> int:
    state = message.source.state
    return UNSETTLED if state is None else state.stage(message.offset)
