"""Implements a consumer's `auto_ack`: it acknowledges messages before the application gets them.

That gives at-most-once delivery.

Rules:

1. An ack stays one command of its session throughout an outage, so the group repeats its response. A second ack
   would find the messages stale if the first was applied, and nobody would ever get them.
2. Each group has an ack of its own. One that is down holds up only its own messages.
3. If a group's ack is unanswered for a whole timeout and the buffer is full, its messages leave the buffer, or nothing
   would be fetched from other groups. They are requeued once the ack ends: a requeue in the outage would fail.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final, Generic

from raftq.base.ids import GroupId
from raftq.base.task_groups import cancel_all, shielded
from raftq.base.text.plurals import counted
from raftq.client.consuming.confirmations import receipts_in
from raftq.client.consuming.feed import ConsumerFeed
from raftq.client.message import AnyMessage
from raftq.errors import RaftqError, StaleReceipt

log: Final = logging.getLogger("raftq.consumer")

AHEAD_MAX: Final = 1_000
"""The most messages acknowledged together."""

_PATIENCE_SECONDS: Final = 2.0
"""How long an ack holds up other groups. Without that wait, an early exit would lose the messages of all."""

Ack = Callable[[Sequence[AnyMessage]], Awaitable[None]]


class AutoAck(Generic[AnyMessage]):
    """`ack` must follow rule 1. `fail` ends the iteration, and `wake` makes the application look for messages.

    The timeout `seconds`, `has_several_groups` and `requeue` serve rule 3.
    """

    def __init__(
        self,
        feed: ConsumerFeed[AnyMessage],
        ack: Ack[AnyMessage],
        *,
        seconds: float,
        has_several_groups: Callable[[], bool],
        requeue: Callable[[Sequence[AnyMessage]], None],
        now: Callable[[], int],
        wake: Callable[[], None],
        fail: Callable[[BaseException], None],
    ) -> None:
        self._feed = feed
        self._ack = ack
        self._seconds = seconds
        self._has_several_groups = has_several_groups
        self._requeue = requeue
        self._now = now
        self._wake = wake
        self._fail = fail
        self._in_flight: dict[asyncio.Task[None], list[AnyMessage]] = {}

    async def run(self, asked: asyncio.Event) -> None:
        """Acknowledge the next buffered messages each time `asked` signals that the application waits. Never returns.

        The number at once doubles while the application handles them faster than their ack took, and else halves.
        """
        buffer = self._feed.buffer
        count = 1
        done = took = 0
        try:
            while True:
                await asked.wait()
                asked.clear()
                if not buffer.pending or buffer.acked:
                    continue
                begun = self._now()
                count = min(2 * count, AHEAD_MAX) if begun - done < took else max(count // 2, 1)
                if tasks := self._start(self._take(count)):
                    await _wait_briefly(tasks)
                    done = self._now()
                    took = done - begun
                    asked.clear()
                    self._wake()
        finally:
            await cancel_all(self._in_flight)
            buffer.acking = 0

    def _take(self, count: int) -> list[AnyMessage]:
        """Take the first messages whose group and partition have no ack in flight. A partition may have moved."""
        waiting = [message for messages in self._in_flight.values() for message in messages]
        groups = {message.source.target.group for message in waiting}
        partitions = {message.partition for message in waiting}
        pending = self._feed.buffer.pending
        taken: list[AnyMessage] = []
        passed_over: list[AnyMessage] = []
        while pending and len(taken) < count:
            message = pending.popleft()
            is_held_up = message.source.target.group in groups or message.partition in partitions
            (passed_over if is_held_up else taken).append(message)
        pending.extendleft(reversed(passed_over))
        return taken

    def _start(self, messages: list[AnyMessage]) -> list[asyncio.Task[None]]:
        self._feed.unacked.end(messages)
        self._feed.buffer.acking += len(messages)
        by_group: dict[GroupId, list[AnyMessage]] = {}
        for message in messages:
            by_group.setdefault(message.source.target.group, []).append(message)
        started = {asyncio.create_task(self._acknowledge(some)): some for some in by_group.values()}
        self._in_flight |= started
        return list(started)

    async def _acknowledge(self, messages: list[AnyMessage]) -> None:
        """Acknowledge one group's messages, and pass the confirmed ones to the application, also after an error."""
        buffer = self._feed.buffer
        try:
            with self._making_room(messages[0].source.target.group):
                await self._ack(messages)
        except RaftqError as error:
            failed = set(receipts_in(error)) or {message.receipt for message in messages}
            buffer.acked += [message for message in messages if message.receipt not in failed]
            if error.outcome == "unknown":
                log.warning(
                    "a consumer of queue %r with auto_ack may have lost %s, because an ack got no response",
                    self._feed.queue,
                    counted(len(failed), "message"),
                )
            if not isinstance(error, StaleReceipt):
                self._fail(error)
        else:
            buffer.acked += messages
        buffer.acking -= len(messages)
        self._in_flight = {task: some for task, some in self._in_flight.items() if some is not messages}
        self._wake()

    @contextmanager
    def _making_room(self, group: GroupId) -> Iterator[None]:
        """Take the group's messages out of a full buffer if the block outlasts the timeout (rule 3)."""
        feed = self._feed
        removed: list[AnyMessage] = []

        def make_room() -> None:
            if self._has_several_groups() and not feed.wanted():
                removed.extend(feed.buffer.remove(lambda message: message.source.target.group == group))
                feed.unacked.end(removed)
                self._wake()

        timer = asyncio.get_running_loop().call_later(self._seconds, make_room)
        try:
            yield
        finally:
            timer.cancel()
            self._requeue(removed)


async def _wait_briefly(acks: list[asyncio.Task[None]]) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(_PATIENCE_SECONDS):
            for ack in acks:
                await shielded(ack)
