"""Gives lines on standard error a priority, if that stream is systemd's journal.

The journal makes an entry of each line, and takes its priority from a prefix such as `<4>`, which it removes.
"""

import logging
import os
import sys
import threading
import traceback
from types import TracebackType
from typing import Final

_STANDARD_ERROR: Final = 2
_SYSLOG_PRIORITIES: Final = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 6}
_SYSLOG_DEBUG: Final = 7


def is_journal() -> bool:
    """Whether standard error is the journal. A process inherits the variable even if its output is redirected."""
    named = os.environ.get("JOURNAL_STREAM")
    if named is None:
        return False
    try:
        stream = os.fstat(_STANDARD_ERROR)
    except OSError:
        return False
    return named == f"{stream.st_dev}:{stream.st_ino}"


def with_priority(text: str, level: int) -> str:
    """Prefix every line of `text`, which has no final newline, for a level of `logging`."""
    if not is_journal():
        return text
    reached = (priority for lowest, priority in _SYSLOG_PRIORITIES.items() if level >= lowest)
    prefix = f"<{next(reached, _SYSLOG_DEBUG)}>"
    return prefix + text.replace("\n", f"\n{prefix}")


class StandardErrorHandler(logging.StreamHandler):  # type: ignore[type-arg]
    """Writes records to standard error, with their priority if that is the journal."""

    def format(self, record: logging.LogRecord) -> str:
        return with_priority(super().format(record), record.levelno)


def prioritize_unhandled() -> None:
    """Also cover uncaught exceptions, and the records of loggers without a handler, such as asyncio's."""
    if not is_journal():
        return
    logging.lastResort = StandardErrorHandler()
    logging.lastResort.setLevel(logging.WARNING)
    sys.excepthook = _print_exception
    threading.excepthook = _print_exception_of_thread


def _print_exception(kind: type[BaseException], error: BaseException | None, frames: TracebackType | None) -> None:
    text = "".join(traceback.format_exception(kind, error, frames)).removesuffix("\n")
    sys.stderr.write(with_priority(text, logging.ERROR) + "\n")


def _print_exception_of_thread(uncaught: "threading.ExceptHookArgs") -> None:
    if uncaught.exc_type is not SystemExit:
        _print_exception(uncaught.exc_type, uncaught.exc_value, uncaught.exc_traceback)
