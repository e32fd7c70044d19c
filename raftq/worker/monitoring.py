"""Stops and cancels a worker's aborted jobs, and stores the progress of its running jobs.

The dispatcher calls this on the client's thread. A `JobMonitor`, from `raftq.jobs`, does the reads and writes.

A queue cancels only a waiting message. So once an aborted job has stopped, it is requeued with a
delay, and then cancelled. After a crash between the two, the abort log still names it.
A job that nobody could cancel is rejected when it is delivered again.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from raftq import Consumer
from raftq.client.internal.messages import BaseMessage
from raftq.worker.control import JobControl
from raftq.worker.logs import log
from raftq.worker.progress import ProgressStore, ProgressWriter

if TYPE_CHECKING:  # A process that only enqueues imports this module, and needs no federation.
    from raftq.federation.internal.workers import PolledParts

ABORTED: Final = "the job was aborted"
"""The outcome of a handler that an abort has stopped."""

_REQUEUE_SECONDS: Final = 30.0
_LAST_REPORT_SECONDS: Final = 10.0
"""An outage of the log of progress holds up the end of an attempt for at most this long."""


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
