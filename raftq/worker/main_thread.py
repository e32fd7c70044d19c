"""Runs a synchronous handler on the main thread if `concurrency` is 1, because only there can it use signals.

The event loop, which async hooks and the shutdown need meanwhile, moves to another thread.
"""

import asyncio
import inspect
import signal
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, TypeVar

from raftq.base.env.threads import Promise, is_patched
from raftq.worker.handlers import run_loop
from raftq.worker.hooks import Hooks
from raftq.worker.loading import Handler, is_async
from raftq.worker.shutdown import exit_without_main_thread
from raftq.worker.watchdog import STOP_SIGNALS
from raftq.worker.worker_log import log

Item = TypeVar("Item")

_RETURN_SECONDS: Final = 0.25


def gets_main_thread(handler: Handler, concurrency: int, hooks: Hooks) -> bool:
    """Whether the handler gets the main thread of this process."""
    is_available = not is_patched() and threading.current_thread() is threading.main_thread()
    return is_available and suits_main_thread(handler, concurrency, hooks)


def suits_main_thread(handler: Handler, concurrency: int, hooks: Hooks) -> bool:
    """Return whether the handler could run there. An async handler or `on_start` keeps the loop there instead."""
    functions: list[Any] = [handler, hooks.on_start]
    needs_loop = any(is_async(inspect.unwrap(each, stop=is_async)) for each in functions)
    return concurrency == 1 and not needs_loop


def uninterrupted(wait: Callable[[], Item]) -> Item:
    """Wait for the next job, although the last one may have left a signal handler behind."""
    while True:
        try:
            return wait()
        except BaseException:
            log.exception("a signal handler has raised between jobs")


def saved_signals() -> Callable[[], None]:
    """Return a function that takes the stop signals back from a job, and cancels its alarm."""
    own = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    wakeup = signal.set_wakeup_fd(-1)
    had_alarm = any(signal.getitimer(signal.ITIMER_REAL))

    def restore() -> None:
        left, interval = signal.getitimer(signal.ITIMER_REAL)
        if left and not (interval or had_alarm):  # A repeating one may be a profiler's.
            signal.alarm(0)
        if wakeup >= 0:  # An event loop with signal handlers replaces it.
            signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
        for number, handler in own.items():
            signal.signal(number, handler)

    restore()
    return restore


@contextmanager
def _starting_daemons() -> Iterator[None]:
    """Make new threads daemons by default, as they are when a handler runs on any other thread."""
    thread = threading.current_thread()
    was_daemon = thread.daemon
    vars(thread)["_daemonic"] = True  # They inherit this. Its setter refuses a running thread.
    try:
        yield
    finally:
        vars(thread)["_daemonic"] = was_daemon


class MainThread:
    """Runs on the main thread the work that other threads submit, and calls `after` after each piece."""

    def __init__(self, after: Callable[[], None] = lambda: None) -> None:
        self._after = after
        self._work: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._is_busy = False
        self._returned = Promise[None]()
        self._result = Promise[None]()

    def submit(self, work: Callable[[], object]) -> None:
        self._work.put(work)

    def serve_during(self, main: Coroutine[Any, Any, None]) -> None:
        """Run `main` on another thread. If a handler outlasts it, the process exits with status 1."""
        run = partial(copy_context().run, self._run_loop, main)
        thread = threading.Thread(target=run, name="raftq-loop", daemon=True)
        thread.start()
        with _starting_daemons():
            while work := uninterrupted(self._work.get):
                self._is_busy = True
                work()
                self._after()
                self._is_busy = False
        self._returned.set_result(None)
        thread.join()
        self._result.result()

    def _new_loop(self) -> asyncio.AbstractEventLoop:
        """Create an event loop that accepts signal handlers from hooks, which asyncio refuses off the main thread."""
        loop = asyncio.new_event_loop()

        def install(number: int, handler: Any) -> bool:
            if number not in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
                raise ValueError(f"signal {number} cannot be handled")
            self.submit(partial(signal.signal, number, handler))
            return True

        def add(number: int, callback: Callable[..., object], *arguments: object) -> None:
            install(number, lambda *_: loop.call_soon_threadsafe(callback, *arguments))

        remove = partial(install, handler=signal.SIG_DFL)
        vars(loop).update(add_signal_handler=add, remove_signal_handler=remove)
        return loop

    def _run_loop(self, main: Coroutine[Any, Any, None]) -> None:
        self._result.resolve(lambda: run_loop(main, self._new_loop()))
        self._work.put(None)
        if not self._returned.wait(_RETURN_SECONDS) and self._is_busy:
            try:
                self._result.result()
            except Exception:
                log.exception("the worker has failed")
            finally:
                exit_without_main_thread(1)
