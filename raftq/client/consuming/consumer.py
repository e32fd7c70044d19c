"""The consumer: prefetches messages, extends their visibility timeouts, and acknowledges them in ranges.

    Raft group --fetch--> buffered --iteration--> being handled --ack/nack--> settled
                             `-------------- extended --------------'

Background tasks fetch and extend the unacknowledged messages. A `MessageScheduler` and this consumer's
`ConsumerFeed` (its buffer and demand) decide how many to fetch, which is next, and which are requeued. This
class carries that out, and fetches through a `ReceiveFlow`, which long-polls the queue's Raft groups.

A *slot* is the capacity to handle one message: a worker's free handler, or a caller that waits in the
iteration. A *suspect* is a message that was in flight when a consumer crashed or hung (`suspects.py`).

Rules:

1. A message whose delivery is known to have ended is not passed to the application (`keep_alive.py`).
2. A message handled for longer than `max_handling_time` is nacked. If the application asks for no
   message for as long, the buffer is requeued too, and fetching pauses until it does.
3. With `auto_ack` the application gets a message after its ack is committed, so never twice. It also gets
   that of an ack that was in flight when it closed the consumer or was cancelled (`consumer_acks.py`).
4. Iteration yields to the event loop regularly, even if the handler never does.
5. Only `take_ready` and `ack_nowait` may be called from other threads.
6. The consumer checks the queue's options while it receives or buffers messages.
7. A second close waits for the first. Otherwise a client would disconnect before the last acks.
8. Closing settles in each group separately. Otherwise one that is down would let the others' messages expire,
   which counts as a failure.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Final, Generic, Self, Unpack

from raftq.base.failure_texts import OVERDUE
from raftq.base.ids import GroupId
from raftq.base.limits import MAX_RECEIVE_MESSAGES, VISIBILITY_US_MAX
from raftq.base.redaction import printable
from raftq.base.task_groups import cancel_all, finish_all, shielded
from raftq.base.text.parsing import Duration, Size, duration_us, parse_size, shown
from raftq.base.text.quantities import counted
from raftq.base.wire.requests import NACK
from raftq.client import tracing
from raftq.client.consuming.consumer_acks import (
    AckBuffer,
    AutoAck,
    ThreadAcks,
    deliver_cancellation,
    postpone_cancellation,
)
from raftq.client.consuming.feed import TICK_US, ConsumerFeed, FeedRole
from raftq.client.consuming.keep_alive import KeepAlive
from raftq.client.consuming.lookahead import KeyLookahead
from raftq.client.consuming.receive import Receiver
from raftq.client.consuming.receive_flow import ConsumerDemand, ReceiveFlow
from raftq.client.consuming.scheduler import MessageScheduler
from raftq.client.consuming.settle import (
    ClaimBlock,
    DirectSettler,
    RangesByTarget,
    SettlerProxy,
    Settling,
    SourceRange,
    by_batch,
    by_target,
    claim_ack,
    is_claimed,
    is_failure,
    is_known_lost,
    nack_kind,
    ranges_of,
    record_losses,
    runs_of,
    warn_of_losses,
    withdraw_claims,
)
from raftq.client.consuming.suspects import SuspectGate
from raftq.client.encryption import ExceptionText
from raftq.client.environment import SECOND_US, Outside
from raftq.client.message import AnyMessage, BaseMessage, NackOptions, Settler
from raftq.client.open_objects import OpenObjects
from raftq.client.options import visibility_us
from raftq.client.transport.misuse import wrong_loop_error
from raftq.client.transport.retry import Reconnector, log
from raftq.client.transport.router_cache import QueueInfo
from raftq.client.transport.wait_queue import TimedSemaphore
from raftq.errors import InvalidArgument, RaftqError, StaleReceipt

DefersNack = Callable[[BaseMessage, NackOptions], bool]
"""Tells a worker of a nack, and returns whether the worker will send it later."""

HANDLING_FRACTION: Final = 8
"""Checks for overdue messages per `max_handling_time`."""

BUSY_US: Final = 10_000
"""Iteration yields when the event loop has not run for this long."""

YIELD_ITERATIONS: Final = 10
"""Loop iterations until a due request is written: a timer, its task, their tasks, the socket."""

_TAKE_ITERATIONS: Final = 2
"""Loop iterations until a planned receive is written: its task, and the socket."""

REVOKE_SECONDS: Final = 1.0
"""How long closing waits for the responses to its cancelled long polls. Later messages are requeued anyway."""

_TURN_SECONDS: Final = 3_600.0
"""A caller that waits behind others in the iteration renews its wait this often."""

_REQUEUE_SKIPPED_SECONDS: Final = 5.0
"""Longer than an election. After that, a group that is down no longer holds up fetching from others."""


class Consumer(DirectSettler, Generic[AnyMessage]):
    """An async iterator over a subscription's messages; see `AsyncClient.consumer`.

    Use it as a context manager. Leaving the block sends pending acks and requeues prefetched
    messages without counting a failure. If an exception leaves the block while exactly one message
    is unsettled, that message is nacked.

    Iteration raises `QueueNotFound` if the queue is deleted and, without `reconnect`, a retriable
    `RaftqError` if the cluster is unavailable for longer than the client's timeout.
    """

    _rest_of_close: asyncio.Task[None] | None = None
    _auto_acks: AutoAck[AnyMessage] | None = None
    unserved_callers: Callable[[], int] | None = None
    """Internal: a federated consumer's callers that no part has `promised` a message. They limit `auto_ack`."""

    def __init__(
        self,
        outside: Outside,
        settling: Settling,
        open_receiver: Callable[[Settler], Awaitable[tuple[Receiver[AnyMessage], QueueInfo]]],
        *,
        open_consumers: OpenObjects[Any],
        queue: str,
        prefetch: int | None,
        prefetch_bytes: Size,
        visibility_timeout: Duration | None,
        max_handling_time: Duration | None,
        auto_ack: bool,
        reconnect: bool,
        seconds: float,
    ) -> None:
        self._clock = outside.clock
        self._settling = settling  # Sends acks, nacks and extensions.
        self._open_receiver = open_receiver
        self._open_consumers = open_consumers
        # Messages settle through it, and so do not keep a closed consumer alive.
        self._proxy = SettlerProxy(self)
        self._seconds = seconds
        self._visibility_us = visibility_us(visibility_timeout)
        self._has_own_timeout = bool(self._visibility_us)
        self._handling_us = _handling_us(max_handling_time)
        self._auto_ack = auto_ack
        self._reconnects = reconnect
        self._reconnect = Reconnector(outside, queue, enabled=reconnect)
        limits = _checked_prefetch(prefetch), _checked_prefetch_bytes(prefetch_bytes)
        self.feed = ConsumerFeed[AnyMessage](queue, self._clock.monotonic, *limits)
        """Internal: the buffered messages and the demand for more, as the scheduler sees them."""
        self._scheduler = MessageScheduler(self._clock.monotonic)
        self._scheduler.feeds.append(self.feed)
        self._slots: int | None = None
        """The slots as of the last `review`; None stands for the number of waiting callers."""
        self._defers_nack: DefersNack | None = None
        self.changed: Callable[[], None] = _nothing
        """Internal: called when the buffer or the demand changes, for whoever assigns this consumer's slots."""
        self._ticker: asyncio.TimerHandle | None = None
        self._buffer, self._unacked = self.feed.buffer, self.feed.unacked
        self._ready = self._buffer.acked if auto_ack else self._buffer.ready
        self._receiver: Receiver[AnyMessage] | None = None
        self._acks = AckBuffer(settling, self._fail, self._reconnect)
        self._thread_acks = ThreadAcks(self._collect)
        self._begun: deque[tuple[BaseMessage, int]] = deque()
        """Messages and when they were taken, until the event loop records that."""
        self.error: BaseException | None = None
        """Internal: what has ended the iteration."""
        self._wake_reader = asyncio.Event()
        """Wakes the first caller that waits in the iteration; the others wait for `_first_reader`."""
        self._first_reader = TimedSemaphore(1)
        self._has_demand = asyncio.Event()
        """Wakes the fetching task while no `ReceiveFlow` is running."""
        self._flow: ReceiveFlow[AnyMessage] | None = None
        self._unused: list[AnyMessage] = []
        """The messages that closing requeues."""
        self._keep_alive = KeepAlive(
            settling,
            self._unacked,
            self._buffer,
            self.feed.skipped,
            requeue=self._requeue_abandoned,
            on_lost=self._wake_fetcher,
            on_extended=self._wake,
        )
        # For a worker: looks for other keys' messages behind a busy key's backlog.
        self._lookahead = KeyLookahead(self.feed, self._wake)
        self._asked = asyncio.Event()
        """With `auto_ack`: set when a caller waits for a message."""
        self._gate = SuspectGate[AnyMessage](settling, self._acks, self._wake, self._refused)
        self._readers = 0
        self._last_taken = 0
        self._busy_since: int | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._closing = asyncio.Lock()
        self._close_calls = 0
        self.is_open = False

    @property
    def prefetch(self) -> int:
        """The most unacknowledged messages, over all partitions; 1,000 if sized automatically.

        Set it at any time: 0 pauses, None sizes it automatically, and buffered messages above the
        new limit are requeued.
        """
        return self.feed.prefetch

    @prefetch.setter
    def prefetch(self, prefetch: int | None) -> None:
        self.feed.set_prefetch(_checked_prefetch(prefetch))
        self._collect()
        self._requeue(self.feed.surplus())
        self._apply()
        self.changed()

    # --- Opening and closing -----------------------------------------------------------------

    async def open(self) -> Self:
        """Start fetching; entering the block does this. If it is closed meanwhile, it stays closed.

        Raises:
            QueueNotFound: The queue does not exist.
            RaftqError: The cluster is unavailable and `reconnect` is off.
        """
        close_calls = self._close_calls
        async with self._closing:
            self._reconnect.enabled = self._reconnects
        receiver, info = await self._reconnect.run(partial(self._open_receiver, self._proxy))
        info = await receiver.with_policy(info)
        if self.is_open:
            return self
        self._loop = asyncio.get_running_loop()
        self._receiver = receiver
        self.info = info
        if self._close_calls > close_calls:
            return self  # Nobody would stop its tasks.
        self._open_consumers.add(self)
        self._proxy.settler = self
        if not self._has_own_timeout:
            self._visibility_us = info.visibility_us
        if self.feed.is_worker:
            self._handling_us = 0
        else:
            self._handling_us = self._handling_us or info.max_handling_us
            # The longest wait for other handlers when a suspect must run alone.
            self._scheduler.isolation_us = self._visibility_us
            self.feed.set_role(FeedRole.AUTO_ACK if self._auto_ack else FeedRole.ITERATOR)
        self.feed.configure(info)
        # `turns` orders a fair queue's groups.
        receiver.turns.count_unacked = self._unacked.by_group
        self._keep_alive.begin(self._visibility_us)
        self._thread_acks.loop = self._loop
        self.is_open = True
        works = [self._fetch(receiver), self._keep_alive.run(), self._reconnect.watch_loop()]
        works.append(receiver.renew_while(self._is_busy_elsewhere))
        if self.feed.is_worker:
            works.append(self._lookahead.run(receiver.reads, receiver.subscription))
        if self._handling_us:
            works.append(self._nack_overdue())
        if self._auto_ack:
            works.append(self._acknowledge_for_callers(receiver))
        self._tasks = list(map(self._loop.create_task, works))
        # These are called after a reconnect, in which deliveries may have ended.
        self._settling.reattached[self._keep_alive.extend_now] = None
        return self

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._close(error if self.error is None and is_failure(error) else None)

    async def close(self) -> None:
        """Send pending acks, requeue prefetched messages and end the iteration.

        Messages that the application holds can be settled until their visibility timeout ends.
        """
        self._check_loop()
        await self._close(None)

    async def _close(self, failure: BaseException | None) -> None:
        self._reconnect.enabled = False
        self._close_calls += 1
        async with self._closing:
            if self.is_open:
                await self._shut_down(failure)
            elif self._rest_of_close is not None:
                await shielded(asyncio.gather(self._rest_of_close, return_exceptions=True))

    async def _shut_down(self, failure: BaseException | None) -> None:
        self.is_open = False
        self._thread_acks.loop = None
        if self._ticker is not None:
            self._ticker.cancel()
            self._ticker = None
        self._settling.reattached.pop(self._keep_alive.extend_now, None)
        self._collect()
        unused = self._unused = self._buffer.remove(lambda _: True)
        self._unacked.end(unused)
        try:
            await self._stop_tasks()
            await self._settle_rest(unused, failure)
        except asyncio.CancelledError:
            self._rest_of_close = self._loop.create_task(self._finish_close(unused))
            raise
        finally:
            self._unused = []
            self._proxy.settler = DirectSettler(self._settling)
            self._wake_reader.set()
        await self._unregister()

    async def _settle_rest(self, unused: list[AnyMessage], failure: BaseException | None) -> None:
        """Send the last acks, requeue what the application never got, and nack the cause of a `failure`."""
        await self._gate.close()
        self.feed.skipped.make_all_due()
        skipped = self.feed.skipped.take_due()
        requeued = runs_of(unused)
        acked = runs_of(self._acks.unconfirmed())
        groups = dict.fromkeys(target.group for target in (*acked, *requeued, *skipped, *self._unacked.ranges()))

        async def settle_in(group: GroupId) -> None:
            with suppress(RaftqError, TimeoutError):  # The visibility timeout requeues them.
                async with asyncio.timeout(self._seconds):
                    await self._acks.settle_group(group)
                    await self._requeue_in(group, requeued)
                    await self._requeue_in(group, skipped)
                    if failure is not None:
                        await self._nack_cause_in(group, failure)

        try:
            await finish_all(map(settle_in, groups))
        finally:
            self._settling.requeue(skipped)  # A cancelled close would not find them again.

    async def _requeue_in(self, group: GroupId, runs: RangesByTarget) -> None:
        """Requeue one group's ranges, and remove them from `runs`. Raises: RaftqError."""
        own = {target: items for target, items in runs.items() if target.group == group}
        with suppress(StaleReceipt):
            await self._settling.settle(own, NACK, count=False)
        for target in own:
            del runs[target]

    async def _nack_cause_in(self, group: GroupId, failure: BaseException) -> None:
        """Nack the only unsettled message, if it is of this group. Raises: RaftqError."""
        if self._unacked.count != 1:
            return
        [(target, ranges)] = self._unacked.ranges().items()
        [cause] = self._unacked.within(ranges)
        if target.group == group and not is_claimed(cause):
            reason = ExceptionText.of(failure)
            record_losses([cause], "its consumer has nacked it")
            await self._settling.settle(by_target(ranges), NACK, reason=reason)

    async def _finish_close(self, unused: list[AnyMessage]) -> None:
        """Finish a close that was cancelled. The consumer stays registered, so that its client waits for this."""
        await self._settle_rest(unused, None)
        if not self.is_open:
            await self._unregister()

    async def _unregister(self) -> None:
        if unconfirmed := self._acks.unconfirmed():
            withdraw_claims(unconfirmed)
            log.warning(
                "a consumer of queue %r closed with %s, whose messages may be delivered again",
                self.feed.queue,
                counted(len(unconfirmed), "unconfirmed ack"),
            )
        self._open_consumers.discard(self)
        await self._acks.close()

    async def _stop_tasks(self) -> None:
        """Cancel the background tasks. The first one fetches, and its long polls are ended before that."""
        try:
            if self._auto_acks is not None:
                await self._auto_acks.rest()
            if flow := self._flow:
                for task in self._tasks[1:]:
                    task.cancel()
                flow.end()
                await flow.wait_for_receives(min(self._seconds, REVOKE_SECONDS))
        finally:
            await cancel_all(self._tasks)
            self._auto_acks = None

    # --- Iteration ---------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AnyMessage:
        if self._busy_since is not None and self._clock.monotonic() - self._busy_since >= BUSY_US:
            self._acks.send_now()
            await self._yield_loop(self._busy_since)
        elif self._flow is not None and self._flow.has_urgent_take and self._ready:
            for _ in range(_TAKE_ITERATIONS):
                await asyncio.sleep(0)
        message = self.take_ready() or await self._wait_for_message()
        if self._busy_since is None:
            self._busy_since = self._clock.monotonic()
            self._loop.call_soon(self._loop_ran)
        elif not self._ready:
            self._wake_fetcher()
        if tracing.is_enabled:
            tracing.received(message)
        return message

    async def _yield_loop(self, busy_since: int) -> None:
        """Let due requests be written. Busy tasks get the loop only for as long as this one had it."""
        now = self._clock.monotonic()
        until = now + (now - busy_since)
        for _ in range(YIELD_ITERATIONS):
            await asyncio.sleep(0)
            if self._clock.monotonic() >= until:
                return

    def take_ready(self) -> AnyMessage | None:
        """Internal: the next message, if it needs no work on the event loop. Thread-safe."""
        try:
            message = self._ready.popleft()
        except IndexError:
            return None
        self.feed.rate.taken += 1
        if self._handling_us:
            self._begun.append((message, self._clock.monotonic()))
        return message

    def put_back(self, message: AnyMessage) -> None:
        """Internal: the application did not get this message, so it is the next one again."""
        if self._auto_ack:
            self._buffer.acked.appendleft(message)
        elif not self.is_open:
            self._requeue([message])
        elif self._unacked.holds(message):
            self._buffer.put_back(message)
        self._wake_reader.set()

    def has_unsettled(self) -> bool:
        """Internal: whether any message is unacknowledged, and so still being extended."""
        self._collect()
        return bool(self._unacked.count)

    def isolate_after(self, deliveries: int | None) -> None:
        """Internal, right after `open`: handle a suspect alone only after this many deliveries.

        None is for a queue without a delivery limit, where it does not matter who caused a crash.
        """
        self._gate.isolate_after = deliveries

    def is_unsettled(self, message: BaseMessage) -> bool:
        """Internal: whether the message is neither settled nor known to be lost."""
        self._collect()
        return self._unacked.holds(message) and not is_known_lost(message)

    def _check_loop(self) -> None:
        if self.is_open and self._loop is not asyncio.get_running_loop():
            raise wrong_loop_error(self._loop)

    def _wake(self) -> None:
        self._wake_reader.set()
        self.changed()

    def _loop_ran(self) -> None:
        self._busy_since = None
        self._wake_fetcher()

    async def _wait_for_message(self) -> AnyMessage:
        if self._receiver is None:
            raise InvalidArgument("the consumer is not open; use `async with` or `with`")
        self._check_loop()
        if self._auto_ack:
            await deliver_cancellation()
        self._readers += 1
        was_stalled = self.feed.is_stalled
        self.feed.caller_waits()
        if was_stalled:
            self.changed()
        try:
            self._collect()
            if self._first_reader.holders:
                # Wake the first reader: this one may have settled the message that blocked it.
                self._wake_reader.set()
            while not await self._first_reader.acquire(_TURN_SECONDS):
                pass
            try:
                while True:
                    self._admit()
                    if message := self.take_ready():
                        return message
                    if self.error is None:
                        self._asked.set()
                    elif not self._buffer.acking:  # Nobody else would get the messages of an ack in flight.
                        raise self.error
                    if not (self.is_open or self._buffer.acking):
                        raise StopAsyncIteration
                    self._acks.send_now()
                    self._share()
                    self._wake_fetcher()
                    self._wake_reader.clear()
                    await self._wake_reader.wait()
            finally:
                self._first_reader.release()
        except asyncio.CancelledError:
            self.feed.caller_left(gave_up=True)
            if message := await self._promised_message():
                postpone_cancellation()
                return message
            raise
        finally:
            self._readers -= 1
            self._share()
            if self._flow is not None:
                self._flow.review()

    @property
    def promised(self) -> int:
        """Internal: how many messages `auto_ack` has acknowledged, or is about to, for callers that wait."""
        return 0 if self._auto_acks is None else self._auto_acks.promised

    async def _promised_message(self) -> AnyMessage | None:
        """Return the message that `auto_ack` acknowledges for a cancelled caller, unless another will take it."""
        if self._auto_acks is None or self.promised < self._readers:
            return None
        await self._auto_acks.rest()
        return self.take_ready()

    def _admit(self) -> None:
        """Make buffered messages ready, as far as the application may have them now."""
        buffer, scheduler = self._buffer, self._scheduler
        if self._auto_ack or buffer.is_verifying:  # The buffered deliveries may have ended.
            return
        if self._gate.is_idle and not scheduler.is_isolating:
            buffer.let_through()
        if buffer.ready or not buffer.pending:
            return
        if scheduler.next(1 + self.feed.reserved) and self._gate.admit(buffer.pending[0]):
            scheduler.passed_on(buffer.pending[0])
            buffer.ready.append(buffer.pending.popleft())

    def _refused(self, suspect: BaseMessage) -> None:
        """Requeue the group's messages: the suspect's delivery has ended, or the group is unreachable."""
        target = suspect.source.target
        others = self._buffer.remove(lambda message: message.source.target == target)
        is_taken = suspect not in others and self._unacked.holds(suspect)
        self._requeue([suspect, *others] if is_taken else others)

    # --- For a worker, a federated consumer or the Celery transport ------------------------------

    def join(
        self, scheduler: MessageScheduler, changed: Callable[[], None], defers_nack: DefersNack | None = None
    ) -> None:
        """Internal, before `open`: a worker takes the messages from its scheduler, and times them."""
        self._scheduler, self.changed = scheduler, changed
        self._defers_nack = defers_nack
        self.feed.set_role(FeedRole.WORKER if scheduler.fetches_ahead else FeedRole.WORKER_WITHOUT_PREFETCH)
        scheduler.feeds.append(self.feed)

    def review(self, slots: int | None = None) -> None:
        """Internal: carry out what the scheduler has decided. Raises what has ended a worker's consumer.

        For a consumer that is iterated, `slots` replaces the number of waiting callers from now on.
        """
        if not self.feed.is_worker:
            self._scheduler.offer(self.feed, self._readers if slots is None else slots)
        elif self.error is not None:
            raise self.error
        elif self.feed.is_stalled:
            self._requeue(self.feed.surplus())
        elif self.feed.slots:
            self._acks.send_now()
        elif self._slots and not self._unacked.count and self._flow is not None:
            self._flow.has_received = True  # Another queue's message has taken the slot.
        self._slots = self.feed.slots if self.feed.is_worker else slots
        if self._auto_ack and self._readers and self.error is None:
            self._asked.set()  # Another part's ack may have failed.
        self._apply()

    async def start_suspect(self, suspect: BaseMessage) -> bool:
        """Internal: record in the log that a suspect's handler starts. If that fails, it is requeued."""
        return await self._gate.start(suspect)

    async def finish_suspect(self, suspect: BaseMessage) -> None:
        """Internal: commit a suspect's ack, before another handler can crash the process."""
        self._collect()
        await self._gate.finish(suspect)

    async def confirm_held(self, message: BaseMessage) -> bool:
        """Internal: ask the queue whether this delivery still lasts. Raises: RaftqError."""
        if not self.is_unsettled(message):
            return False
        try:
            await self._settling.extend([message], self._visibility_us / SECOND_US)
        except StaleReceipt:
            return False
        return True

    async def current_info(self) -> QueueInfo | None:
        """Internal: the subscription's options as they are now, if the cluster can tell."""
        return await self._receiver.current_info(self._seconds) if self._receiver else None

    # --- Carrying out the scheduler's decisions --------------------------------------------------

    def _share(self) -> None:
        if not self.feed.is_worker:
            self._scheduler.offer(self.feed, self._readers if self._slots is None else self._slots)

    def _apply(self) -> None:
        """Adjust the fetching to the feed, which may want more messages than before, or fewer."""
        if self._flow is not None:
            self._flow.review()
        self._wake_fetcher()
        self._tick_later()

    def _tick_later(self) -> None:
        if self._ticker is None and self.is_open and self._scheduler.needs_tick(self.feed):
            self._ticker = self._loop.call_later(TICK_US / SECOND_US, self._tick)

    def _tick(self) -> None:
        self._ticker = None
        if self._buffer and self._receiver:
            self._receiver.check_options()
        for messages, delay_us in self._scheduler.tick(self.feed):
            self._requeue(messages, delay_us)
        self._lookahead.tick()
        self._wake()
        self._tick_later()

    def _requeue(self, messages: Sequence[BaseMessage], delay_us: int = 0) -> None:
        if messages:
            self._unacked.end(messages)
            self._settling.requeue(runs_of(messages), delay_us)

    def _requeue_abandoned(self, messages: Sequence[BaseMessage]) -> None:
        if self.feed.is_by_key:
            self._drop_same_key(messages)
        self._requeue(messages)

    async def _requeue_skipped(self) -> None:
        """Requeue what a worker skipped for a busy key, and await the commit, so it returns before later messages."""
        while runs := self.feed.skipped.take_due():
            try:
                with suppress(RaftqError):
                    with suppress(StaleReceipt):
                        seconds = _REQUEUE_SKIPPED_SECONDS
                        await self._settling.settle(runs, NACK, count=False, seconds=seconds)
                    runs = {}
            finally:
                self._settling.requeue(runs)

    def _follow_timeout(self, timeout_us: int) -> None:
        """Receive and extend with another visibility timeout."""
        self._visibility_us = timeout_us
        if not self.feed.is_worker:
            self._scheduler.isolation_us = timeout_us
        self._keep_alive.change(timeout_us)
        if self._flow is not None:
            self._flow.end()

    def _options_changed(self, info: QueueInfo) -> None:
        self.info = info
        if not self._has_own_timeout and info.visibility_us != self._visibility_us:
            self._follow_timeout(info.visibility_us)
        pace = self.feed.pace  # The limits on prefetching that the queue's options impose.
        self._requeue(self.feed.configure(info))
        if self.feed.pace != pace and self.is_open:
            self._wake()
            self._apply()

    # --- Settling ----------------------------------------------------------------------------

    async def settle_ack(self, messages: Sequence[BaseMessage]) -> None:
        """Internal: buffer the acks; they are sent within a few milliseconds."""
        if not (self.is_open and all(map(claim_ack, messages))):
            await self._settling.ack(messages)  # It raises for those that are settled in another way.
            return
        self.settled(messages)
        for message in messages:
            full_buffer = self._acks.note(message)
            if full_buffer is not None:
                await self._reconnect.run(full_buffer.settle)
        if self.feed.is_limited:  # By a delivery rate, or a limit of messages in flight.
            self._acks.send_now()

    def ack_nowait(self, message: BaseMessage) -> bool:
        """Internal: buffer an ack from any thread. Returns False if it needs `settle_ack` instead."""
        return self.is_open and claim_ack(message) and self._thread_acks.add(message)

    def _collect(self) -> None:
        """Collect the acks that other threads have buffered."""
        messages = self._thread_acks.take()
        for message in messages:
            self._acks.note(message)
        if messages:
            if self.feed.is_limited:
                self._acks.send_now()
            self.settled(messages)

    async def settle_nack(self, messages: Sequence[BaseMessage], **how: Unpack[NackOptions]) -> None:
        with ClaimBlock(ranges_of(messages), nack_kind(count=how["count"], reject=how["reject"])) as claims:
            if granted := claims.granted(messages):
                await self._nack(granted, how)

    async def _nack(self, messages: Sequence[BaseMessage], how: NackOptions) -> None:
        if self._defers_nack is not None:
            messages = [each for each in messages if not self._defers_nack(each, how)]
            if not messages:
                return
        if self.feed.is_by_key and not how["reject"]:
            self._drop_same_key(messages)
        try:
            await self._reconnect.run(partial(self._settling.nack, messages, **how))
        except StaleReceipt as error:
            if not self._reconnects:
                raise
            log.warning("a nack came too late: %s", printable(error))

    def _drop_same_key(self, messages: Sequence[BaseMessage]) -> None:
        """Drop buffered messages that the group requeues with a nacked one: later ones of its key
        and delivery.
        """
        behind = self._buffer.remove_successors
        self.settled([successor for message in messages for successor in behind(message)])

    async def settle_extend(self, messages: Sequence[BaseMessage], seconds: Duration) -> None:
        await self._reconnect.run(partial(self._settling.extend, messages, seconds))

    def settled(self, messages: Sequence[BaseMessage]) -> None:
        if self._begun:
            self._record_begun()
        if self.feed.is_shared and self._unacked.count >= self.feed.prefetch:
            self._loop.call_soon(self.changed)  # It can compete for a slot again.
        self._unacked.end(messages)
        self._wake_fetcher()
        if self._readers and (self._buffer.pending or self._scheduler.is_isolating):
            self._wake_reader.set()

    async def flush(self) -> None:
        """Wait until all acks so far are committed.

        Raises:
            StaleReceipt: Some acks since the last flush came too late; `failed` lists them.
            RaftqError: The cluster is unavailable and `reconnect` is off. `failed` lists the acks that
                are unconfirmed or came too late. The outcome is unknown, since they will be sent again.
        """
        self._check_loop()
        self._collect()
        await self._acks.flush()

    # --- Fetching ----------------------------------------------------------------------------

    async def _fetch(self, receiver: Receiver[AnyMessage]) -> None:
        """Poll once, then keep a `ReceiveFlow` running. After a failure, poll until the cluster responds."""
        feed = self.feed
        demand = ConsumerDemand(
            room=feed.room,
            wanted=feed.wanted,
            wanted_bytes=feed.wanted_bytes,
            is_idle=feed.is_idle,
            is_ahead=feed.is_ahead,
            is_watching=feed.is_watching,
            accept=self._accept,
            report=self._report,
        )

        async def run_flow() -> None:
            if flow := self._flow:
                try:
                    await receiver.run(flow)
                finally:
                    self._flow = None
            await self._take(receiver)

        try:
            with receiver.observing(self._options_changed):
                self._report(True)
                await self._reconnect.run(partial(self._take, receiver))
                while self.is_open:
                    self._flow = receiver.flow(
                        demand, seconds=self._seconds, visibility_us=self._visibility_us, prefetch=True
                    )
                    if feed.skipped.count:
                        self._flow.assume_ready()
                    await self._reconnect.run(run_flow)
        except Exception as error:  # Any error must end the iteration.
            self._keep_alive.extend_now()  # If the queue is gone, so are its deliveries.
            self._fail(error)

    async def _take(self, receiver: Receiver[AnyMessage]) -> None:
        self._report(True)
        await self._requeue_skipped()
        while not (wanted := self.feed.wanted()):
            self._has_demand.clear()
            await self._has_demand.wait()
            await self._requeue_skipped()
        self._has_demand.set()
        if not self.is_open:
            return
        begun = self._clock.monotonic()
        messages = await receiver.take(
            wanted,
            seconds=self._seconds,
            visibility_us=self._visibility_us,
            max_bytes=self.feed.wanted_bytes(),
            prefetch=True,
        )
        if messages:
            self._accept(messages, self._clock.monotonic() - begun)
            if self.feed.pace:
                receiver.turns.update()
        self._report(self.feed.skipped.count > 0)  # The flow will tell.

    def _accept(self, messages: list[AnyMessage], took_us: int) -> None:
        if not self.is_open:
            self._unused += messages
            return
        self._keep_alive.delivered()
        self._gate.review(messages)
        self._requeue(self.feed.delivered(messages, took_us))
        self._wake()
        if overshoot := self._scheduler.overshoot(self.feed):
            self._requeue(overshoot)
        self._loop.call_soon(self._accepted)

    def _accepted(self) -> None:
        """Do the part of `_accept` that can wait until a handler has started."""
        if self.is_open and self._receiver is not None:
            self._receiver.check_options()
            self._apply()

    def _report(self, has_supply: bool) -> None:
        self.feed.report(has_supply)
        if self.feed.is_shared:
            self.changed()

    def _is_busy_elsewhere(self) -> bool:
        """Whether it is not paused, but neither has a message nor waits for one."""
        return self.prefetch > 0 and not (self.error or self._unacked.count or self.feed.is_idle())

    def _wake_fetcher(self) -> None:
        if self._flow is None:
            if not self._has_demand.is_set() and (self.feed.skipped.due or self.feed.wanted()):
                self._has_demand.set()
        elif self.feed.skipped.due:
            self._flow.end()
        else:
            self._flow.wake()

    # --- Overdue messages and auto_ack -----------------------------------------------------------

    def _record_begun(self) -> None:
        while self._begun:
            message, self._last_taken = self._begun.popleft()
            self._unacked.begin(message, self._last_taken)

    async def _nack_overdue(self) -> None:
        seconds = self._handling_us / SECOND_US
        reason = f"{OVERDUE}{seconds:g} s"
        while True:
            await asyncio.sleep(seconds / HANDLING_FRACTION)
            self._collect()
            self._record_begun()
            limit = self._clock.monotonic() - self._handling_us
            overdue = self._unacked.take_overdue(limit)
            record_losses(overdue, reason)
            warn_of_losses(overdue, reason)
            runs = by_batch(SourceRange(each.source, each.offset, each.offset + 1) for each in overdue)
            if runs and not self._readers and self._last_taken < limit:
                self.feed.stall()
                self._requeue(self.feed.surplus())
                self._apply()
            with suppress(RaftqError):  # It is no longer extended, so it expires.
                await self._settling.settle(runs, NACK, reason=reason)
            if runs:
                # Later messages of its key may have been requeued with it.
                self._keep_alive.extend_now()
            self._wake_fetcher()

    async def _acknowledge_for_callers(self, receiver: Receiver[AnyMessage]) -> None:
        async def ack(messages: Sequence[AnyMessage]) -> None:
            self._wake_fetcher()
            await self._reconnect.run_once(partial(self._settling.ack, messages))

        def wanted() -> int:
            own = self._readers - self.promised
            return own if self.unserved_callers is None else min(own, self.unserved_callers())

        self._auto_acks = AutoAck(
            self.feed,
            ack,
            seconds=self._seconds,
            has_several_groups=lambda: len(set(receiver.info.groups)) > 1,
            requeue=self._requeue,
            wanted=wanted,
            wake=self._wake,
            fail=self._fail,
        )
        await self._auto_acks.run(self._asked)

    def _fail(self, error: BaseException) -> None:
        self.error = error
        self._wake()


def _nothing() -> None:
    pass


def _checked_prefetch(prefetch: int | None) -> int | None:
    if prefetch is not None and not (isinstance(prefetch, int) and 0 <= prefetch <= MAX_RECEIVE_MESSAGES):
        raise InvalidArgument(f"prefetch must be 0 to {MAX_RECEIVE_MESSAGES} messages, not {shown(prefetch)}")
    return prefetch


def _checked_prefetch_bytes(prefetch_bytes: Size) -> int:
    size = parse_size(prefetch_bytes, "prefetch_bytes")
    if size < 1:
        raise InvalidArgument(f"prefetch_bytes is at least 1, not {shown(prefetch_bytes)}")
    return size


def _handling_us(max_handling_time: Duration | None) -> int:
    if max_handling_time is None:
        return 0
    return duration_us(max_handling_time, "max_handling_time", high_us=VISIBILITY_US_MAX)
