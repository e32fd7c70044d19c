"""Handles a worker's stop signals, and enforces the deadlines that end the process whatever a handler does.

Counted from the end of the grace period, which a second signal cuts short:

    0 s     running handlers are abandoned
    2 s     the worker has stopped waiting for the cluster, and for its handler processes
    3 s     if a handler blocks the event loop, a thread ends the process
    4.5 s   if a handler holds the GIL, the watchdog kills the process
"""

import asyncio
import atexit
import faulthandler
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Final, NoReturn

from raftq.base.env import ambient
from raftq.base.env.service_output import STANDARD_ERROR, exit_at_once, is_writable
from raftq.base.env.threads import Promise, RealThread
from raftq.worker.watchdog import STOP_SIGNALS, ProcessWatchdog, descendants, kill
from raftq.worker.worker_log import log

_CLOSE_SECONDS: Final = 2.0
_CLOSE_SECONDS_MAX: Final = 10.0
"""How long a worker whose handlers have finished early tries to send its last acks."""

_BLOCKED_SECONDS: Final = 3.0
_KILL_SECONDS: Final = 4.5
_EXIT_SECONDS: Final = 1.0
"""The least time that non-daemon threads get at exit, and then exit handlers."""


class ShutdownDeadline:
    """The end of a worker's grace period. Any thread and any signal handler may use it."""

    def __init__(self, grace_seconds: float, clock: Callable[[], float] | None = None) -> None:
        self._clock = clock or ambient.monotonic_seconds
        self.grace_seconds = grace_seconds
        self.is_started = False
        self._at = float("inf")

    def start(self, *, force: bool = False) -> None:
        self._at = min(self._at, self._clock() + (0 if force else self.grace_seconds))
        self.is_started = True

    def left(self, margin: float = 0.0) -> float:
        """Seconds until `margin` seconds after the deadline; 0 once that has passed."""
        return max(self._at + margin - self._clock(), 0.0)

    def closing_seconds(self) -> float:
        """How long to wait for the cluster and for handler processes, from now."""
        return min(max(self.left(), _CLOSE_SECONDS), _CLOSE_SECONDS_MAX)


