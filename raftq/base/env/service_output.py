"""Keeps a stalled log collector from blocking a service, by buffering its standard output and error.

Each stream gets a bounded `LogBuffer`, which is drained at exit. The buffers lie below `sys.stdout` and `sys.stderr`,
so they cover every logger, warning, `print` and traceback, and keep them in order. Only a process that raftq owns may
install them.
"""

import atexit
import io
import json
import logging
import os
import select
import stat
import sys
import time
from _thread import LockType
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NoReturn

from raftq.base.env.stdio import divert, is_prepared
from raftq.base.env.threads import RealRLock, RealThread, unpatched
from raftq.base.systemd_journal import with_priority
from raftq.errors import InvalidArgument

BACKLOG_BYTES: Final = 1024 * 1024
_ATOMIC_BYTES: Final[int] = getattr(select, "PIPE_BUF", 512)
_NO_WAIT_FLAG: Final[int] = getattr(os, "RWF_NOWAIT", 0)

_RATION_SECONDS: Final = 0.1
"""How long callers may wait for the thread in each second, in total."""

_HANDOVER_SECONDS: Final = 0.001
"""A wait this short is the cost of switching threads, and does not count against the ration."""

_new_lock: Callable[[], LockType] = unpatched("_thread", "allocate_lock")
_select = unpatched("select", "select")

STANDARD_ERROR: Final = 2
_EXIT_SECONDS: Final = 1.0
_LAST_LINES_BYTES: Final = 8 * 1024


def is_writable(descriptor: int, seconds: float | None = 0) -> bool:
    """Whether the descriptor can take a short write, now or within `seconds`."""
    try:
        _, writable, _ = _select([], [descriptor], [], seconds)
    except OSError:
        return False
    return bool(writable)


