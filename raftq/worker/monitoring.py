"""Stops and cancels a worker's aborted jobs, and stores the progress of its running jobs.

The dispatcher calls this on the client's thread. A `JobMonitor`, from `raftq.jobs`, does the reads and writes.

A queue cancels only a waiting message. So once an aborted job has stopped, it is requeued with a
delay, and then cancelled. After a crash between the two, the abort log still names it.
A job that nobody could cancel is rejected when it is delivered again.

The writes of progress are rate-limited.
An attempt's first report is stored after a moment, then one a second, and the last before the job is settled.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from raftq import Consumer
from raftq.base.env import ambient
from raftq.base.env.threads import Promise
from raftq.client.internal.message_copies import BaseMessage
from raftq.errors import RaftqError, StaleReceipt
from raftq.worker.control import JobControl, Report
from raftq.worker.worker_log import log

if TYPE_CHECKING:
    from raftq.federation.internal.worker_client import PolledParts

WRITE_SECONDS: Final = 1.0
FIRST_WRITE_SECONDS: Final = 0.1
"""A job that ends sooner needs only the write of its last report, and does not wait for an earlier one."""

ABORTED: Final = "the job was aborted"
"""The outcome of a handler that an abort has stopped."""

_REQUEUE_SECONDS: Final = 30.0
_LAST_REPORT_SECONDS: Final = 10.0
"""An outage of the log of progress holds up the end of an attempt for at most this long."""


class ProgressStore(Protocol):
    """Where one attempt's reports go. It raises `RaftqError` only if another try may succeed."""

    async def previous(self) -> Report | None: ...
    async def write(self, report: Report, *, has_ended: bool) -> None: ...


class ProgressWriter:
    """Writes one attempt's reports on the client's loop. It costs nothing for a job that reports none."""

    def __init__(
        self, control: JobControl, open_store: Callable[[], ProgressStore], loop: asyncio.AbstractEventLoop
    ) -> None:
        self._control = control
        self._open_store = open_store
        self._loop = loop
        self._tasks: set[asyncio.Task[None]] = set()
        self._stored: Report | None = None
        self._is_closed = False

    @cached_property
    def _store(self) -> ProgressStore:
        return self._open_store()

    @cached_property
    def _lock(self) -> asyncio.Lock:
        return asyncio.Lock()

    def reported(self) -> None:
        with suppress(RuntimeError):  # The worker has stopped.
            self._start(self._write_paced)

    def previous(self) -> Promise[Report | None]:
        promise = Promise[Report | None]()
        self._start(lambda: self._load_previous(promise))
        return promise

    def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        def start() -> None:
            task = self._loop.create_task(work())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        self._loop.call_soon_threadsafe(start, context=ambient.empty_context())

    async def _load_previous(self, promise: Promise[Report | None]) -> None:
        try:
            promise.set_result(await self._store.previous())
        except Exception as error:
            promise.set_exception(error)
        finally:
            if not promise.is_done:
                promise.set_exception(StaleReceipt("the job's worker has stopped"))

    async def _write_paced(self) -> None:
        if self._stored is None:
            await asyncio.sleep(FIRST_WRITE_SECONDS)
        async with self._lock:
            while not self._is_closed and self._control.take() is not self._stored:
                await self._try_to_write(has_ended=False)
                await asyncio.sleep(WRITE_SECONDS)
                if self._control.has_news:  # The task that this has started takes over.
                    return

    async def _try_to_write(self, *, has_ended: bool) -> bool:
        report = self._control.latest
        assert report is not None
        try:
            await self._store.write(report, has_ended=has_ended)
        except RaftqError:
            return False
        self._stored = report
        return True

    async def close(self, seconds: float, *, has_ended: bool) -> bool:
        """Store the last report, and return whether that was done in time."""
        self._is_closed = True
        if self._control.latest is None:
            return True
        if self._control.latest is self._stored and not has_ended:
            return True
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not await self._try_to_write(has_ended=has_ended):  # noqa: ASYNC110
                    await asyncio.sleep(WRITE_SECONDS)
                return True
        return False


class AbortNack(NamedTuple):
    """How a worker nacks an aborted job."""

    error: str = ""
    is_rejected: bool = False


