"""Runs a kombu connection's consumers, sends its acks, and extends the visibility timeouts of its messages.

All this happens on the connection's private thread, so it goes on while the application is busy.

If a queue is fair or rate-limited, prefetch is limited to what the application can start now.
Otherwise a busy Celery worker would collect tasks at the queue's rate, and start them together.
Celery does not tell a transport when a task has ended, so its counts are polled while it has tasks.
"""

import asyncio
import select
import socket
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftq import AsyncClient, Consumer, Message
from raftq.base.redaction import printable
from raftq.client.internal.external_deliveries import ConsumerFeed, share_readers
from raftq.contrib.kombu.celery_worker import CeleryWorker
from raftq.contrib.kombu.declarations import QueueSettings
from raftq.contrib.kombu.logger import log
from raftq.errors import RaftqError

_POLL_SECONDS_MIN: Final = 0.002
_POLL_SECONDS_MAX: Final = 0.05
_POLL_FRACTION: Final = 10
"""The poll interval is a tenth of the time since the last message."""

_TIMER_SECONDS: Final = 1.0
"""A task with an ETA passes through Celery's timer. If it stays there, it keeps no slot."""

IMMEDIATE_REQUEUES: Final = 10
"""After this many deliveries, an uncounted requeue has a pause. No delivery limit would end its loop."""
_PAUSE_SECONDS_MAX: Final = 30.0
_CANCEL_SECONDS: Final = 1.0
"""How long cancelling waits for a consumer's last acks, which then continue in the background."""


@dataclass(eq=False)
class BasicConsumer:
    """One `basic_consume`. `deliver` and `stop` are called on the application's thread.

    Both are weak references. Otherwise the private thread would keep alive a connection that the application has
    dropped, as each finished thread does with `rpc://`, and with it the reply queue.
    """

    deliver: Callable[[Message], None]
    stop: Callable[[Exception], None]
    """Gets the error that has ended the consumer."""
    no_ack: bool
    pool: CeleryWorker | None = None
    """The Celery worker that runs its messages as tasks."""
    is_paced: bool = False
    """Whether the queue was fair or rate-limited when it was last seen."""
    waiting: deque[Message] = field(default_factory=deque)
    error: Exception | None = None


class _ReceivedTask(NamedTuple):
    """A task that Celery has received and not started. It may wait in Celery's timer until `reserved_by`."""

    subscription: BasicConsumer
    message: Message
    reserved_by: float


