"""Signal handling that all of raftq's long-running commands share.

SIGTERM stops a command. SIGHUP does not, and reloads all certificates of the process.
"""

import asyncio
import logging
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final, Protocol
from weakref import WeakSet

from raftq.base.env.service_manager import ServiceManager
from raftq.base.env.service_output import exit_at_once, write_error_line
from raftq.base.env.threads import RealThread
from raftq.base.systemd_journal import with_priority

SHUTDOWN_SECONDS = 20.0
"""A node in its own process exits this long after it began to stop, even if its disk hangs."""
STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)


def survive_hangup() -> None:
    """Keep SIGHUP from ending the process. Renewal hooks and `systemctl reload` send it.

    A handler that does nothing is used, because child processes would inherit SIG_IGN.
    """
    is_main = threading.current_thread() is threading.main_thread()
    if is_main and signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:
        signal.signal(signal.SIGHUP, lambda *_: None)


@contextmanager
def exit_on_sigterm() -> Iterator[None]:
    """SIGTERM raises SystemExit(143), so that `finally` blocks run. A second one has its usual effect."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def handle(number: int, _frame: object) -> None:
        signal.signal(number, before)
        stop = partial(sys.exit, 128 + number)
        try:
            # In a callback of its own, so that tasks are cancelled only where they wait.
            asyncio.get_running_loop().call_soon_threadsafe(stop)
        except RuntimeError:
            stop()

    before = signal.signal(signal.SIGTERM, handle)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def exit_after(seconds: float) -> None:
    """End the process with status 1 if it still runs after `seconds`, whatever it is waiting for."""

    def wait() -> None:
        time.sleep(seconds)
        text = with_priority(f"raftq: shutdown took over {seconds:g} s; exiting", logging.ERROR)
        write_error_line(f"{text}\n".encode())
        exit_at_once(1)

    RealThread(wait, name="raftq-shutdown")


@contextmanager
def stop_on_signal(
    stop: Callable[[], object], *, seconds: float | None, numbers: Sequence[int] = STOP_SIGNALS
) -> Iterator[None]:
    """Call `stop` on the running loop at each signal, and exit `seconds` after the first.

    Unlike `add_signal_handler`, this also works while the loop is blocked by a disk or a pipe.
    """
    loop, is_first = asyncio.get_running_loop(), True

    def handle(*_: object) -> None:
        nonlocal is_first
        if is_first and seconds is not None:
            is_first = False
            exit_after(seconds)
        loop.call_soon_threadsafe(stop)

    before = {number: signal.signal(number, handle) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


class Reloadable(Protocol):
    """A `TlsIdentity`."""

    def reload(self) -> None: ...


identities: Final[WeakSet[Reloadable]] = WeakSet()
"""All that this process has loaded, and still uses."""


def reload_on_hangup(service: ServiceManager) -> None:
    """From now on, SIGHUP reloads them on the running event loop. Call it on the main thread."""
    loop = asyncio.get_running_loop()

    def reload() -> None:
        with service.reloading():
            for identity in list(identities):
                identity.reload()

    def handle(*_: object) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(reload)

    signal.signal(signal.SIGHUP, handle)
