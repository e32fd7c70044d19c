"""The consumer: prefetches messages, keeps them alive, and acknowledges them in ranges.

    group --fetch--> buffered --iteration--> being handled --ack/nack--> settled
                        `-------------- extended --------------'

Background tasks fetch, extend the unacknowledged messages, and requeue what the application will not
get to soon.

Rules:

1. A message that is known to be lost is not passed to the application (`keep_alive.py`).
2. A message handled for longer than `max_handling_time` is nacked. If the application asks for no
   message for as long, the buffer is requeued too, and fetching pauses until it does.
3. With `auto_ack` the application gets a message after its ack is committed, so never twice.
4. Iteration yields to the event loop regularly, even if the handler never does.
5. Only `take_ready` and `ack_nowait` may be called from other threads.
6. On a queue that is fair or limited, it fetches for waiting callers, whatever `prefetch` allows
   (`pace.py`). It checks the queue's options while it receives or buffers messages.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Final, Generic, Self, Unpack

from raftq.client import tracing
from raftq.client.consuming.acks import Acks, receipts_in
from raftq.client.consuming.flow import CREDIT_US, Demand, Flow
from raftq.client.consuming.keep_alive import KeepAlive
from raftq.client.consuming.pace import Pace, pace_of
from raftq.client.consuming.prefetch import DEFAULT_PREFETCH, HandlingRate, PrefetchBuffer
from raftq.client.consuming.receive import Receiver
from raftq.client.consuming.reconnect import Reconnect, log
from raftq.client.consuming.settle import (
    DirectSettler,
    SettlerProxy,
    Settling,
    is_failure,
    runs_of,
    sendable,
)
from raftq.client.consuming.suspects import SuspectGate
from raftq.client.consuming.thread_acks import ThreadAcks
from raftq.client.consuming.unacked import UnackedMessages
from raftq.client.message import AnyMessage, BaseMessage, DeliveryReceipt, Nack, Settler
from raftq.client.options import duration_us, shown, visibility_us
from raftq.client.ports import SECOND_US, Outside
from raftq.client.transport.misuse import wrong_loop_error
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import InvalidArgument, RaftqError, StaleReceipt
from raftq.limits import MAX_RECEIVE_BYTES, MAX_RECEIVE_MESSAGES, VISIBILITY_MICROS_MAX
from raftq.parsing import Duration, Size, parse_size
from raftq.redaction import printable
from raftq.tasks import cancel_all
from raftq.wire.requests import NACK

HANDLING_FRACTION: Final = 8
"""Checks for overdue messages per `max_handling_time`."""

BUSY_MICROS: Final = 10_000
"""Iteration yields when the event loop has not run for this long."""

YIELD_ITERATIONS: Final = 10
"""Loop iterations until a due request is written: a timer, its task, their tasks, the socket."""

AHEAD_MAX: Final = 1_000
"""The most messages acknowledged together with `auto_ack`."""

SHRINK_SECONDS: Final = 1.0
"""How often an automatic prefetch is compared with what the application took."""

AHEAD_CREDIT_MICROS: Final = 250_000
"""How long credit stands that was sized by the recent handling rate."""

REVOKE_SECONDS: Final = 1.0
"""How long closing waits to hear what its credit was used for. Later messages are requeued anyway."""


class Consumer(DirectSettler, Generic[AnyMessage]):
    """An async iterator over a subscription's messages; see `AsyncClient.consumer`.

    Use it as a context manager. Leaving the block sends pending acks and requeues prefetched
    messages without counting a failure. If an exception leaves the block while exactly one message
    is unsettled, that message is nacked.

    Iteration raises `QueueNotFound` if the queue is deleted and, without `reconnect`, a retriable
    `RaftqError` if the cluster is unavailable for longer than the client's timeout.
    """

    def __init__(
        self,
        outside: Outside,
        settling: Settling,
        open_receiver: Callable[[Settler], Awaitable[tuple[Receiver[AnyMessage], QueueInfo]]],
        *,
        queue: str,
        prefetch: int | None,
        prefetch_bytes: Size,
        visibility_timeout: Duration | None,
        max_handling_time: Duration | None,
        auto_ack: bool,
        reconnect: bool,
        seconds: float,
    ) -> None:
        self._prefetch = _checked_prefetch(prefetch)
        self._is_automatic = prefetch is None
        self._prefetch_bytes = _checked_prefetch_bytes(prefetch_bytes)
        self._clock = outside.clock
        self._settling = settling
        self._open_receiver = open_receiver
        self._proxy = SettlerProxy(self)
        self._seconds = seconds
        self._visibility_us = visibility_us(visibility_timeout)
        self._handling_us = _handling_us(max_handling_time)
        self._auto_ack = auto_ack
        self._reconnects = reconnect
        self._reconnect = Reconnect(outside, queue, enabled=reconnect)
        self._is_by_key = False
        self._receiver: Receiver[AnyMessage] | None = None
        self._buffer = PrefetchBuffer[AnyMessage]()
        self._ready: deque[AnyMessage] = deque() if auto_ack else self._buffer.ready
        self._rate = HandlingRate(self._clock)
        self._ahead = 0
        """The size of an automatic prefetch, as last computed."""
        self.pace: Pace | None = None
        """Internal: None unless the queue is fair or limited."""
        self._accepted_at = 0
        self._auto_acking = 0
        self._unacked = UnackedMessages()
        self._acks = Acks(settling, self._fail, self._reconnect)
        self._thread_acks = ThreadAcks(self._collect)
        self._begun: deque[tuple[BaseMessage, int]] = deque()
        """Messages and when they were taken, until the event loop records that."""
        self._error: BaseException | None = None
        self._wake_reader = asyncio.Event()
        """Wakes the first reader; the others wait for `_first_reader`."""
        self._first_reader = asyncio.Lock()
        self._room = asyncio.Event()
        """Wakes the fetching task while it has no flow."""
        self._flow: Flow[AnyMessage] | None = None
        self._unused: list[AnyMessage] = []
        """The messages that closing requeues."""
        self._keep_alive = KeepAlive(
            settling,
            self._unacked,
            self._buffer,
            on_lost=self._wake_fetcher,
            on_extended=self._wake,
        )
        self._demand = asyncio.Event()
        """With `auto_ack`: a reader waits."""
        self._gate = SuspectGate[AnyMessage](settling, self._acks, self._wake, self._refused)
        self._is_eligible: Callable[[AnyMessage], bool] | None = None
        self._is_none_eligible = False
        self._readers = 0
        self._readers_peak = 1
        self._last_taken = 0
        self._busy_since: int | None = None
        self._is_stalled = False
        """Fetching is paused by rule 2."""
        self._tasks: list[asyncio.Task[None]] = []
        self.is_open = False
        self.nacks_overdue = True
        """Internal: a worker that enforces `max_handling_time` itself clears it before `open`."""
        self.free_slots: Callable[[], int] | None = None
        """Internal, for a reader that only passes messages on: how many more could start now. Under
        rule 6 it replaces the number of waiting callers. Set `prefetch` again when it changes."""

    @property
    def prefetch(self) -> int:
        """The most unacknowledged messages, over all partitions; 1,000 if sized automatically.

        Set it at any time: 0 pauses, None sizes it automatically, and buffered messages above the
        new limit are requeued.
        """
        return self._prefetch

    @prefetch.setter
    def prefetch(self, prefetch: int | None) -> None:
        self._prefetch = _checked_prefetch(prefetch)
        self._is_automatic = prefetch is None
        self._collect()
        self._requeue_surplus()
        self._review()

    # --- Opening and closing -----------------------------------------------------------------

    async def open(self) -> Self:
        """Start fetching; entering the block does this.

        Raises:
            QueueNotFound: The queue does not exist.
            RaftqError: The cluster is unavailable and `reconnect` is off.
        """
        self._loop = asyncio.get_running_loop()
        self._proxy.settler = self
        self._reconnect.enabled = self._reconnects
        opening = partial(self._open_receiver, self._proxy)
        self._receiver, info = await self._reconnect.run(opening)
        self._visibility_us = self._visibility_us or info.visibility_us
        self._handling_us = (self._handling_us or info.max_handling_us) if self.nacks_overdue else 0
        self._is_by_key = info.is_by_key
        self._info = info
        self.pace = pace_of(info)
        self._receiver.turns.count_held = self._unacked.by_group
        self._gate.isolation_seconds = self._visibility_us / SECOND_US
        self._keep_alive.begin(self._visibility_us)
        self._thread_acks.loop = self._loop
        self.is_open = True
        works = [
            self._fetch(self._receiver),
            self._keep_alive.run(),
            self._shrink(self._receiver),
            self._reconnect.watch_loop(),
        ]
        if self._handling_us:
            works.append(self._nack_overdue())
        if self._auto_ack:
            works.append(self._acknowledge_ahead())
        self._tasks = list(map(self._loop.create_task, works))
        self._settling.reattached[self._keep_alive.extend_now] = None
        return self

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self._close(error if self._error is None and is_failure(error) else None)

    async def close(self) -> None:
        """Send pending acks, requeue prefetched messages and end the iteration.

        Messages that the application holds can be settled until their visibility timeout ends.
        """
        self._check_loop()
        await self._close(None)

    async def _close(self, failure: BaseException | None) -> None:
        self._reconnect.enabled = False
        if not self.is_open:
            return
        self.is_open = False
        self._thread_acks.loop = None
        self._settling.reattached.pop(self._keep_alive.extend_now, None)
        self._collect()
        unused = self._unused = self._buffer.remove(lambda _: True)
        self._unacked.end(unused)
        try:
            await self._stop_tasks()
            await self._gate.close()
            async with asyncio.timeout(self._seconds):
                await self._acks.settle()
                with suppress(StaleReceipt):
                    await self._settling.settle(runs_of(unused), NACK, count=False)
                if failure is not None and self._unacked.count == 1:
                    reason = sendable(str(failure) or type(failure).__name__)
                    await self._settling.settle(self._unacked.runs(), NACK, reason=reason)
        except (RaftqError, TimeoutError):
            pass  # The visibility timeout requeues them.
        finally:
            self._unused = []
            self._proxy.settler = DirectSettler(self._settling)
            self._wake_reader.set()
        await self._acks.close()

    async def _stop_tasks(self) -> None:
        """Revoke the credit before cancelling the task that fetches, which is the first."""
        try:
            if flow := self._flow:
                for task in self._tasks[1:]:
                    task.cancel()
                flow.end()
                await flow.wait_for_receives(min(self._seconds, REVOKE_SECONDS))
        finally:
            await cancel_all(self._tasks)

    # --- Iteration ---------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AnyMessage:
        if (
            self._busy_since is not None
            and self._clock.monotonic() - self._busy_since >= BUSY_MICROS
        ):
            self._acks.send_now()
            for _ in range(YIELD_ITERATIONS):
                await asyncio.sleep(0)
        message = self.take_ready() or await self._wait_for_message()
        if self._busy_since is None:
            self._busy_since = self._clock.monotonic()
            self._loop.call_soon(self._loop_ran)
        if not self._ready:
            self._wake_fetcher()
        if tracing.is_enabled:
            tracing.received(message)
        return message

    def take_ready(self) -> AnyMessage | None:
        """Internal: the next message, if it needs no work on the event loop. Thread-safe."""
        try:
            message = self._ready.popleft()
        except IndexError:
            return None
        self._rate.taken += 1
        if self._handling_us:
            self._begun.append((message, self._clock.monotonic()))
        return message

    def put_back(self, message: AnyMessage) -> None:
        """Internal: the application did not get this message, so it is the next one again."""
        if self._auto_ack or (self.is_open and self._unacked.holds(message)):
            self._ready.appendleft(message)
            self._wake_reader.set()
        elif not self.is_open:
            self._requeue([message])

    def hand_out_only(
        self, is_eligible: Callable[[AnyMessage], bool], wake: asyncio.Event
    ) -> QueueInfo:
        """Internal, for a worker after `open`: skip messages until they are eligible.

        The worker uses `poll` and `expect` in place of iteration, and `wake` tells it when to. It
        settles each message by itself, so isolating a suspect may wait without limit.
        """
        self._is_eligible = is_eligible
        self._wake_reader = wake
        self._gate.isolation_seconds = None
        return self._info

    async def current_info(self) -> QueueInfo | None:
        """Internal: the queue's options as they are now, if the cluster can tell."""
        return await self._receiver.current_info(self._seconds) if self._receiver else None

    def poll(self) -> AnyMessage | None:
        """Internal: the next message, if there is one now. Raises as iteration does."""
        self._collect()
        self._admit()
        message = self.take_ready()
        if message is None and self._error is not None:
            raise self._error
        return message

    def expect(self, readers: int) -> None:
        """Internal: fetch as if this many readers were waiting."""
        was_waiting, self._readers = self._readers, readers
        if was_waiting and not (readers or self._unacked.count) and self._flow is not None:
            self._flow.review(has_received=True)  # Another queue's message has taken the slot.
        if readers:
            self._readers_peak = max(self._readers_peak, readers)
            self._is_stalled = False
            self._acks.send_now()
        self._review()

    def _review(self) -> None:
        """The application may want more messages than before, or fewer."""
        self._review_credit()
        self._wake_fetcher()

    def has_buffered(self) -> bool:
        """Internal: whether it holds messages that the application has not taken."""
        return bool(self._buffer)

    def has_unsettled(self) -> bool:
        """Internal: whether it is keeping any message alive."""
        self._collect()
        return bool(self._unacked.count)

    def requeue_first_deliveries(self) -> bool:
        """Internal: requeue the buffer, unless it is empty or a message was delivered before."""
        buffered = self._buffer.recall()
        if not buffered or any(message.delivery_count > 1 for message in buffered):
            return False
        self._requeue(self._buffer.remove(lambda _: True))
        return True

    def isolate_after(self, deliveries: int | None) -> None:
        """Internal, right after `open`: handle a suspect alone only after this many deliveries.

        None is for a queue without a delivery limit, where it does not matter who caused a crash.
        """
        self._gate.isolate_after = deliveries

    def is_unsettled(self, message: BaseMessage) -> bool:
        """Internal: whether the message is neither settled nor known to be lost."""
        self._collect()
        return self._unacked.holds(message)

    def _check_loop(self) -> None:
        if self.is_open and self._loop is not asyncio.get_running_loop():
            raise wrong_loop_error(self._loop)

    def _wake(self) -> None:
        self._wake_reader.set()

    def _loop_ran(self) -> None:
        self._busy_since = None

    async def _wait_for_message(self) -> AnyMessage:
        if self._receiver is None:
            raise InvalidArgument("the consumer is not open; use `async with` or `with`")
        self._check_loop()
        self._readers += 1
        self._readers_peak = max(self._readers_peak, self._readers)
        self._is_stalled = False
        try:
            self._collect()
            if self._first_reader.locked():
                # Wake the first reader: this one may have settled the message that blocked it.
                self._wake_reader.set()
            async with self._first_reader:
                while True:
                    self._admit()
                    if message := self.take_ready():
                        return message
                    if self._error is not None:
                        raise self._error
                    if not self.is_open:
                        raise StopAsyncIteration
                    self._acks.send_now()
                    self._demand.set()
                    self._wake_fetcher()
                    self._wake_reader.clear()
                    await self._wake_reader.wait()
        finally:
            self._readers -= 1
            self._review_credit()

    def _admit(self) -> None:
        """Make buffered messages ready, as far as the application may have them now."""
        buffer, gate = self._buffer, self._gate
        if self._auto_ack or self._keep_alive.is_verifying:
            return
        if gate.is_idle and self._is_eligible is None:
            buffer.release()
        if buffer.ready or not buffer.pending:
            return
        message = gate.started
        if message is None or not self._unacked.holds(message):
            message = next(filter(self._is_eligible, buffer.pending), None)
        self._is_none_eligible = message is None
        if message and gate.admit(message, handling=self._unacked.count - len(buffer)):
            buffer.pending.remove(message)
            buffer.ready.append(message)

    def _refused(self, suspect: AnyMessage) -> None:
        """Requeue the group's messages: the suspect's delivery has ended, or the group is unreachable."""
        target = suspect.source.target
        self._requeue(self._buffer.remove(lambda message: message.source.target == target))

    # --- Settling ----------------------------------------------------------------------------

    async def settle_ack(self, messages: Sequence[BaseMessage]) -> None:
        """Internal: buffer the acks; they are sent within a few milliseconds."""
        if not self.is_open:
            await self._settling.ack(messages)
            return
        self.settled(messages)
        for message in messages:
            full_buffer = self._acks.note(message)
            if full_buffer is not None:
                await self._reconnect.run(full_buffer.settle)
        if self.pace and self.pace.is_limited:
            self._acks.send_now()

    def ack_nowait(self, message: BaseMessage) -> bool:
        """Internal: buffer an ack from any thread. Returns False if the consumer is closed."""
        return self._thread_acks.add(message)

    def _collect(self) -> None:
        """Collect the acks that other threads have buffered."""
        messages = self._thread_acks.take()
        for message in messages:
            self._acks.note(message)
        if messages:
            if self.pace and self.pace.is_limited:
                self._acks.send_now()
            self.settled(messages)

    async def settle_nack(self, messages: Sequence[BaseMessage], **how: Unpack[Nack]) -> None:
        if self._is_by_key and not how["reject"]:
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
        first: dict[tuple[int, int, bytes | None], int] = {}
        for message in messages:
            key = (message.partition, message.source.delivery, message.key)
            first[key] = min(message.offset, first.get(key, message.offset))

        def is_behind(message: BaseMessage) -> bool:
            key = (message.partition, message.source.delivery, message.key)
            return message.offset > first.get(key, message.offset)

        self.settled(self._buffer.remove(is_behind))

    async def settle_extend(self, messages: Sequence[BaseMessage], seconds: Duration) -> None:
        await self._reconnect.run(partial(self._settling.extend, messages, seconds))

    def settled(self, messages: Sequence[BaseMessage]) -> None:
        if self._begun:
            self._record_begun()
        self._unacked.end(messages)
        self._wake_fetcher()
        if self._readers and self._buffer.pending:
            self._wake_reader.set()

    async def flush(self) -> None:
        """Wait until all acks so far are committed.

        Raises:
            StaleReceipt: Some acks since the last flush came too late; `failed` lists them.
            RaftqError: The cluster is unavailable and `reconnect` is off.
        """
        self._check_loop()
        self._collect()
        await self._reconnect.run(self._acks.settle)
        self._acks.raise_stale()

    # --- Fetching ----------------------------------------------------------------------------

    async def _fetch(self, receiver: Receiver[AnyMessage]) -> None:
        """Poll once, then keep a flow running. After a failure, poll until the cluster responds."""
        demand = Demand(
            room=self._room_left,
            wanted=self._wanted,
            wanted_bytes=self._fetch_bytes,
            wanted_for_us=lambda: (
                AHEAD_CREDIT_MICROS
                if (self._is_automatic or self.pace) and self._ahead
                else CREDIT_US
            ),
            is_idle=self._is_idle,
            accept=self._accept,
        )

        async def run_flow() -> None:
            if flow := self._flow:
                try:
                    await receiver.run(flow)
                finally:
                    self._flow = None
            await self._take(receiver, existing=True)

        try:
            if self.pace and not self._wanted():  # The first receive may be far off.
                await receiver.subscribe()
            await self._reconnect.run(partial(self._take, receiver, existing=False))
            while self.is_open:
                self._flow = receiver.flow(
                    demand, seconds=self._seconds, visibility_us=self._visibility_us, prefetch=True
                )
                await self._reconnect.run(run_flow)
        except Exception as error:  # Any error must end the iteration.
            self._fail(error)

    async def _take(self, receiver: Receiver[AnyMessage], *, existing: bool) -> None:
        while not (wanted := self._wanted()):
            self._room.clear()
            await self._room.wait()
        self._room.set()
        if not self.is_open:
            return
        begun = self._clock.monotonic()
        messages = await receiver.take(
            wanted,
            seconds=self._seconds,
            visibility_us=self._visibility_us,
            max_bytes=self._fetch_bytes(),
            existing=existing,
            prefetch=True,
        )
        if messages:
            self._accept(messages, self._clock.monotonic() - begun)
            if self.pace:
                receiver.turns.update()

    def _accept(self, messages: list[AnyMessage], took_us: int) -> None:
        if not self.is_open:
            self._unused += messages
            return
        self._accepted_at = self._clock.monotonic()
        if self._receiver is not None:
            self._receiver.check_options()
        self._keep_alive.delivered()
        self._rate.fetched(took_us)
        self._gate.review(messages)
        self._unacked.add(messages)
        self._buffer.pending += messages
        self._is_none_eligible = False
        self._requeue_surplus()  # The limit may have been lowered meanwhile.
        if self.pace and len(messages) > self._readers_peak + self.pace.ahead_max:
            self._keep_only(self._takers() + self._ahead)  # They were asked for before the limit.
        self._wake_reader.set()

    def _is_idle(self) -> bool:
        return self._readers > (0 if self._is_none_eligible else len(self._buffer))

    def _fetch_bytes(self) -> int:
        return min((self._prefetch_bytes + 1) // 2, MAX_RECEIVE_BYTES)

    def _room_left(self) -> int:
        room = 0 if self._is_stalled else self._prefetch - self._unacked.count
        if self.pace and not self.pace.ahead_max:
            return max(min(room, self._wanted_at(self.pace)), 0)
        return room

    def _takers(self) -> int:
        return self._readers if self.free_slots is None else self.free_slots()

    def _wanted_at(self, pace: Pace) -> int:
        """Rule 6, apart from `prefetch`. It may be negative."""
        takers, buffered = self._takers(), len(self._buffer)
        if self._auto_ack:
            buffered += self._auto_acking + len(self._ready)
        if takers and self._is_none_eligible and buffered:
            return max(takers - buffered, int(buffered <= takers)) if pace.is_limited else takers
        self._readers_peak = max(self._readers_peak, takers)
        recent = max(self._rate.recent() - self._readers_peak, 0)
        self._ahead = min(self._rate.briefly(recent), pace.ahead_max)
        is_early = 2 * (buffered - takers) > self._ahead
        return 0 if is_early else takers + self._ahead - buffered

    def _wanted(self) -> int:
        """How many messages to fetch now; 0 while a larger fetch later is better."""
        room = self._prefetch - self._unacked.count
        if room <= 0 or self._is_stalled:
            return 0
        buffered = len(self._buffer)
        is_blocked = self._readers and self._is_none_eligible
        is_early = 2 * room < self._prefetch or (self._is_automatic and 2 * buffered > self._ahead)
        if is_early and buffered > self._readers and not (is_blocked or self.pace):
            return 0
        is_full = self._unacked.bytes + self._fetch_bytes() > self._prefetch_bytes
        if is_full and (buffered or not self._readers):
            return 0
        if pace := self.pace:
            most = 1 + self._ahead if pace.is_one_by_one else room
            return max(min(self._wanted_at(pace), most, room), 0)
        if not self._is_automatic:
            return room
        if is_blocked:
            return min(max(self._readers, buffered), room)
        # That each reader took one message says nothing about how fast they are.
        self._ahead = max(self._rate.recent() - self._readers_peak, 0)
        least = 0 if self._unacked.count or self._is_eligible else 1  # A worker says what it needs.
        return min(max(self._readers + self._ahead - buffered, least), room)

    def _wake_fetcher(self) -> None:
        if self._flow is not None:
            self._flow.wake()
        elif not self._room.is_set() and self._wanted():
            self._room.set()

    def _review_credit(self) -> None:
        if self._flow is not None:
            self._flow.review()

    def _requeue_surplus(self) -> None:
        surplus = self._unacked.count - (0 if self._is_stalled else self._prefetch)
        if surplus > 0:
            buffered = self._buffer.recall()
            self._requeue([buffered.pop() for _ in range(min(surplus, len(buffered)))][::-1])

    def _requeue(self, messages: list[AnyMessage]) -> None:
        self._unacked.end(messages)
        self._settling.requeue(runs_of(messages))

    def _keep_only(self, messages: int) -> None:
        """Requeue the rest of the buffer."""
        if len(self._buffer) > max(messages, 0):
            buffered = self._buffer.recall()
            self._requeue([buffered.pop() for _ in range(len(buffered) - max(messages, 0))][::-1])
            self._wake_reader.set()

    async def _shrink(self, receiver: Receiver[AnyMessage]) -> None:
        """When the handler slows down, let other consumers have what was prefetched for it."""
        with receiver.observing(self._options_changed):
            while True:
                before, begun = self._rate.taken, self._clock.monotonic()
                await asyncio.sleep(SHRINK_SECONDS)
                if not self._buffer:
                    continue
                receiver.check_options()
                if self._readers:
                    continue
                if self.pace is None and self._is_automatic:
                    self._keep_only(max(2 * (self._rate.taken - before), 1))
                elif self.pace and self._accepted_at <= begun:
                    self._keep_only(0 if self.pace.is_limited else 1)

    def _options_changed(self, info: QueueInfo) -> None:
        pace, before = pace_of(info), self.pace
        self.pace = pace
        if pace == before or not self.is_open:
            return
        if pace:
            self._ahead = min(self._rate.briefly(self._rate.recent()), pace.ahead_max)
            self._keep_only(0 if info.config.get("paused") else self._readers + self._ahead)
        self._review()

    # --- Overdue messages and auto_ack -----------------------------------------------------------

    def _record_begun(self) -> None:
        while self._begun:
            message, self._last_taken = self._begun.popleft()
            self._unacked.begin(message, self._last_taken)

    async def _nack_overdue(self) -> None:
        seconds = self._handling_us / SECOND_US
        reason = f"handled for more than {seconds:g} s"
        while True:
            await asyncio.sleep(seconds / HANDLING_FRACTION)
            self._collect()
            self._record_begun()
            limit = self._clock.monotonic() - self._handling_us
            runs = self._unacked.take_overdue(limit)
            if runs and not self._readers and self._last_taken < limit:
                self._is_stalled = True
                self._requeue_surplus()
                self._review_credit()
            with suppress(RaftqError):  # It is no longer extended, so it expires.
                await self._settling.settle(runs, NACK, reason=reason)
            if runs:
                # Later messages of its key may have been requeued with it.
                self._keep_alive.extend_now()
            self._wake_fetcher()

    async def _acknowledge_ahead(self) -> None:
        """Acknowledge the next messages when a reader waits: more at once while it keeps up."""
        count = 1
        done = took = 0
        while True:
            await self._demand.wait()
            self._demand.clear()
            buffered = self._buffer.pending
            if not buffered or self._ready:
                continue
            begun = self._clock.monotonic()
            count = min(2 * count, AHEAD_MAX) if begun - done < took else max(count // 2, 1)
            some = [buffered.popleft() for _ in range(min(count, len(buffered)))]
            self._unacked.end(some)
            self._auto_acking = len(some)
            self._wake_fetcher()
            stale: list[DeliveryReceipt] = []
            try:
                await self._reconnect.run(partial(self._settling.ack, some))
            except StaleReceipt as error:
                stale = receipts_in(error)
            except RaftqError as error:
                self._fail(error)
                return
            self._ready += [message for message in some if message.receipt not in stale]
            self._auto_acking = 0
            done = self._clock.monotonic()
            took = done - begun
            self._demand.clear()
            self._wake_reader.set()

    def _fail(self, error: BaseException) -> None:
        self._error = error
        self._wake_reader.set()


def _checked_prefetch(prefetch: int | None) -> int:
    if prefetch is None:
        return DEFAULT_PREFETCH
    if not isinstance(prefetch, int) or not 0 <= prefetch <= MAX_RECEIVE_MESSAGES:
        raise InvalidArgument(
            f"prefetch must be 0 to {MAX_RECEIVE_MESSAGES} messages, not {shown(prefetch)}"
        )
    return prefetch


def _checked_prefetch_bytes(prefetch_bytes: Size) -> int:
    size = parse_size(prefetch_bytes, "prefetch_bytes")
    if size < 1:
        raise InvalidArgument(f"prefetch_bytes is at least 1, not {shown(prefetch_bytes)}")
    return size


def _handling_us(max_handling_time: Duration | None) -> int:
    if max_handling_time is None:
        return 0
    return duration_us(max_handling_time, "max_handling_time", high_us=VISIBILITY_MICROS_MAX)
