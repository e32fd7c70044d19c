"""Runs a kombu connection's consumers, sends its acks, and extends the visibility timeouts of its messages.

All this happens on the connection's private thread, so it goes on while the application is busy.
"""

import asyncio
import select
import socket
from collections import deque
from collections.abc import Coroutine, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from raftq import AsyncClient, Consumer, Message
from raftq.base.redaction import printable
from raftq.contrib.kombu.arguments import QueueSettings
from raftq.contrib.kombu.logs import log
from raftq.contrib.kombu.slots import PrefetchSlots
from raftq.contrib.kombu.subscription import BasicConsumer
from raftq.errors import RaftqError

IMMEDIATE_REQUEUES: Final = 10
"""After this many deliveries, an uncounted requeue has a pause. No delivery limit would end its loop."""
_PAUSE_SECONDS_MAX: Final = 30.0
_CANCEL_SECONDS: Final = 1.0
"""How long cancelling waits for a consumer's last acks, which then continue in the background."""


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
