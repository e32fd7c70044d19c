"""Sends a consumer's acks: it buffers them briefly, and sends them as ranges.

Rules:

1. A buffered ack is retried until its outcome is known or the consumer has failed.
2. Each Raft group has its own buffer, so that an unreachable group delays no other.
3. Cancelling a waiter does not cancel the request. An interrupted request would be sent again, and
   its acks reported as stale.
4. While no caller waits, the leader may defer a request to its next log entry. Later acks are sent without
   waiting for that, because an ack that has left the process survives its crash.

`ThreadAcks` carries acks from an application's threads to the consumer's event loop, without blocking them.
With `auto_ack`, `AutoAck` acknowledges each message just before the application gets it.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final, Generic

from raftq.base.ids import GroupId
from raftq.base.task_groups import cancel_all, finish_all, shielded
from raftq.base.text.quantities import counted
from raftq.base.wire.requests import ACK
from raftq.client.consuming.feed import ConsumerFeed
from raftq.client.consuming.settle import (
    RangesByTarget,
    SettleAttempt,
    Settling,
    by_target,
    error_about,
    is_known_lost,
    ranges_of,
    receipts_in,
    settle_error,
    stale_error,
    warn_of_losses,
)
from raftq.client.delivery_state import SETTLING
from raftq.client.environment import SECOND_US
from raftq.client.message import AnyMessage, BaseMessage, DeliveryReceipt
from raftq.client.transport.retry import Reconnector
from raftq.errors import RaftqError, StaleReceipt

PAUSE_SECONDS: Final = 0.005
"""How long acks accumulate before they are sent."""

BUFFERED_MAX: Final = 10_000
"""With this many acks buffered for a group, `ack` waits until they are sent."""

REQUESTS_MAX: Final = 8
"""Requests in flight to one group. The last one asks the leader to commit them all at once."""

STALE_KEPT_MAX: Final = 10_000

COLLECT_SECONDS: Final = 0.001
"""How long acks accumulate before the event loop takes them."""

log: Final = logging.getLogger("raftq.consumer")

_PATIENCE_SECONDS: Final = 2.0
"""How long an ack holds up other groups, a cancelled caller, or a close."""

Ack = Callable[[Sequence[AnyMessage]], Awaitable[None]]


class _StaleAcks:
    """The latest acks that came after their deliveries had ended, until a flush reports them."""

    def __init__(self) -> None:
        self.receipts: deque[DeliveryReceipt] = deque(maxlen=STALE_KEPT_MAX)
        self.is_in_doubt = False
        """Whether one may be stale only because an earlier attempt was applied."""

    def take_errors(self) -> list[RaftqError]:
        if not self.receipts:
            return []
        error = stale_error(list(self.receipts))
        if self.is_in_doubt:
            error.outcome = "unknown"
        self.receipts.clear()
        self.is_in_doubt = False
        return [error]


class AckBuffer:
    """One consumer's buffered acks. `failed` is called with an error that stops them being sent."""

    def __init__(self, settling: Settling, failed: Callable[[RaftqError], None], reconnect: Reconnector) -> None:
        self._reconnect = reconnect
        self._settling = settling
        self._failed = failed
        self._by_group: dict[GroupId, GroupAckBuffer] = {}
        self._stale = _StaleAcks()

    def note(self, message: BaseMessage) -> "GroupAckBuffer | None":
        """Buffer an ack. If its group's buffer is full, return it for the caller to `settle`."""
        source = message.source
        if (state := source.state) is not None:
            state.stages[message.offset - state.start] |= SETTLING
        group = source.target.group
        acks = self._by_group.get(group)
        if acks is None:
            acks = self._by_group[group] = GroupAckBuffer(self._settling, self._failed, self._stale, self._reconnect)
        acks.buffered.append(message)
        if acks.timer is None:
            acks.send_soon()
        return acks if len(acks.buffered) >= BUFFERED_MAX else None

    async def settle(self) -> None:
        """Send the buffered acks, and wait until all are committed.

        Raises: RaftqError, after every group has been tried. Its `failed` lists the unconfirmed acks.
        """
        errors: list[RaftqError] = []

        async def settle_one(acks: GroupAckBuffer) -> None:
            try:
                await acks.settle()
            except RaftqError as error:
                errors.append(error)

        await finish_all(map(settle_one, self._by_group.values()))
        if errors:
            whole = error_about(settle_error(errors), [each.receipt for each in self.unconfirmed()])
            whole.outcome = "unknown"  # They stay buffered, and the next request may apply them.
            raise whole

    async def flush(self) -> None:
        """As `settle`, but through an outage if the consumer reconnects. It reports stale acks too."""
        errors: list[RaftqError] = []
        try:
            await self._reconnect.run(self.settle)
        except RaftqError as error:
            errors.append(error)
        errors += self._stale.take_errors()
        if errors:
            raise settle_error(errors)

    def unconfirmed(self) -> list[BaseMessage]:
        """Return the messages whose acks are buffered or in flight."""
        return [message for acks in self._by_group.values() for message in acks.unconfirmed()]

    async def settle_group(self, group: GroupId) -> None:
        """As `settle`, for one group."""
        if group in self._by_group:
            await self._by_group[group].settle()

    def send_now(self) -> None:
        """Send the buffered acks without the usual pause: no more are expected soon."""
        for acks in self._by_group.values():
            acks.send_now()

    async def close(self) -> None:
        """Cancel the timers and the requests in flight."""
        for acks in self._by_group.values():
            await acks.close()


