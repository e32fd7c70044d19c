"""Passes the consumers' messages to concurrent handlers, and settles them."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, Protocol

from raftq.backoff import Backoff
from raftq.client import tracing
from raftq.client.consuming.pace import pace_of
from raftq.client.message import BaseMessage
from raftq.client.ports import SECOND_US
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import RaftqError
from raftq.tasks import cancel_all
from raftq.worker.logs import log
from raftq.worker.polled import PolledConsumer
from raftq.worker.scheduler import Feed, Scheduler
from raftq.worker.shutdown import ShutdownDeadline

DEFAULT_BACKOFF: Final = 1.0

_FLUSH_SECONDS: Final = 5.0
_OPTIONS_SECONDS: Final = 2.0
"""How often the queues' options are read again."""

Outcome = str | None
"""Why a handler failed, or None if it succeeded."""


@dataclass(slots=True)
class WorkerStats:
    """Handler calls that returned, that raised, and that were still running at shutdown."""

    succeeded: int = 0
    failed: int = 0
    abandoned: int = 0


@dataclass(frozen=True, slots=True)
class DispatchOptions:
    """The options of `Worker` that a dispatcher needs; times in seconds."""

    slots: int
    backoff: float | None
    max_backoff: float
    max_handling_time: float | None
    is_prefetch_automatic: bool
    uniform: Callable[[float, float], float] = random.uniform
    """Draws the jitter of retries. The simulator passes a seeded one."""


class Job(NamedTuple):
    """A message to handle, within `time_limit` seconds."""

    message: BaseMessage
    time_limit: float | None
    is_unsettled: Callable[[BaseMessage], bool]

    @property
    def overdue_reason(self) -> str:
        return f"handled for more than {self.time_limit:g} s"


class Runner(Protocol):
    """Runs handlers, in this process or in others."""

    is_isolated: bool
    """Whether it survives a handler's crash, and kills one that exceeds its time limit."""

    @property
    def free(self) -> int:
        """At most this many handlers can start now."""
        ...

    async def open(self, wake: Callable[[], None], fail: Callable[[Exception], None]) -> None:
        """Wait until it is ready. It calls `wake` when `free` grows, and `fail` if it gives up."""
        ...

    def start(self, job: Job) -> asyncio.Future[Outcome]:
        """Either side cancels the future to abandon the handler."""
        ...

    async def is_stuck(self, job: Job, outcome: asyncio.Future[Outcome]) -> bool:
        """Wait to see whether a handler exceeds its time limit and cannot be stopped."""
        ...

    def stop(self) -> None:
        """The worker is stopping: restart nothing."""
        ...

    async def close(self, seconds: float) -> None: ...


def settle_span(message: BaseMessage, reason: Outcome) -> AbstractContextManager[None]:
    """The span of the ack or nack that follows a handler."""
    if not tracing.is_enabled:
        return nullcontext()
    return tracing.settle_span("ack" if reason is None else "nack", message, is_automatic=True)


