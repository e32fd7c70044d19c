"""Limits kombu's prefetch to what the application can start now, if a queue is fair or rate-limited.

Otherwise a busy Celery worker would collect tasks at the queue's rate, and start them together.
Celery does not tell a transport when a task has ended, so its counts are polled while it has tasks.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from raftq import Message
from raftq.client.internal.deliveries import ConsumerFeed, share_readers
from raftq.contrib.kombu.subscription import BasicConsumer
from raftq.contrib.kombu.worker import CeleryWorker

_POLL_SECONDS_MIN: Final = 0.002
_POLL_SECONDS_MAX: Final = 0.05
_POLL_FRACTION: Final = 10
"""The poll interval is a tenth of the time since the last message."""

_TIMER_SECONDS: Final = 1.0
"""A task with an ETA passes through Celery's timer. If it stays there, it keeps no slot."""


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