class GroupAckBuffer:
    """The buffered acks for one group."""

    def __init__(
        self, settling: Settling, failed: Callable[[RaftqError], None], stale: _StaleAcks, reconnect: Reconnector
    ) -> None:
        self._reconnect = reconnect
        self.buffered: list[BaseMessage] = []
        self._settling = settling
        self._failed = failed
        self._stale = stale
        self.timer: asyncio.TimerHandle | None = None
        self._requests: list[asyncio.Task[None]] = []
        """The requests in flight, oldest first."""
        self._sent: dict[asyncio.Task[None], list[BaseMessage]] = {}
        self._in_doubt: set[DeliveryReceipt] = set()
        """The unconfirmed acks that a failed request may have applied."""
        self._is_starting = False
        """Whether the newest request has yet to take the buffer."""
        self._is_due = False
        """Whether the buffer need not wait for its timer."""
        self._waiters = 0
        self._now = settling.clock.monotonic
        self._paused_until = 0

    def unconfirmed(self) -> list[BaseMessage]:
        return [message for acks in (*self._sent.values(), self.buffered) for message in acks]

    def send_soon(self) -> None:
        """Send the buffered acks after `PAUSE_SECONDS`."""
        self.timer = asyncio.get_running_loop().call_later(PAUSE_SECONDS, self._start)

    def send_now(self) -> None:
        """Skip the pause. If a request began less than a pause ago, wait only until it has ended."""
        if self.buffered:
            self._is_due = True
            if not self._requests or self._now() >= self._paused_until:
                self._start()

    async def settle(self) -> None:
        """Wait until the acks so far are committed. Raises: RaftqError."""
        if self._is_starting and self._requests[-1].cancelled():
            # The end of `asyncio.run` has cancelled the request before its first step, so it could not
            # clean up. Waiting for it would lose the buffered acks.
            self._requests.pop()
            self._is_starting = False
        self._waiters += 1
        try:
            if self._requests:
                self._settling.hurry()
            while len(self._requests) >= REQUESTS_MAX:
                await shielded(self._requests[0])
            self._start()
            for request in self._requests.copy():
                await shielded(request)
        finally:
            self._waiters -= 1

    def _start(self) -> None:
        self._stop_timer()
        if self.buffered and not self._is_starting and len(self._requests) < REQUESTS_MAX:
            self._is_starting = True
            self._paused_until = self._now() + int(PAUSE_SECONDS * SECOND_US)
            self._requests.append(asyncio.get_running_loop().create_task(self._send()))

    def _stop_timer(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None

    async def _send(self) -> None:
        self._stop_timer()
        acks, self.buffered = self.buffered, []
        self._is_starting = self._is_due = False
        own = self._requests[-1]
        self._sent[own] = acks
        try:
            await self._reconnect.run(partial(self._attempt, acks))
        except BaseException as error:
            # Their outcome is unknown, so the next request includes them again.
            self.buffered = acks + self.buffered
            if isinstance(error, RaftqError):
                self._failed(error)
                own.add_done_callback(asyncio.Task.exception)  # There may be no waiter.
            raise
        finally:
            self._requests.remove(own)
            del self._sent[own]
        if self.timer is None or self._is_due:
            self._start()

    async def _attempt(self, acks: list[BaseMessage]) -> None:
        """Send the acks. After an error the list has only the unconfirmed ones, since others would be stale."""
        ranges = ranges_of(acks)
        try:
            with SettleAttempt(ranges):
                await self._request(by_target(ranges))
        except StaleReceipt as error:
            stale = receipts_in(error)
            self._stale.receipts += stale
            self._stale.is_in_doubt |= not self._in_doubt.isdisjoint(stale)
            refused = set(stale) - self._in_doubt
            late = [each for each in acks if each.receipt in refused and is_known_lost(each)]
            warn_of_losses(late, "the ack came after the delivery had ended")
        except RaftqError as error:
            failed = set(receipts_in(error))
            acks[:] = [message for message in acks if message.receipt in failed]
            if error.outcome == "unknown":
                self._in_doubt |= failed
            raise
        if self._in_doubt:
            self._in_doubt -= {message.receipt for message in acks}

    def _request(self, runs: RangesByTarget) -> Awaitable[None]:
        if self._waiters or len(self._requests) >= REQUESTS_MAX:
            return self._settling.settle(runs, ACK, is_patient=True)
        return self._settling.ack_lazily(runs)

    async def close(self) -> None:
        self._stop_timer()
        await cancel_all(self._requests)
        self._requests.clear()
        self._is_starting = False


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


class AutoAck(Generic[AnyMessage]):
    """`ack` must follow rule 1. `fail` ends the iteration, and `wake` makes the application look for messages.

    The timeout `seconds`, `has_several_groups` and `requeue` serve rule 3. `wanted` counts the waiting callers
    that no message is `promised` to.

    That gives at-most-once delivery.

    Rules:

    1. An ack stays one command of its session throughout an outage, so the group repeats its response. A second ack
       would find the messages stale if the first was applied, and nobody would ever get them.
    2. Each group has an ack of its own. One that is down holds up only its own messages.
    3. If a group's ack is unanswered for a whole timeout and the buffer is full, its messages leave the buffer, or
       nothing would be fetched from other groups. They are requeued once the ack ends: a requeue in the outage would
       fail.
    4. It acknowledges one message for each waiting caller. Any more would be lost if the application left.
    5. An ack cannot be taken back. So closing waits for it, and a caller that is cancelled meanwhile gets its message.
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
    """Cancel the current task, which has just caught its cancellation, again when it next waits (rule 5 of `AutoAck`).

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
