"""Manages file descriptors: the process's limit on open files, and a reserve that only storage may use."""

import contextlib
import errno
import os
from collections.abc import Callable
from typing import Final, TypeVar

from raftq.base.env.threads import close_descriptor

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
