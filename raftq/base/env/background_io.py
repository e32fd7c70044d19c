"""Runs the calls that block on a disk off the event loop: on dedicated threads, or for a sync by Linux AIO.

`AioSync` does an fdatasync without a thread, as IOCB_CMD_FDSYNC. `DiskThreads` does all other work, and the syncs
where AIO is missing.
"""

import asyncio
import collections
import ctypes
import errno
import os
import platform
import struct
import sys
import tempfile
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from raftq.base.env.threads import RealThread, close_descriptor, unpatched

if TYPE_CHECKING:
    from queue import SimpleQueue

Work = Callable[[], object]
Done = Callable[[OSError | None], None]

OPCODE_FDSYNC = 3
FLAG_EVENTFD = 1

IOCB = struct.Struct("<QIIHhIQQqQII")
EVENT = struct.Struct("<QQqq")


def deliver(loop: asyncio.AbstractEventLoop, done: Done, error: OSError | None) -> None:
    """Call `done`. An exception in one completion must not prevent the following ones."""
    try:
        done(error)
    except Exception as bug:
        loop.call_exception_handler({"message": "a disk completion failed", "exception": bug})


class DiskThreads:
    """At most `threads_max` threads, for the loop that first submits.

    The loop's thread queues (work, done). A worker runs the work and appends (done, error) to a deque.
    Only the first completion wakes the loop, which then delivers all that have accumulated.

    Rules

    1. `done` is called exactly once for each submit, on the loop's thread.
    2. A thread is started only when all existing ones are busy, up to the limit. Threads are daemons,
       so that a hung disk cannot keep the process from exiting.
    3. `close` waits for all submitted work and delivers its completions.
    """

    def __init__(self, *, name: str, threads_max: int) -> None:
        assert threads_max > 0, "work needs a thread"
        self._name = name
        self._threads_max = threads_max
        self._threads: list[RealThread] = []
        self._loop: asyncio.AbstractEventLoop | None = None
        self._submitted: SimpleQueue[tuple[Work, Done] | None] = unpatched("queue", "SimpleQueue")()
        self._finished: collections.deque[tuple[Done, OSError | None]] = collections.deque()
        self._outstanding = 0
        self._waking = False
        self._closed = False

    def submit(self, work: Work, done: Done) -> None:
        assert not self._closed, "submitted to closed disk threads"
        loop = asyncio.get_running_loop()
        assert self._loop in {None, loop}, "disk threads serve one loop"
        self._loop = loop
        self._outstanding += 1
        if self._outstanding > len(self._threads) < self._threads_max:
            name = f"{self._name}-{len(self._threads)}"
            self._threads.append(RealThread(self._work, name=name))
        self._submitted.put((work, done))

    def close(self) -> None:
        """Block until all submitted work is done, deliver its completions and stop the threads."""
        if self._closed:
            return
        self._closed = True
        for _ in self._threads:
            self._submitted.put(None)
        for thread in self._threads:
            thread.join()
        self._deliver()
        assert self._outstanding == 0, "a completion was lost"

    def _work(self) -> None:
        loop = self._loop
        assert loop is not None, "a thread without a loop to report to"
        while (item := self._submitted.get()) is not None:
            work, done = item
            error: OSError | None = None
            try:
                work()
            except OSError as failure:
                error = failure
            except Exception as bug:  # Reported as a failed disk: the caller stops, fail closed.
                error = OSError(f"disk work failed: {bug!r}")
                error.__cause__ = bug
            # The flag is cleared before the deque is drained, and read here after appending to it:
            # whichever comes first, no completion is left behind.
            self._finished.append((done, error))
            if not self._waking:
                self._waking = True
                try:
                    loop.call_soon_threadsafe(self._deliver)
                except RuntimeError:
                    # The loop is closed already: `close` delivers.
                    continue

    def _deliver(self) -> None:
        assert self._loop is not None or not self._finished, "finished work of no loop"
        self._waking = False
        while self._finished:
            done, error = self._finished.popleft()
            self._outstanding -= 1
            if self._loop is not None:
                deliver(self._loop, done, error)


assert IOCB.size == 64
assert EVENT.size == 32

REQUESTS_MAX = 1_024
"""Syncs outstanding in the kernel: one per group of a large node. Further ones queue here."""

PROBE_SECONDS = 5
"""If the first sync takes longer, the disk falls back to threads."""


class SystemCalls(NamedTuple):
    """The numbers of the four calls; libc has no functions for them."""

    setup: int
    destroy: int
    getevents: int
    submit: int


SYSTEM_CALLS = {
    "x86_64": SystemCalls(setup=206, destroy=207, getevents=208, submit=209),
    "aarch64": SystemCalls(setup=0, destroy=1, getevents=4, submit=2),
}


class AioUnavailableError(Exception):
    """Linux AIO cannot be used here; the message says why."""


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_int64), ("nanoseconds", ctypes.c_int64))