class PrefetchSlots:
    """One connection's free slots. `review` is called when their number may have changed.

    Only `is_tracked` is for other threads.
    """

    def __init__(self, review: Callable[[], None], is_unsettled: Callable[[Message], bool]) -> None:
        self._review = review
        self._is_unsettled = is_unsettled
        self._loop = asyncio.get_running_loop()
        self._received: dict[int, BasicConsumer] = {}
        """Messages whose callback has not returned."""
        self._tasks: dict[str, _ReceivedTask] = {}
        """Tasks that Celery has, until they start."""
        self._received_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def received(self, message: Message, subscription: BasicConsumer) -> None:
        self._received[id(message)] = subscription
        self._received_at = self._loop.time()

    def is_tracked(self, message: Message) -> bool:
        return id(message) in self._received

    def passed_on(self, message: Message, task_id: str, has_eta: bool) -> None:
        subscription = self._received.pop(id(message), None)
        if subscription and subscription.pool:
            reserved_by = self._loop.time() + _TIMER_SECONDS * has_eta
            self._tasks[task_id] = _ReceivedTask(subscription, message, reserved_by)
        self._poll()

    def forget(self, subscription: BasicConsumer) -> None:
        received = self._received.items()
        self._received = {key: owner for key, owner in received if owner is not subscription}

    def share(self, feeds: Mapping[BasicConsumer, ConsumerFeed[Message]], untracked: int) -> dict[BasicConsumer, int]:
        """Return how many more messages of each queue could start; negative if some wait.

        `untracked` messages of other queues wait for their callbacks. While such queues keep the
        pool full, those of `feeds` must have messages waiting too, or they would starve.
        """
        coming = Counter(self._received.values())
        slots = {each: 1 - coming[each] for each in feeds}
        pooled = {each: feed for each, feed in feeds.items() if each.pool}
        if not pooled or (pool := next(iter(pooled)).pool) is None:
            return slots
        waiting = self._unstarted(pool, coming)
        reserved, running = pool.counts()
        if reserved or coming or untracked:
            self._poll_later()
        shares = share_readers(list(pooled.values()), pool.size() - reserved - coming.total())
        for each, feed in pooled.items():
            slots[each] = shares[feed]
            if untracked or reserved - running > waiting.total():
                most = 1 if feed.is_limited else pool.size()
                slots[each] = max(slots[each], most - coming[each] - waiting[each])
        return slots

    def _unstarted(self, pool: CeleryWorker, due: Counter[BasicConsumer]) -> Counter[BasicConsumer]:
        """Count the tasks that wait for the pool, and add those in Celery's timer to `due`."""
        waiting, now = Counter[BasicConsumer](), self._loop.time()
        for task_id, task in list(self._tasks.items()):
            is_reserved, is_running = pool.progress(task_id)
            if is_reserved and not is_running:
                waiting[task.subscription] += 1
            elif not is_reserved and now < task.reserved_by and self._is_unsettled(task.message):
                due[task.subscription] += 1
            else:
                del self._tasks[task_id]
        return waiting

    def _poll_later(self) -> None:
        if self._timer is None:
            seconds = (self._loop.time() - self._received_at) / _POLL_FRACTION
            seconds = min(max(seconds, _POLL_SECONDS_MIN), _POLL_SECONDS_MAX)
            self._timer = self._loop.call_later(seconds, self._poll)

    def _poll(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._review()


def requeue_pause(message: Message, immediate: int = IMMEDIATE_REQUEUES) -> float:
    """The seconds before a message returns from an uncounted requeue: 0, and then 1, 2, 4 and so on."""
    paused = message.delivery_count - immediate
    return min(2.0 ** min(paused - 1, 10), _PAUSE_SECONDS_MAX) if paused > 0 else 0.0


class ReadyConsumers:
    """A queue of the consumers that have a message or an error, for the application's thread.

    Its descriptor is readable while it is not empty, so that kombu's event loop can wait for it.
    """

    def __init__(self) -> None:
        self._ready: deque[BasicConsumer] = deque()
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)

    def fileno(self) -> int:
        return self._reader.fileno()

    def put(self, subscription: BasicConsumer) -> None:
        self._ready.append(subscription)
        if len(self._ready) == 1:
            self._wake()

    def _wake(self) -> None:
        with suppress(BlockingIOError):
            self._writer.send(b"\0")

    def take(self) -> BasicConsumer | None:
        with suppress(IndexError):
            return self._ready.popleft()
        with suppress(BlockingIOError):
            self._reader.recv(4096)
        if self._ready:  # It arrived between those two steps.
            self._wake()
        return None

    def wait(self, seconds: float | None) -> None:
        if not hasattr(select, "poll"):  # Windows, where `select` takes any descriptor number.
            select.select([self._reader], [], [], seconds)
            return
        poll = select.poll()
        poll.register(self._reader, select.POLLIN)
        poll.poll(None if seconds is None else seconds * 1000)

    def close(self) -> None:
        self._reader.close()
        self._writer.close()

    __del__ = close


