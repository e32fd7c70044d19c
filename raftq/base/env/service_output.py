"""Keeps a stalled log collector from blocking a service, by buffering its standard output and error.

The buffers (`log_buffer.py`) are drained at exit. They lie below `sys.stdout` and `sys.stderr`, so they
cover every logger, warning, `print` and traceback, and keep them in order. Only a process that raftq owns may
install them.
"""

import atexit
import io
import json
import logging
import os
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NoReturn

from raftq.base.env.log_buffer import LogBuffer, is_writable
from raftq.base.env.stdio import divert, is_prepared
from raftq.base.journal import with_priority

STANDARD_ERROR: Final = 2
_EXIT_SECONDS: Final = 1.0
_LAST_LINES_BYTES: Final = 8 * 1024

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
