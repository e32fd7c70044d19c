"""Restores default signal handling in the child processes that a worker's handler forks.

A forked child inherits the worker's signal handlers and its wakeup descriptor. It would ignore
SIGTERM, and report it to the worker as the worker's own. The signals are blocked during the fork,
because a child can be signalled before it has reset them.
"""

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

_DEFAULTS: Final[dict[int, Any]] = {signal.SIGTERM: signal.SIG_DFL, signal.SIGINT: signal.default_int_handler}
if hasattr(signal, "SIGHUP"):  # Programs on Windows import this package for `Schedule`.
    _DEFAULTS[signal.SIGHUP] = signal.SIG_DFL

_users: list[None] = []
_forking = threading.local()


@contextmanager
def default_signals_in_forks() -> Iterator[None]:
    """Apply to every fork of this process during the block."""
    _users.append(None)
    try:
        yield
    finally:
        del _users[-1:]


def _block() -> None:
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _DEFAULTS) if _users else None


def _unblock() -> None:
    if (mask := getattr(_forking, "mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reset() -> None:
    if getattr(_forking, "mask", None) is None:
        return
    _users.clear()
    signal.set_wakeup_fd(-1)
    for number, default in _DEFAULTS.items():
        if callable(signal.getsignal(number)):
            signal.signal(number, default)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset)