class UnackedDeliveries:
    """One connection's unacknowledged messages.

    Other threads may use `is_busy`, `passed_on`, `ack`, `nack` and `requeue`.
    """

    def __init__(self, client: AsyncClient, inbox: ReadyConsumers, visibility_seconds: float) -> None:
        self._client = client
        self._inbox = inbox
        self._visibility = visibility_seconds
        self._loop = asyncio.get_running_loop()
        self._consumers: dict[BasicConsumer, tuple[Consumer[Message], asyncio.Task[None]]] = {}
        self._unacked: dict[int, tuple[Message, BasicConsumer | None]] = {}
        self._slots = PrefetchSlots(self._review, lambda message: id(message) in self._unacked)
        self._settling: set[asyncio.Task[None]] = set()

    @property
    def is_busy(self) -> bool:
        return bool(self._consumers or self._unacked or self._settling)

    async def consume(self, queue: str, settings: QueueSettings, subscription: BasicConsumer, prefetch: int) -> None:
        consumer = await self._client.consumer(
            queue, prefetch=prefetch, visibility_timeout=self._visibility, reconnect=True
        ).open()
        # After a crash, raftq redelivers the worker's tasks one at a time to find the culprit. That idles the
        # pool, and workers are more often evicted than killed by a task, so do it only for a task's last attempt.
        consumer.isolate_after(settings.delivery_limit)
        consumer.changed = self._review
        pump = asyncio.create_task(self._pump(consumer, subscription))
        self._consumers[subscription] = consumer, pump
        self._review()

    async def _pump(self, consumer: Consumer[Message], subscription: BasicConsumer) -> None:
        try:
            async for message in consumer:
                self._unacked[id(message)] = message, subscription
                if subscription.is_paced:
                    self._slots.received(message, subscription)
                    self._review()
                subscription.waiting.append(message)
                self._inbox.put(subscription)
        except Exception as error:
            subscription.error = error
            self._inbox.put(subscription)

    def _review(self) -> None:
        """Tell the consumers of fair and rate-limited queues how many messages the application could start now."""
        paced, untracked = {}, 0
        for subscription, (consumer, _) in self._consumers.items():
            was_paced = subscription.is_paced
            subscription.is_paced = consumer.feed.pace is not None
            if subscription.is_paced:
                paced[subscription] = consumer.feed
            elif was_paced:
                consumer.feed.stop_sharing()
                consumer.review()
            elif subscription.pool:
                untracked += len(subscription.waiting)
        if paced:
            for subscription, slots in self._slots.share(paced, untracked).items():
                self._consumers[subscription][0].review(slots)

    def passed_on(self, message: Message, headers: Mapping[str, Any]) -> None:
        """Note that the message's callback has returned."""
        if self._slots.is_tracked(message):
            task = str(headers.get("id")), bool(headers.get("eta"))
            with suppress(RuntimeError):  # The callback has closed the connection.
                self._loop.call_soon_threadsafe(self._slots.passed_on, message, *task)

    async def set_prefetch(self, subscription: BasicConsumer, prefetch: int) -> None:
        self._consumers[subscription][0].prefetch = prefetch

    async def cancel(self, subscription: BasicConsumer) -> None:
        """Stop fetching. Messages that were fetched stay in flight until they are settled."""
        consumer, pump = self._consumers.pop(subscription)
        pump.cancel()
        self._slots.forget(subscription)
        self._review()
        subscription.error = None
        await asyncio.wait([self._in_background(consumer.close())], timeout=_CANCEL_SECONDS)

    async def get(self, queue: str) -> Message | None:
        await self.flush()
        for message in await self._client.receive(queue, visibility_timeout=self._visibility):
            self._unacked[id(message)] = message, None
            return message
        return None

    def ack(self, message: Message) -> None:
        """Acknowledge in the background. Acks share a wakeup of the private thread, and a commit."""
        self._unacked.pop(id(message), None)
        if not message.source.settler.ack_nowait(message):
            self._loop.call_soon_threadsafe(self._in_background, message.ack())

    async def ack_and_wait(self, message: Message) -> None:
        """Return once the ack is committed. It continues in the background if this is cancelled."""
        _, owner = self._unacked.pop(id(message), (None, None))

        async def commit() -> None:
            await message.ack()
            if owner in self._consumers:
                await self._consumers[owner][0].flush()

        await asyncio.wait([self._in_background(commit())])

    def nack(self, message: Message, **how: Any) -> None:
        """Nack in the background: as in AMQP, nobody waits. The message's consumer retries through an outage."""
        self._unacked.pop(id(message), None)
        self._loop.call_soon_threadsafe(self._in_background, message.nack(**how))

    def requeue(self, messages: Iterable[Message]) -> None:
        """Requeue in the background, without counting against the delivery limit."""
        by_pause: dict[float, list[Message]] = {}
        for message in messages:
            self._unacked.pop(id(message), None)
            by_pause.setdefault(requeue_pause(message), []).append(message)
        for pause, chosen in by_pause.items():
            self._loop.call_soon_threadsafe(self._in_background, self._client.nack(chosen, count=False, delay=pause))

    def _in_background(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(_logged(work))
        self._settling.add(task)
        task.add_done_callback(self._settling.discard)
        return task

    async def flush(self) -> None:
        if self._settling:
            await asyncio.wait(self._settling)

    async def keep_alive(self) -> None:
        """Extend the timeouts that no consumer extends: of the results of `get`, and of tasks in a warm shutdown."""
        while True:
            await asyncio.sleep(self._visibility / 4)
            unacked = list(self._unacked.values())
            if messages := [message for message, owner in unacked if owner not in self._consumers]:
                with suppress(RaftqError):
                    await self._client.extend(messages, self._visibility)


async def _logged(work: Coroutine[Any, Any, None]) -> None:
    try:
        await work
    except RaftqError as error:
        log.warning("a message was not settled and may be redelivered: %s", printable(error))