class JobDispatcher:
    """Runs on the client's thread. The consumers must not be open yet."""

    def __init__(
        self,
        consumers: Sequence[PolledConsumer],
        runner: Runner,
        policy: DispatchOptions,
        stats: WorkerStats,
        deadline: ShutdownDeadline,
    ) -> None:
        self._feeds = list(map(Feed, consumers))
        self._runner = runner
        self._policy = policy
        self._stats = stats
        self._deadline = deadline
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._scheduler = Scheduler(
            self._feeds,
            self._changed.set,
            is_isolated=runner.is_isolated,
            is_prefetch_automatic=policy.is_prefetch_automatic,
        )
        self._running: set[asyncio.Task[None]] = set()
        self._is_stopping = False
        self._finished = asyncio.Event()
        self._error: Exception | None = None

    def stop(self) -> None:
        """Start no more handlers, and let the running ones finish until the deadline."""
        self._deadline.start()
        if not self._is_stopping:
            self._is_stopping = True
            self._scheduler.stop()
            self._runner.stop()
            log.info("stopping; %d handlers are still running", len(self._running))
        self._loop.call_later(self._deadline.left() if self._running else 0, self._finished.set)

    async def run(self) -> None:
        """Return after `stop`, or raise an error that reconnecting cannot cure."""
        works = (self._dispatch, self._follow_options)
        background = [asyncio.create_task(self._stop_on_error(work)) for work in works]
        try:
            await self._finished.wait()
        finally:
            await cancel_all([*background, *self._running])
            seconds = self._deadline.closing_seconds()
            await asyncio.gather(self._runner.close(seconds), self._close_consumers(seconds))
        if self._error is not None:
            raise self._error

    async def _close_consumers(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await asyncio.gather(*(feed.consumer.close() for feed in self._feeds))
        except TimeoutError:
            log.warning("the cluster did not respond; unacknowledged messages will be redelivered")

    async def _stop_on_error(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self._error = self._error or error
        self.stop()

    async def _open(self, feed: Feed) -> None:
        consumer = feed.consumer
        consumer.nacks_overdue = False
        await consumer.open()
        info = consumer.hand_out_only(partial(self._scheduler.is_eligible, feed), self._changed)
        feed.is_by_key = info.is_by_key
        self._apply_options(feed, info)
        log.info("consuming %r with concurrency %d", info.name, self._policy.slots)

    def _apply_options(self, feed: Feed, info: QueueInfo) -> None:
        pace = pace_of(info)
        feed.is_limited = bool(pace and pace.is_limited)
        has_parallel_keys = bool(pace and pace.has_parallel_keys)
        if has_parallel_keys != feed.has_parallel_keys:
            feed.has_parallel_keys = has_parallel_keys
            self._changed.set()
        feed.has_backoff = bool(info.config.get("backoff_us"))
        feed.time_limit = self._policy.max_handling_time or info.max_handling_us / SECOND_US or None

    async def _follow_options(self) -> None:
        while True:
            await asyncio.sleep(_OPTIONS_SECONDS)
            for feed in self._feeds:
                if info := await feed.consumer.current_info():
                    self._apply_options(feed, info)

    async def _dispatch(self) -> None:
        await self._runner.open(self._changed.set, self._fail)
        for feed in self._feeds:
            await self._open(feed)
        scheduler = self._scheduler
        while not self._is_stopping:
            self._changed.clear()
            while free := min(self._policy.slots - len(self._running), self._runner.free):
                scheduler.resume()
                taken = scheduler.take(free)
                if taken is None:
                    break
                self._start(*taken)
            scheduler.expect(free)
            await self._changed.wait()

    def _start(self, feed: Feed, message: BaseMessage) -> None:
        job = Job(message, feed.time_limit, feed.consumer.is_unsettled)
        outcome = self._runner.start(job)
        self._running.add(self._loop.create_task(self._handle(feed, job, outcome)))

    async def _handle(self, feed: Feed, job: Job, outcome: asyncio.Future[Outcome]) -> None:
        message, started_at = job.message, self._loop.time()
        try:
            await self._settle(feed, message, await self._counted(feed, job, outcome))
            if self._scheduler.is_isolating(message):
                # Another queue's handler may crash the worker before this ack is committed.
                with suppress(RaftqError, TimeoutError):
                    await asyncio.wait_for(feed.consumer.flush(), _FLUSH_SECONDS)
        except Exception as error:
            self._fail(error)
        finally:
            self._scheduler.finished(feed, message, self._loop.time() - started_at)
            self._running -= {asyncio.current_task(self._loop)}
            self._changed.set()
            if self._is_stopping and not self._running:
                self._finished.set()

    async def _counted(self, feed: Feed, job: Job, outcome: asyncio.Future[Outcome]) -> Outcome:
        try:
            if job.time_limit is not None and await self._runner.is_stuck(job, outcome):
                await self._fail_stuck(feed, job)
                await outcome  # It keeps its slot and its key.
                return job.overdue_reason
            reason = await outcome
        except asyncio.CancelledError:
            outcome.cancel()
            self._stats.abandoned += 1
            log.warning("abandoned the handler of %r; the message will be redelivered", job.message)
            raise
        if reason is None:
            self._stats.succeeded += 1
        else:
            self._stats.failed += 1
        return reason

    async def _fail_stuck(self, feed: Feed, job: Job) -> None:
        self._stats.failed += 1
        log.error(
            "the handler failed on %r: %s. It is still running; only a worker with processes "
            "can kill it",
            job.message,
            job.overdue_reason,
        )
        if len(self._running) >= self._policy.slots:
            self._scheduler.pause(self._feeds)
        await self._settle(feed, job.message, job.overdue_reason)

    async def _settle(self, feed: Feed, message: BaseMessage, reason: Outcome) -> None:
        consumer = feed.consumer
        if not consumer.is_unsettled(message):
            return
        # A handler process has the application's tracer, so it reports this span itself.
        with nullcontext() if self._runner.is_isolated else settle_span(message, reason):
            if reason is None:
                await consumer.settle_ack([message])
            else:
                delay = self._delay(feed, message)
                await consumer.settle_nack(
                    [message], delay=delay, reason=reason, count=True, reject=False
                )

    def _delay(self, feed: Feed, message: BaseMessage) -> float:
        first = self._policy.backoff
        if first is None:
            first = 0.0 if feed.has_backoff else DEFAULT_BACKOFF
        backoff = Backoff(first=first, limit=self._policy.max_backoff)
        return backoff.pause(message.delivery_count - 1) * self._policy.uniform(0.5, 1)