class StopSignals:
    """Calls `stop` for SIGTERM and SIGINT, with True from the second signal on.

    Python runs signal handlers on the main thread, which an async handler can block. So a thread
    listens too, for the signals that the watchdog echoes. It calls `blocked` if the main thread
    does not leave the block in time.
    """

    def __init__(self, deadline: ShutdownDeadline, stop: Callable[[bool], None], blocked: Callable[[], None]) -> None:
        self.count = 0
        self._deadline = deadline
        self._stop = stop
        self._blocked = blocked
        self._handled = self._echoed = 0
        self._is_open = False

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Handle the signals during the block. Enter it in the running loop, which may have a wakeup descriptor."""
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        with ExitStack() as stack:
            watchdog = ProcessWatchdog("signals", self._deadline.grace_seconds, _KILL_SECONDS)
            stack.callback(watchdog.close)
            ours = watchdog.socket.fileno()
            theirs = signal.set_wakeup_fd(ours, warn_on_full_buffer=False)
            stack.callback(_restore_wakeup, ours, theirs)
            for number in STOP_SIGNALS:
                previous = signal.signal(number, self._handle)
                stack.callback(signal.signal, number, previous or signal.SIG_DFL)
            with suppress(RuntimeError):  # The loop may run on another thread.
                stack.enter_context(self._shared_with(asyncio.get_running_loop()))
            mask = signal.pthread_sigmask(signal.SIG_SETMASK, ())
            stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
            self._is_open = True
            thread = RealThread(partial(self._listen, watchdog, theirs), name="raftq-signals")
            try:
                yield
            finally:
                self._is_open = False
                with suppress(OSError):
                    watchdog.socket.shutdown(socket.SHUT_RD)
                thread.join()

    @contextmanager
    def _shared_with(self, loop: asyncio.AbstractEventLoop) -> Iterator[None]:
        """Keep the stop signals although a job adds its own handler to the loop, or removes it."""

        def change(method: Callable[..., object], sig: int, *args: object, **kwargs: object) -> object:
            result = method(sig, *args, **kwargs)
            if sig in STOP_SIGNALS:
                # The job's callback still runs, because the loop reads its wakeup descriptor.
                signal.signal(sig, self._handle)
            return result

        with ExitStack() as stack:
            for name in ("add_signal_handler", "remove_signal_handler"):
                setattr(loop, name, partial(change, getattr(loop, name)))
                stack.callback(delattr, loop, name)
            yield

    def _handle(self, *_: object) -> None:
        self._handled += 1
        self._note(self._handled)

    def _note(self, count: int) -> None:
        if count > self.count:
            self.count = count
            self._stop(count > 1)

    def _listen(self, watchdog: ProcessWatchdog, other_wakeup: int) -> None:
        while self._is_open:
            with suppress(OSError):  # Includes the socket's timeout.
                numbers = watchdog.socket.recv(256)
                self._echoed += sum(number in STOP_SIGNALS for number in numbers)
                self._note(self._echoed)
                if other_wakeup >= 0:
                    os.write(other_wakeup, numbers)
            if self.count and self._is_open and not self._deadline.left(_BLOCKED_SECONDS):
                log.error("a handler blocks the event loop; ending the process")
                self._blocked()
                _end_process(1)


def _restore_wakeup(ours: int, theirs: int) -> None:
    current = signal.set_wakeup_fd(theirs)
    if current != ours:  # A handler has set its own meanwhile.
        signal.set_wakeup_fd(current)


def limit_exit(deadline: ShutdownDeadline, status: int, *, is_exiting: bool) -> None:
    """Keep non-daemon threads and exit handlers from holding up the exit beyond the deadline.

    Unless `is_exiting`, the program may do more work first: the limit applies once it has ended,
    and not at all if it has chosen to go on beyond the deadline.
    """
    exiting, process = Promise[None](), os.getpid()

    def seconds() -> float:
        return max(deadline.left(), _EXIT_SECONDS)

    def begin() -> None:
        if os.getpid() == process and (is_exiting or deadline.left(_KILL_SECONDS)):
            exiting.set_result(None)
            # This timer needs no GIL. It prints what each thread is doing.
            timeout = seconds() + 2 * _EXIT_SECONDS
            faulthandler.dump_traceback_later(timeout, exit=True, file=_dump_descriptor())

    def watch() -> None:
        exiting.wait()
        time.sleep(seconds())
        main = threading.main_thread()
        names = [each.name for each in threading.enumerate() if not each.daemon and each != main]
        if names:
            log.warning("exiting without waiting for the threads %r", names)
            _run_exit_handlers()
        else:
            time.sleep(_EXIT_SECONDS)
        _end_process(status)

    RealThread(watch, name="raftq-exit")
    if is_exiting:
        begin()
    else:  # Handlers of `atexit` run too late: after the threads have been joined.
        getattr(threading, "_register_atexit", atexit.register)(begin)


def _dump_descriptor() -> int:
    """Return where to dump the stacks. `faulthandler` exits only after printing, so a full pipe is avoided."""
    if is_writable(STANDARD_ERROR):
        return STANDARD_ERROR
    return os.open(os.devnull, os.O_WRONLY)


def _run_exit_handlers() -> None:
    run = atexit._run_exitfuncs  # noqa: SLF001
    try:
        RealThread(run, name="raftq-exit-handlers").join(_EXIT_SECONDS)
    except RuntimeError:  # Python starts no thread late in its shutdown.
        run()


def exit_without_main_thread(status: int) -> NoReturn:
    _run_exit_handlers()
    _end_process(status)


def kill_subprocesses() -> None:
    """Kill what abandoned handlers have started, since their messages run again elsewhere."""
    kill(descendants(os.getpid()))


def flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()


def _end_process(status: int) -> NoReturn:
    flush_output()
    kill_subprocesses()
    exit_at_once(status)
