"""Keeps a job in a handler process in step with its worker: its progress, its abort and the loss of its message.

The job's `JobControl` forwards progress to the worker, and can force an abort.
Forcing raises `Aborted` wherever a plain (not async) task is. On the main thread a signal does that, which also
ends a sleep or a read. Any other thread gets it when it next runs Python code.

For `Message.is_lost`, the worker sends each message's deadline with its job, and again after every extension. So the
process notices a loss by its own clock even if the worker is frozen.
"""

import asyncio
import ctypes
import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import ClassVar, Final

from raftq.base.env.threads import Promise, RealRLock, is_patched
from raftq.client.internal.message_copies import CopiedSource
from raftq.errors import StaleReceipt
from raftq.worker import channel
from raftq.worker.channel import DeliveryStatus
from raftq.worker.control import Aborted, JobControl, Report, Result

_FORWARD_SECONDS: Final = 0.05


class RelayedControl(JobControl):
    """Relays one job's progress and abort over the socket. `send` is called on `loop`, the I/O thread's."""

    _on_main_thread: ClassVar["RelayedControl | None"] = None
    """The job for which the signal was sent last."""

    def __init__(self, job: int, send: Callable[[object], None], loop: asyncio.AbstractEventLoop) -> None:
        self.listener = self
        self._job = job
        self._send = send
        self._loop = loop
        self._next_forward = 0.0
        self._promises: list[Promise[Report | None]] = []
        self._thread: int | None = None
        """The thread that is inside the plain task."""
        self._lock = RealRLock()

    def reported(self) -> None:
        self._loop.call_soon_threadsafe(self._schedule_forward)

    def _schedule_forward(self) -> None:
        self._loop.call_at(self._next_forward, self._forward)

    def _forward(self) -> None:
        with self._lock:  # Otherwise `Done` could overtake the last report.
            if self.has_news:
                self._next_forward = self._loop.time() + _FORWARD_SECONDS
                self._send(channel.Reported(self._job, self.take()))

    def close(self) -> None:
        """Send the last report. Call it where `Done` is sent, just before that."""
        self.listener = None
        self._forward()
        if self._promises:
            self.resolve_previous(None, StaleReceipt("the job has ended"))

    def previous(self) -> Promise[Report | None]:
        promise = Promise[Report | None]()
        self._promises.append(promise)
        self._loop.call_soon_threadsafe(self._send, channel.AskProgress(self._job))
        return promise

    def resolve_previous(self, report: Report | None, error: Exception | None) -> None:
        with self._lock:
            while self._promises:
                if error is None:
                    self._promises.pop().set_result(report)
                else:
                    self._promises.pop().set_exception(error)

    def call(self, function: Callable[[], Result]) -> Result:
        try:
            self._thread = threading.get_ident()
            return super().call(function)
        finally:
            with self._lock:  # The thread's next job must not get the exception.
                self._thread = None

    def force(self) -> None:
        """Interrupt a plain task that has not noticed its abort."""
        with self._lock:
            thread = self._thread
            if thread is None or self.is_interrupted or is_patched():
                return
            is_main = thread == threading.main_thread().ident
            if is_main and signal.getsignal(signal.SIGURG) == self._interrupt:
                RelayedControl._on_main_thread = self
                signal.pthread_kill(thread, signal.SIGURG)
            else:
                self.is_interrupted = True
                raise_in_thread = ctypes.pythonapi.PyThreadState_SetAsyncExc
                raise_in_thread(ctypes.c_ulong(thread), ctypes.py_object(Aborted))

    @classmethod
    def install_signal_handler(cls) -> None:
        """Call it on the main thread. An application that uses the signal keeps it."""
        if signal.getsignal(signal.SIGURG) == signal.SIG_DFL:
            signal.signal(signal.SIGURG, cls._interrupt)

    @classmethod
    def _interrupt(cls, _number: int, _frame: FrameType | None) -> None:
        """Handle the signal by raising `Aborted`, unless it was meant for an earlier job."""
        control = cls._on_main_thread
        if control is not None and control._thread is not None and not control.is_interrupted:  # noqa: SLF001
            control.is_interrupted = True
            raise Aborted


class StatusReceiver:
    """In a handler process: passes the worker's statuses to the messages of the running jobs."""

    def __init__(self) -> None:
        self._sources: dict[int, CopiedSource] = {}
        self._latest: DeliveryStatus | None = None
        """It may have overtaken its job, which the main thread reads from another socket."""

    def begin(self, status: DeliveryStatus, source: CopiedSource) -> None:
        source.follow(status.deadline_us, status.loss)
        self._sources[status.job] = source
        if self._latest is not None:
            self._apply(self._latest)

    def update(self, status: DeliveryStatus) -> None:
        self._latest = status
        self._apply(status)

    def _apply(self, status: DeliveryStatus) -> None:
        if source := self._sources.get(status.job):
            source.follow(status.deadline_us, status.loss)

    def end(self, job: int) -> DeliveryStatus | None:
        """Return the job's loss, if any. Without it the worker would ack what a handler has given up."""
        source = self._sources.pop(job, None)
        if source is None:
            return None
        deadline_us, loss = source.finish()
        return DeliveryStatus(job, deadline_us, loss) if loss else None
