"""The process that the library runs in: its description, its file descriptors, and hooks into its forks and exit.

Of the process's limit on open files, `DescriptorReserve` keeps a part that only storage may use.
"""

import atexit
import contextlib
import ctypes
import errno
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from importlib import import_module
from itertools import count
from socket import gethostname
from typing import Final, TypeVar

from raftq.base.env import ThreadTimes
from raftq.base.env.threads import RealRLock, close_descriptor

process_id = os.getpid
thread_id = threading.get_ident

_locks: dict[int, AbstractContextManager[object]] = {}
_serials = count(1)


def process_lock() -> AbstractContextManager[object]:
    """Return a lock of this process. One inherited by a fork may be locked by a thread that no longer exists."""
    return _locks.setdefault(process_id(), RealRLock())


class RealProcessInfo:
    """This process. Nothing is cached, so a forked child describes itself."""

    def host(self) -> str:
        return gethostname()

    def pid(self) -> int:
        return os.getpid()

    def program(self) -> str:
        script = self._script()
        command = "".join(sys.argv[1:2])
        # Workers and gateways would otherwise look alike. Any other argument could be a secret.
        return f"{script} {command}" if script == "raftq" and command.isalpha() else script

    def _script(self) -> str:
        spec = getattr(sys.modules.get("__main__"), "__spec__", None)
        if spec is not None and spec.name != "__main__":  # It was run with `python -m`.
            return str(spec.name).removesuffix(".__main__")
        script = "".join(sys.argv[:1]).rpartition(os.sep)[2]
        return "python" if script in {"", "-", "-c"} else script

    def next_serial(self) -> int:
        return next(_serials)

    def resident_bytes(self) -> int:
        return resident_bytes()

    def thread_times(self) -> ThreadTimes:
        return thread_times()


def thread_times() -> ThreadTimes:
    """The times of the calling thread. Without /proc, as on macOS, no waiting is counted."""
    try:
        with open("/proc/thread-self/schedstat", "rb") as counters:  # noqa: PTH123
            waiting_nanos = int(counters.read().split()[1])
    except OSError:
        waiting_nanos = 0
    return ThreadTimes(time.thread_time_ns() // 1_000, waiting_nanos // 1_000)


def resident_bytes() -> int:
    """This process's resident memory. Without /proc, as on macOS, its peak."""
    try:
        with open("/proc/self/statm", "rb") as pages:  # noqa: PTH123 - pathlib is slow to import.
            return int(pages.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        resource = import_module("resource")  # Windows, which imports this module, has none.
        peak: int = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024


def is_alive(pid: int) -> bool:
    """Whether a process with this id exists."""
    try:
        os.kill(pid, 0)
    except PermissionError:
        return True
    except OSError, OverflowError:
        return False
    return pid > 0


def pid_namespace() -> str:
    """Hex digits that are equal for processes that can see each other's ids."""
    from hashlib import sha256  # noqa: PLC0415 - slow to import.
    from pathlib import Path  # noqa: PLC0415

    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text("ascii")
        name = f"{boot} {Path('/proc/self/ns/pid').readlink()}"
    except OSError:
        name = gethostname()
    return sha256(os.fsencode(name)).hexdigest()[:16]


def after_fork(callback: Callable[[], object]) -> None:
    """Call `callback` in every forked child. It must not start threads."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=callback)


def after_exit_handlers(callback: Callable[[], None]) -> None:
    """Call `callback` when every exit handler has run, and before the interpreter is torn down."""
    atexit.register(_AfterExitHandlers(callback))


class _AfterExitHandlers:
    """Runs a callback from its finalizer: `atexit` frees its handlers after it has called the last."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback
        self._is_exiting = False

    def __call__(self) -> None:
        # A program can also run the handlers itself, and go on.
        self._is_exiting = is_exiting()

    def __del__(self) -> None:
        if self._is_exiting:
            self._callback()


def at_exit(callback: Callable[[], object]) -> None:
    """Call `callback` when this process exits normally, possibly more than once."""
    atexit.register(callback)
    # Workers of multiprocessing leave through os._exit, which skips atexit.
    if util := sys.modules.get("multiprocessing.util"):
        util.Finalize(None, callback, exitpriority=0)


def is_exiting() -> bool:
    """Whether the program has ended, and only exit handlers and other threads still run."""
    return not threading.main_thread().is_alive()


def never_finalize(inherited: object) -> None:
    """Keep an object of the parent process alive, even through interpreter shutdown.

    A forked child shares the parent's epoll instance. Finalizing an inherited loop or transport would
    remove the parent's sockets from it.
    """
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(inherited))


def drop_inherited(descriptor: int) -> None:
    """Drop a child's copy of a socket, so that the connection ends when the parent does.

    The descriptor's number stays taken, because inherited objects still refer to it.
    """
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, descriptor, inheritable=False)
    close_descriptor(null)


with contextlib.suppress(ImportError):  # Windows lacks it, and a client reads no limits.
    import resource

Result = TypeVar("Result")

RESERVED_MAX: Final = 32
_LIMITS_TO_TRY: Final = (1 << 20, 65_536, 10_240)
"""macOS reports an unlimited hard limit but refuses large soft limits."""


def open_file_limit() -> int:
    """The number of descriptors this process may have open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return _LIMITS_TO_TRY[0] if soft == resource.RLIM_INFINITY else soft


def raise_open_file_limit() -> None:
    """Raise the soft limit towards the hard limit. Affects the whole process."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in _LIMITS_TO_TRY:
        wanted = limit if hard == resource.RLIM_INFINITY else min(limit, hard)
        if wanted > open_file_limit():
            with contextlib.suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def fill_standard_descriptors() -> None:
    """Open the null device in place of a closed standard input, output or error.

    Otherwise a socket or a log segment gets that number: a stray write would corrupt it, and
    libuv aborts the process when it closes one.
    """
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # The lowest free number is this one.


class DescriptorReserve:
    """Placeholder descriptors that storage trades for real ones when the process has run out.

    The connection limit normally prevents that, but it does not cover a burst of accepted sockets
    or the files of an application that embeds a node. Threads may share it: if they race, it holds
    a descriptor too many for a while.
    """

    def __init__(self) -> None:
        self._placeholders: list[int] = []
        self._wanted = 0

    def acquire(self) -> None:
        self._wanted = min(RESERVED_MAX, open_file_limit() // 16)
        self.refill()

    def refill(self) -> None:
        """Take back descriptors that have become available."""
        with contextlib.suppress(OSError):
            while len(self._placeholders) < self._wanted:
                self._placeholders.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))

    def call(self, operation: Callable[[], Result]) -> Result:
        """Run an operation that opens a descriptor, drawing on the reserve if necessary."""
        try:
            while True:
                try:
                    return operation()
                except OSError as error:
                    if error.errno not in {errno.EMFILE, errno.ENFILE} or not self._placeholders:
                        raise
                with contextlib.suppress(IndexError):
                    close_descriptor(self._placeholders.pop())
        finally:
            self.refill()

    def close(self, fd: int) -> None:
        """Close a descriptor, and reclaim its slot before a socket can take it."""
        close_descriptor(fd)
        self.refill()

    def free(self) -> None:
        self._wanted = 0
        while self._placeholders:
            close_descriptor(self._placeholders.pop())