class AioSync:
    """One AIO context, for the loop that first submits.

    `io_submit` queues the sync on a kernel worker and returns. On completion the kernel signals an
    eventfd that the event loop polls. Avoiding a thread, the GIL and a cross-thread wake-up halves a
    follower's CPU use.

        struct iocb, 64 bytes, little endian, as on every 64-bit Linux that `SYSTEM_CALLS` knows
        | data u64 | key u32 | rw_flags u32 | opcode u16 | priority s16 | fd u32 |
        | buffer u64 | length u64 | offset s64 | reserved u64 | flags u32 | eventfd u32 |

    Rules

    1. `done` is called exactly once for each submit, on the loop's thread.
    2. A negative result in the completion is a failed sync.
    3. If the platform, kernel or file system lacks AIO, the constructor or `probe` raises
       `AioUnavailableError`. Nothing raises it later.
    4. `close` waits for all submitted syncs and delivers their completions.
    """

    def __init__(self) -> None:
        calls = SYSTEM_CALLS.get(platform.machine())
        if sys.platform != "linux" or calls is None:
            raise AioUnavailableError(f"not known on {sys.platform} {platform.machine()}")
        library = ctypes.CDLL(None, use_errno=True)
        self._system_call = library.syscall
        self._system_call.restype = ctypes.c_long
        self._calls = calls
        self._context = ctypes.c_uint64(0)
        # Everything that the kernel reads or fills is allocated once: a sync costs two calls.
        self._request = ctypes.create_string_buffer(IOCB.size)
        self._request_list = (ctypes.c_void_p * 1)(ctypes.addressof(self._request))
        self._events = ctypes.create_string_buffer(EVENT.size * REQUESTS_MAX)
        self._no_wait = _Timespec(0, 0)
        try:
            self._call(calls.setup, ctypes.c_long(REQUESTS_MAX), ctypes.byref(self._context))
        except OSError as error:
            raise AioUnavailableError(f"io_setup: {error.strerror}") from error
        self._eventfd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._ticket_next = 1
        self._in_kernel: dict[int, Done] = {}
        self._finished: collections.deque[tuple[Done, OSError | None]] = collections.deque()
        self._waiting: collections.deque[tuple[int, Done]] = collections.deque()
        self._closed = False

    def probe(self, directory: str) -> None:
        """Sync a temporary file in `directory` and wait for it.

        Raises: AioUnavailableError, OSError (the directory cannot be written at all).
        """
        results: list[OSError | None] = []
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(b"raftq")
            file.flush()
            try:
                self._submit(file.fileno(), results.append)
                self._reap(wait_for=1, timeout=_Timespec(PROBE_SECONDS, 0))
            except OSError as error:
                raise AioUnavailableError(f"io_submit: {error.strerror}") from error
        if results != [None]:
            raise AioUnavailableError(f"the first sync failed: {results or 'timed out'}")

    def sync(self, fd: int, done: Done) -> None:
        """Start an fdatasync of `fd`. The kernel keeps the file open until it is done."""
        assert not self._closed, "sync on a closed context"
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._loop.add_reader(self._eventfd, self._wake)
        if len(self._in_kernel) >= REQUESTS_MAX:
            # Duplicate the descriptor, because the file may be closed while the sync is queued.
            self._waiting.append((os.dup(fd), done))
            return
        try:
            self._submit(fd, done)
        except OSError as error:
            # Report a refused submit like any other failed sync.
            self._loop.call_soon(deliver, self._loop, done, error)

    def close(self) -> None:
        """Block until all submitted syncs have completed, and deliver their completions."""
        if self._closed:
            return
        while self._in_kernel or self._waiting:
            self._reap(wait_for=min(1, len(self._in_kernel)), timeout=None)
        self._deliver()
        self._closed = True
        if self._loop is not None and not self._loop.is_closed():
            self._loop.remove_reader(self._eventfd)
        self._call(self._calls.destroy, self._context)
        close_descriptor(self._eventfd)

    def _submit(self, fd: int, done: Done) -> None:
        ticket = self._ticket_next
        self._ticket_next += 1
        IOCB.pack_into(
            self._request, 0, ticket, 0, 0, OPCODE_FDSYNC, 0, fd, 0, 0, 0, 0, FLAG_EVENTFD,
            self._eventfd,
        )  # fmt: skip
        taken = self._call(self._calls.submit, self._context, ctypes.c_long(1), self._request_list)
        assert taken == 1, "io_submit accepted nothing and reported no error"
        self._in_kernel[ticket] = done

    def _wake(self) -> None:
        # The counter is cleared before the events are read: one that comes between wakes us again.
        try:
            os.eventfd_read(self._eventfd)
        except BlockingIOError:
            return
        self._reap(wait_for=0, timeout=self._no_wait)

    def _reap(self, *, wait_for: int, timeout: _Timespec | None) -> None:
        count = self._call(
            self._calls.getevents,
            self._context,
            ctypes.c_long(wait_for),
            ctypes.c_long(REQUESTS_MAX),
            self._events,
            None if timeout is None else ctypes.byref(timeout),
        )
        # Copy the events first, because a callback may cause the buffer to be refilled.
        events = bytes(memoryview(self._events)[: count * EVENT.size])
        for ticket, _, result, _ in EVENT.iter_unpack(events):
            error = None if result >= 0 else OSError(-result, os.strerror(-result))
            self._finished.append((self._in_kernel.pop(ticket), error))
        self._deliver()
        while self._waiting and len(self._in_kernel) < REQUESTS_MAX:
            fd, done = self._waiting.popleft()
            try:
                self._submit(fd, done)
            except OSError as error:
                assert self._loop is not None, "only `sync` queues requests"
                deliver(self._loop, done, error)
            finally:
                close_descriptor(fd)

    def _deliver(self) -> None:
        # A failed sync's callback may call `close`, which must not wait for reaped completions.
        while self._finished:
            done, error = self._finished.popleft()
            if self._loop is None:
                done(error)
            else:
                deliver(self._loop, done, error)

    def _call(self, number: int, *arguments: object) -> int:
        while True:
            result = int(self._system_call(ctypes.c_long(number), *arguments))
            if result >= 0:
                return result
            code = ctypes.get_errno()
            if code != errno.EINTR:
                raise OSError(code, os.strerror(code))