class LogBuffer:
    """Writes to one descriptor, for any thread. No method raises or, before `bypass`, hangs.

    The collector is whatever takes the output: the reader of a pipe or socket, a terminal or a disk.
    The backlog is the output that it has not taken yet. A thread writes the backlog, and only that
    thread ever blocks on the descriptor.

    Rules

    1. While the collector keeps up, a line has left the process when `write` returns. Otherwise SIGKILL
       or an abort would lose the lines that explain it. The caller writes the line itself if the kernel
       offers a write that cannot block, and else it waits briefly for the thread.
    2. Those waits are rationed. Otherwise a slow collector would slow the event loop with every line.
    3. A full backlog loses its oldest lines, because the newest ones explain a crash.
    4. The descriptor's flags stay as they are. Other processes share them, and O_NONBLOCK would make
       their writes fail.
    5. The thread writes whole lines, at most PIPE_BUF bytes at a time, so that the kernel does not mix
       them with the lines of other processes on the same pipe.
    6. All locks are the operating system's, also under gevent, and the main one is reentrant, because
       signal handlers and finalizers write too.
    """

    def __init__(self, descriptor: int, report_gap: Callable[[int], bytes]) -> None:
        """`report_gap` gets a count of dropped lines, and returns what to write in their place."""
        self._descriptor = descriptor
        self._report_gap = report_gap
        # On a file, a write that must not wait can end in the middle of a line.
        is_file = stat.S_ISREG(os.fstat(descriptor).st_mode)
        self._can_write_directly = bool(_NO_WAIT_FLAG) and not is_file
        self._is_bypassed = False
        self.dropped_lines = 0
        self._unreported_lines = 0
        self._lock = RealRLock()
        self._backlog = bytearray()
        self._is_busy = False
        """There is a backlog, or its last piece is still being written."""
        self._is_mid_line = False
        self._has_failed = False
        """The thread's last write ended in an error."""
        self._is_behind = False
        """A wait has timed out, and the backlog has not been empty since."""
        self._progress_at = time.monotonic()
        self._ration_seconds = _RATION_SECONDS
        self._rationed_at = time.monotonic()
        self._waiters: list[LockType] = []
        self._thread: RealThread | None = None
        self._wakeup = _new_lock()

    def bypass(self) -> None:
        """Make `write` block from now on, and leave the backlog, the lock and the thread alone."""
        self._is_bypassed = True

    def write(self, output: bytes) -> None:
        if self._is_bypassed:
            self._write_blocking(output)
            return
        if sys.is_finalizing():
            # The interpreter has ended the other threads, perhaps while one held the lock.
            self._lock = RealRLock()
        with self._lock:
            if self._can_write_directly and not self._is_busy and not self._unreported_lines:
                output = output[self._write_directly(output) :]
            if not output:
                return
            self.keep_newest(BACKLOG_BYTES)
            self._backlog += output
            if not self._is_busy:
                self._is_busy = True
                self._progress_at = time.monotonic()
        if self._wake_thread():
            self._wait_briefly()
        else:
            self._write_without_thread()

    def keep_newest(self, size_bytes: int) -> None:
        """Drop the oldest lines, until the backlog has at most `size_bytes`."""
        with self._lock:
            excess = len(self._backlog) - size_bytes
            if excess <= 0:
                return
            newline = self._backlog.find(b"\n", excess - 1)
            end = newline + 1 if newline >= 0 else excess
            # `print` may write its newline apart from the text. If the text has left already, the
            # newline at the start of the backlog does not count as a dropped line.
            begin = 1 if self._is_mid_line and not self._unreported_lines else 0
            lines = self._backlog.count(b"\n", begin, end)
            if newline < 0:
                lines += 1
            if lines:
                self._count_dropped(lines)
                del self._backlog[:end]

    def wait_until_written(self, seconds: float) -> bool:
        """Wait at most `seconds` for the backlog to be written, and return whether it is."""
        waiter = _new_lock()
        waiter.acquire()
        with self._lock:
            if not self._is_busy:
                return True
            self._waiters.append(waiter)
        try:
            return waiter.acquire(timeout=max(seconds, 0))
        finally:
            with self._lock, suppress(ValueError):
                self._waiters.remove(waiter)

    def has_progressed_within(self, seconds: float) -> bool:
        """Whether the collector has taken output, or the backlog has begun, within `seconds`."""
        return time.monotonic() - self._progress_at < seconds

    def _count_dropped(self, lines: int) -> None:
        self.dropped_lines += lines
        self._unreported_lines += lines

    # --- The caller's side ---------------------------------------------------------------------

    def _write_directly(self, output: bytes) -> int:
        """Write as much as the descriptor takes without blocking, and return that size."""
        try:
            written = os.pwritev(self._descriptor, [output], -1, _NO_WAIT_FLAG)
        except BlockingIOError:
            return 0
        except OSError:  # Terminals, named pipes and older kernels refuse the flag.
            self._can_write_directly = False
            return 0
        if written:
            self._is_mid_line = not output.endswith(b"\n", 0, written)
        return written

    def _wake_thread(self) -> bool:
        """Start or wake the writing thread. Return False if none can run, as while the interpreter exits."""
        if sys.is_finalizing():
            return False
        with self._lock:
            if self._thread is None:
                try:
                    self._thread = RealThread(self._run, name="raftq-log")
                except RuntimeError, InvalidArgument:
                    return False
        with suppress(RuntimeError):  # It has been woken already.
            self._wakeup.release()
        return True

    def _wait_briefly(self) -> None:
        began = time.monotonic()
        if began - self._rationed_at >= 1:
            self._rationed_at = began
            self._ration_seconds = _RATION_SECONDS
        if self._ration_seconds > 0 and not self._is_behind:
            self.wait_until_written(self._ration_seconds)
            waited = time.monotonic() - began
            if waited > _HANDOVER_SECONDS:
                self._ration_seconds -= waited
            with self._lock:
                self._is_behind = self._is_busy and self._ration_seconds <= 0
        elif self.has_progressed_within(_RATION_SECONDS) and is_writable(self._descriptor):
            # The collector can take more, so the thread lacks only the GIL. Without this pause, a caller
            # that writes in a tight loop would overflow the backlog of a healthy collector.
            self.wait_until_written(_HANDOVER_SECONDS)

    def _write_without_thread(self) -> None:
        with self._lock:
            while self._backlog and is_writable(self._descriptor):
                piece = bytes(self._backlog[:_ATOMIC_BYTES])
                del self._backlog[:_ATOMIC_BYTES]
                self._write_blocking(piece)
            self._is_busy = bool(self._backlog)

    # --- The thread's side ---------------------------------------------------------------------

    def _run(self) -> None:
        while True:
            self._wakeup.acquire()
            while self._write_next():
                self._progress_at = time.monotonic()

    def _write_next(self) -> bool:
        """Report a gap, or write a piece of the backlog. Return False if neither is left."""
        with self._lock:
            # After an error, the report waits until a write has succeeded again.
            gap_lines = 0 if self._has_failed else self._unreported_lines
            if gap_lines:
                self._unreported_lines = 0
                piece = b"\n" if self._is_mid_line else b""
                self._is_mid_line = False
            elif self._backlog:
                piece = self._take_piece()
            else:
                self._become_idle()
                return False
        if gap_lines:
            piece += self._report_gap(gap_lines)
        unwritten = self._write_blocking(piece)
        with self._lock:
            self._has_failed = bool(unwritten)
            if unwritten and gap_lines:
                self._unreported_lines += gap_lines
            else:
                self._count_dropped(unwritten.count(b"\n"))
        return True

    def _become_idle(self) -> None:
        self._is_busy = False
        self._is_behind = False
        while self._waiters:
            self._waiters.pop().release()

    def _take_piece(self) -> bytes:
        """Remove as many lines as one atomic write holds, or else one longer line."""
        newline = self._backlog.rfind(b"\n", 0, _ATOMIC_BYTES)
        if newline < 0:
            newline = self._backlog.find(b"\n")
        end = newline + 1 if newline >= 0 else len(self._backlog)
        piece = bytes(self._backlog[:end])
        del self._backlog[:end]
        self._is_mid_line = newline < 0
        return piece

    def _write_blocking(self, output: bytes) -> bytes:
        """Write `output`, and return the part that an error, such as a closed pipe, left unwritten."""
        while output:
            try:
                output = output[os.write(self._descriptor, output) :]
            except BlockingIOError:  # Another process has set O_NONBLOCK.
                is_writable(self._descriptor, seconds=None)
            except OSError:
                break
        return output


