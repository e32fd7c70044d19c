"""Implements a consumer's `auto_ack`: it acknowledges each message just before the application gets it.

That gives at-most-once delivery.

Rules:

1. An ack stays one command of its session throughout an outage, so the group repeats its response. A second ack
   would find the messages stale if the first was applied, and nobody would ever get them.
2. Each group has an ack of its own. One that is down holds up only its own messages.
3. If a group's ack is unanswered for a whole timeout and the buffer is full, its messages leave the buffer, or nothing
   would be fetched from other groups. They are requeued once the ack ends: a requeue in the outage would fail.
4. It acknowledges one message for each waiting caller. Any more would be lost if the application left.
5. An ack cannot be taken back. So closing waits for it, and a caller that is cancelled meanwhile gets its message.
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

_PATIENCE_SECONDS: Final = 2.0
"""How long an ack holds up other groups, a cancelled caller, or a close."""

Ack = Callable[[Sequence[AnyMessage]], Awaitable[None]]


class AutoAck(Generic[AnyMessage]):
    """`ack` must follow rule 1. `fail` ends the iteration, and `wake` makes the application look for messages.

    The timeout `seconds`, `has_several_groups` and `requeue` serve rule 3. `wanted` counts the waiting callers
    that no message is `promised` to.
    """

    def __init__(
        self,
        feed: ConsumerFeed[AnyMessage],
        ack: Ack[AnyMessage],
        *,
        seconds: float,
        has_several_groups: Callable[[], bool],
        requeue: Callable[[Sequence[AnyMessage]], None],
        wanted: Callable[[], int],
        wake: Callable[[], None],
        fail: Callable[[BaseException], None],
    ) -> None:
        self._feed = feed
        self._ack = ack
        self._seconds = seconds
        self._has_several_groups = has_several_groups
        self._requeue = requeue
        self._wanted = wanted
        self._wake = wake
        self._fail = fail
        self._in_flight: dict[asyncio.Task[None], list[AnyMessage]] = {}
        self._awaited: list[asyncio.Task[None]] = []
        """The acks that began less than `_PATIENCE_SECONDS` ago."""
        self._is_resting = asyncio.Event()
        self._is_resting.set()

    @property
    def promised(self) -> int:
        """How many messages are acknowledged and not yet taken, or will probably be in a moment."""
        return len(self._feed.buffer.acked) + sum(len(self._in_flight.get(each, ())) for each in self._awaited)

    async def rest(self) -> None:
        """Wait until the latest acks have ended, or are overdue."""
        await self._is_resting.wait()

    async def run(self, asked: asyncio.Event) -> None:
        """Acknowledge the next buffered messages each time `asked` signals that a caller waits. Never returns."""
        try:
            while True:
                await asked.wait()
                asked.clear()
                self._awaited = self._start(self._take(self._wanted()))
                if self._awaited:
                    self._is_resting.clear()
                    await _wait_briefly(self._awaited)
                    self._awaited = []
                    self._is_resting.set()
                    asked.clear()
                    self._wake()
        finally:
            self._is_resting.set()
            if unanswered := sum(map(len, self._in_flight.values())):
                self._warn_of_loss(unanswered)
            await cancel_all(self._in_flight)
            self._feed.buffer.acking = 0

    def _warn_of_loss(self, count: int) -> None:
        log.warning(
            "a consumer of queue %r with auto_ack may have lost %s, because an ack got no response",
            self._feed.queue,
            counted(count, "message"),
        )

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
                self._warn_of_loss(len(failed))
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


def postpone_cancellation() -> None:
    """Cancel the current task, which has just caught its cancellation, again when it next waits (rule 5).

    Nothing happens if the task has by then left the `asyncio.timeout` that cancelled it.
    """
    task = asyncio.current_task()
    assert task is not None

    def cancel_again() -> None:
        if task.cancelling() and task.cancel():
            task.uncancel()  # It is the same request, which a timeout must recognize as its own.

    task.get_loop().call_soon(cancel_again)


async def deliver_cancellation() -> None:
    """Raise a postponed cancellation. A caller that asked for another message first would never get it."""
    task = asyncio.current_task()
    if task is not None and task.cancelling():
        await asyncio.sleep(0)
