"""The worker's logger and its text and JSON formats.

Exceptions often quote a message's contents, so their text is escaped: a sender must not forge log lines.
"""

import json
import logging
import os
import traceback
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from typing import Final

from raftq.base.journal import StandardErrorHandler
from raftq.base.text.display import escape

log: Final = logging.getLogger("raftq.worker")

FIELDS: Final = "_raftq_fields"
"""The key in `extra` for the fields of a record that tells of a job's failure."""

_JSON_VARIABLE: Final = "RAFTQ_WORKER_LOG_JSON"


def describe(error: BaseException) -> str:
    try:
        text = str(error)
    except Exception:
        text = ""
    return f"{type(error).__name__}: {text}".removesuffix(": ")


def format_exception(error: BaseException) -> str:
    """A traceback in which each exception's text and notes take one line and forge no other."""
    root = traceback.TracebackException.from_exception(error, compact=True)
    pending = [root]
    while pending:
        each = pending.pop()
        text = "".join(each.format_exception_only()).removesuffix("\n")
        vars(each)["format_exception_only"] = partial(_one_line, escape(text))
        pending += filter(None, (each.__cause__, each.__context__, *(each.exceptions or ())))
    return escape("".join(root.format()), keep="\n\t").removesuffix("\n")


def _one_line(text: str, **_options: object) -> Iterator[str]:
    yield f"{text}\n"


def _escape_traceback(record: logging.LogRecord) -> bool:
    """Set the record's `exc_text`, which formatters use, and leave the exception for error trackers."""
    if record.exc_info and record.exc_info[1] is not None:
        record.exc_text = format_exception(record.exc_info[1])
    return True


def _add_fields(record: logging.LogRecord) -> bool:
    """Make each field an attribute. `extra` would raise if the application's records have one already."""
    for name, value in getattr(record, FIELDS, {}).items():
        vars(record).setdefault(name, value)
    return True


log.addFilter(_escape_traceback)
log.addFilter(_add_fields)


class _EscapingFormatter(logging.Formatter):
    """Also escapes what handlers log themselves."""

    def format(self, record: logging.LogRecord) -> str:
        _escape_traceback(record)
        return escape(super().format(record), keep="\n\t")


class _JsonFormatter(logging.Formatter):
    """Writes a JSON object on one line, with the keys that a node's log has."""

    def format(self, record: logging.LogRecord) -> str:
        line = {
            "timestamp": f"{datetime.fromtimestamp(record.created, UTC):%Y-%m-%dT%H:%M:%S.%fZ}",
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": record.getMessage(),
            **getattr(record, FIELDS, {}),
        }
        if record.exc_info and record.exc_info[1] is not None:
            line["exception"] = format_exception(record.exc_info[1])
        return json.dumps(line)


def choose_json() -> None:
    """Apply `--log-json`. Handler processes inherit the variable."""
    os.environ[_JSON_VARIABLE] = "1"


def logs_json() -> bool:
    return _JSON_VARIABLE in os.environ


def stderr_handler() -> logging.Handler:
    output = StandardErrorHandler()
    text = _EscapingFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
    output.setFormatter(_JsonFormatter() if logs_json() else text)
    return output


def log_to_stderr() -> None:
    """Configure logging for `raftq worker`, unless the handler's module has done so."""
    logging.basicConfig(level=logging.INFO, handlers=[stderr_handler()])
    enable_loggers()


def enable_loggers(*others: str) -> None:
    """Enable raftq's loggers and `others` again: by default `dictConfig` disables all that exist before it."""
    for name, logger in list(logging.root.manager.loggerDict.items()):
        is_wanted = name.partition(".")[0] == "raftq" or name in others
        if is_wanted and isinstance(logger, logging.Logger):
            logger.disabled = False