_buffers: dict[str, LogBuffer] = {}
"""By the stream's name in `sys`."""

_lines_dropped_by_children = 0
_exit_began_at: float | None = None


def buffer_output(*, stdout: bool = True, as_json: bool = False) -> None:
    """From now on, no write to the standard streams blocks or fails. Call `prepare_streams` first.

    Args:
        stdout: False leaves standard output alone, for a command whose result must not be dropped.
        as_json: Report dropped lines in a JSON object.
    """
    had_buffers = bool(_buffers)
    for name in ("stderr", "stdout") if stdout else ("stderr",):
        if name not in _buffers:
            _buffer_stream(name, as_json=as_json)
    if _buffers and not had_buffers:
        atexit.register(drain_output)
        os.register_at_fork(after_in_child=_bypass_buffers)


def dropped_lines() -> int:
    """How many lines of output this process has dropped, with those that its children reported."""
    return _lines_dropped_by_children + sum(buffer.dropped_lines for buffer in _buffers.values())


def count_dropped_by_child(lines: int) -> None:
    """Add lines that a child process has dropped, because it has no metrics page of its own."""
    global _lines_dropped_by_children  # noqa: PLW0603 - the metric belongs to the process.
    _lines_dropped_by_children += lines


def write_error_line(line: bytes) -> None:
    """Write to standard error without blocking, even in a process that has no buffers."""
    if (buffer := _buffers.get("stderr")) is not None:
        buffer.write(line)
    elif is_writable(STANDARD_ERROR):
        with suppress(OSError):
            os.write(STANDARD_ERROR, line)


def drain_output() -> None:
    """Wait for the backlogs before an exit: a second for a stalled collector, two for a slow one.

    That time counts from the first call, because an exit can pass through here several times.
    """
    global _exit_began_at  # noqa: PLW0603 - a process exits once.
    if _exit_began_at is None:
        _exit_began_at = time.monotonic()
    for name in _buffers:
        with suppress(Exception):  # The application may have closed the stream.
            getattr(sys, f"__{name}__").flush()
    behind = _wait_for(list(_buffers.values()), _exit_began_at + _EXIT_SECONDS)
    slow = [buffer for buffer in behind if buffer.has_progressed_within(_EXIT_SECONDS)]
    # A slow collector would spend the remaining time on old lines, and never get the last ones.
    for buffer in slow:
        buffer.keep_newest(_LAST_LINES_BYTES)
    _wait_for(slow, _exit_began_at + 2 * _EXIT_SECONDS)


def exit_at_once(status: int) -> NoReturn:
    """`os._exit`, after `drain_output`."""
    try:
        drain_output()
    finally:
        os._exit(status)


def _wait_for(buffers: list[LogBuffer], deadline: float) -> list[LogBuffer]:
    """Wait for the buffers to empty, and return those that still have a backlog at the deadline."""
    return [buffer for buffer in buffers if not buffer.wait_until_written(deadline - time.monotonic())]


def _buffer_stream(name: str, *, as_json: bool) -> None:
    previous = getattr(sys, name)
    if not is_prepared(previous):
        return
    buffer = LogBuffer(previous.fileno(), partial(_report_gap, name, as_json=as_json))
    _buffers[name] = buffer
    stream = divert(previous, buffer.write)
    _repoint_handlers((previous, getattr(sys, f"__{name}__")), stream)
    setattr(sys, name, stream)
    setattr(sys, f"__{name}__", stream)


def _repoint_handlers(replaced: tuple[object, ...], stream: io.TextIOWrapper) -> None:
    """Point existing log handlers at the new stream. Django creates its own before it runs a command."""
    references: list[Any] = vars(logging)["_handlerList"]
    for reference in references.copy():
        handler = reference()
        if isinstance(handler, logging.StreamHandler) and vars(handler).get("stream") in replaced:
            handler.setStream(stream)


def _report_gap(name: str, lines: int, *, as_json: bool) -> bytes:
    """Report dropped lines on standard error, because programs parse standard output."""
    if as_json:
        fields = {
            "lines": lines,
            "stream": name,
            "event": "log lines dropped",
            "logger": "raftq",
            "level": "warning",
            "timestamp": f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}",
        }
        text = json.dumps(fields)
    else:
        text = f"raftq: dropped {lines} log lines that {name} did not take"
    report = f"{with_priority(text, logging.WARNING)}\n".encode()
    if name == "stderr":
        return report
    write_error_line(report)
    return b""


def _bypass_buffers() -> None:
    """Make a forked child write directly, and so wait for the collector like any other program.

    It usually ends in `os._exit`, as those of `multiprocessing` do, which would lose a backlog uncounted.
    """
    for buffer in _buffers.values():
        buffer.bypass()
    _buffers.clear()