class JobMonitor(Protocol):
    """Knows an application's aborts, and stores its progress. It raises no `RaftqError`."""

    async def run(self, on_abort: Callable[[], None]) -> None:
        """Follow the aborts until it is cancelled."""
        ...

    async def wait_until_ready(self) -> None: ...

    def is_aborted(self, message: BaseMessage) -> bool:
        """Return whether the job is aborted, from what has been read so far."""
        ...

    async def look_up(self, message: BaseMessage) -> bool:
        """Ask the cluster whether the job is aborted."""
        ...

    async def choose_nack(self, message: BaseMessage) -> AbortNack:
        """Decide how to nack an aborted job that is not running."""
        ...

    async def cancel(self, message: BaseMessage) -> None:
        """Cancel an aborted job that is back in its queue."""
        ...

    def progress_store(self, message: BaseMessage, is_held: Callable[[], Awaitable[bool]]) -> ProgressStore: ...


class _MonitoredAttempt(NamedTuple):
    """A running job's abort flag, and the writer of its progress."""

    control: JobControl
    writer: ProgressWriter


class AbortsAndProgress:
    """Applies aborts to a worker's running and prefetched jobs, and gives each attempt a progress writer.

    `interrupt` is called for each running job that is aborted, after its `JobControl` is told.
    """

    def __init__(
        self,
        monitor: JobMonitor,
        consumers: Iterable["Consumer[Any] | PolledParts"],
        interrupt: Callable[[BaseMessage], None],
    ) -> None:
        self._monitor = monitor
        self._consumers = {queue_of(consumer): consumer for consumer in consumers}
        self._interrupt = interrupt
        self._loop = asyncio.get_running_loop()
        self._attempts: dict[BaseMessage, _MonitoredAttempt] = {}
        self._prefetched = asyncio.Queue[BaseMessage]()
        """Aborted jobs that were taken out of a consumer's buffer."""
        self.wait_until_ready = monitor.wait_until_ready

    async def follow_aborts(self) -> None:
        await self._monitor.run(self._apply_aborts)

    async def cancel_prefetched(self) -> None:
        """Keep cancelling aborted jobs that were prefetched. They could otherwise wait long for a key or a slot."""
        while True:
            await self.cancel(await self._prefetched.get())

    def _apply_aborts(self) -> None:
        for message, attempt in list(self._attempts.items()):
            if not attempt.control.is_aborted and self._monitor.is_aborted(message):
                attempt.control.abort()
                self._interrupt(message)
        for consumer in self._consumers.values():
            parts = [consumer] if isinstance(consumer, Consumer) else consumer.consumers
            for part in parts:
                for message in part.feed.buffer.remove(self._monitor.is_aborted):
                    self._prefetched.put_nowait(message)

    def begin(self, message: BaseMessage, control: JobControl) -> None:
        writer = ProgressWriter(control, partial(self._open_store, message), self._loop)
        control.listener = writer
        self._attempts[message] = _MonitoredAttempt(control, writer)
        if self._monitor.is_aborted(message):
            control.abort()

    def _open_store(self, message: BaseMessage) -> ProgressStore:
        consumer = self._consumers[message.queue]
        assert isinstance(consumer, Consumer), "the jobs of a federation have no progress"
        is_held = partial(consumer.confirm_held, message)
        return self._monitor.progress_store(message, is_held)

    async def check_suspect(self, message: BaseMessage) -> bool:
        """Ask the cluster whether a job that is redelivered after a crash is aborted: this worker may lag."""
        control = self._attempts[message].control
        if not control.is_aborted and await self._monitor.look_up(message):
            control.abort()
        return control.is_aborted

    async def store_progress(self, message: BaseMessage, *, has_succeeded: bool) -> None:
        await self._close_writer(message, _LAST_REPORT_SECONDS, has_ended=has_succeeded)

    async def _close_writer(self, message: BaseMessage, seconds: float, *, has_ended: bool) -> None:
        if not await self._attempts[message].writer.close(seconds, has_ended=has_ended):
            log.warning("the last progress of %r was not stored in time", message)

    def forget(self, message: BaseMessage) -> None:
        attempt = self._attempts.pop(message)
        attempt.control.listener = None  # A cycle would keep the message until a collection.

    async def cancel(self, message: BaseMessage) -> None:
        """End an aborted job that is not running."""
        consumer = self._consumers[message.queue]
        release = await self._monitor.choose_nack(message)
        if consumer.is_unsettled(message):
            await consumer.settle_nack(
                [message],
                delay=0 if release.is_rejected else _REQUEUE_SECONDS,
                reason=release.error,
                count=release.is_rejected,
                reject=release.is_rejected,
            )
        await self._monitor.cancel(message)

    async def close(self, seconds: float) -> None:
        """Store the progress of abandoned jobs, before other workers can get them."""
        closing = [self._close_writer(each, seconds, has_ended=False) for each in self._attempts]
        await asyncio.gather(*closing)


def queue_of(consumer: "Consumer[Any] | PolledParts") -> str:
    return consumer.feed.queue if isinstance(consumer, Consumer) else consumer.queue
