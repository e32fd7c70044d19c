"""Structured logs over the standard library's loggers, which are named ``raftq.*``.

The message is a fixed phrase and everything that varies is a field. Payloads are never logged.
Only `configure` installs a handler, and nothing here changes structlog's global configuration.
"""

import logging
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from raftq.base.ids import Micros
from raftq.base.limits import SECOND
from raftq.base.redaction import printable
from raftq.base.systemd_journal import StandardErrorHandler, prioritize_unhandled

_NOT_FIELDS = frozenset({"event", "logger", "level", "timestamp", "exception"})
_rewording: ContextVar[Callable[[str], str] | None] = ContextVar("rewording", default=None)

QUIET_US: Final = 60 * SECOND
KEYS_MAX: Final = 256
_OTHERS: Final = ("others", "")


class _LogMessage(dict[str, Any]):
    """A record's `msg`: a dict for structlog's formatter, `message key=value ...` for any other."""

    def __str__(self) -> str:
        fields = (f"{key}={_quote(value)}" for key, value in self.items() if key not in _NOT_FIELDS)
        return " ".join([printable(self["event"]), *fields])


def _quote(value: object) -> str:
    """Quote and escape all but single words, so that a user's text cannot forge a field or a line."""
    text = str(value)
    is_word = text and text.isprintable() and not any(each in text for each in " =\"'\\")
    return text if is_word else repr(text)


class Logger:
    """A logger that takes fields as keyword arguments, and `exc_info` for an exception.

    Its records are those that structlog's `ProcessorFormatter` expects. They are built here because
    structlog takes as long to import as the whole client.
    """

    def __init__(self, name: str) -> None:
        self._target = logging.getLogger(name)

    def debug(self, event: str, **fields: Any) -> None:
        self._log(logging.DEBUG, "debug", event, fields)

    def info(self, event: str, **fields: Any) -> None:
        self._log(logging.INFO, "info", event, fields)

    def warning(self, event: str, **fields: Any) -> None:
        self._log(logging.WARNING, "warning", event, fields)

    def error(self, event: str, **fields: Any) -> None:
        self._log(logging.ERROR, "error", event, fields)

    def exception(self, event: str, **fields: Any) -> None:
        """Log an error with the exception that is being handled."""
        self._log(logging.ERROR, "error", event, {"exc_info": sys.exception(), **fields})

    def _log(self, level: int, method: str, event: str, fields: dict[str, Any]) -> None:
        target = self._target
        if not target.isEnabledFor(level):
            return
        error: BaseException | None = fields.pop("exc_info", None)
        if reword := _rewording.get():
            event = reword(event)
            fields = {key: _reword_field(value, reword) for key, value in fields.items()}
        message = _LogMessage(fields, event=event, logger=target.name, level=method)
        message["timestamp"] = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}"
        if error is not None:
            message["exception"] = "".join(traceback.format_exception(error)).removesuffix("\n")
        extra = {"_logger": target, "_name": method}
        target.log(level, message, exc_info=error, extra=extra, stacklevel=3)


def _reword_field(value: object, reword: Callable[[str], str]) -> object:
    if isinstance(value, list):
        return [_reword_field(each, reword) for each in value]
    # A single word is a name, which a user may have chosen.
    return reword(value) if isinstance(value, str) and " " in value else value


@contextmanager
def reworded(reword: Callable[[str], str]) -> Iterator[None]:
    """Pass the sentences of records through `reword`: in this block, and in the tasks and callbacks that it starts."""
    token = _rewording.set(reword)
    try:
        yield
    finally:
        _rewording.reset(token)


def logger(name: str) -> Logger:
    """The logger of this name."""
    return Logger(name)


@contextmanager
def _without_rich() -> Iterator[None]:
    """Hide rich, which structlog would import only to draw tracebacks, tripling its import time."""
    modules: dict[str, Any] = sys.modules
    modules.setdefault("rich", None)  # Importing it now raises ImportError.
    try:
        yield
    finally:
        if modules["rich"] is None:
            del modules["rich"]


def configure(*, level: str = "INFO", json: bool = False, process: str | None = None) -> None:
    """Send raftq's records to standard error. For raftq's own processes, never for library use.

    `process` becomes a field of every record, for processes that share their standard error.
    """
    with _without_rich():
        import structlog  # noqa: PLC0415 - clients and embedded nodes do not need it.

    renderer: structlog.typing.Processor = (
        structlog.processors.JSONRenderer()
        if json
        else structlog.dev.ConsoleRenderer(
            colors=sys.stderr.isatty(), exception_formatter=structlog.dev.plain_traceback
        )
    )
    processors: list[structlog.typing.Processor] = [structlog.stdlib.ProcessorFormatter.remove_processors_meta]
    if process is not None:
        processors.append(lambda _logger, _method, fields: {**fields, "process": process})
    handler = StandardErrorHandler()
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(processors=[*processors, renderer]))
    root = logging.getLogger("raftq")
    root.handlers[:] = [handler]
    root.setLevel(level)
    root.propagate = False
    prioritize_unhandled()


class _RateWindow(NamedTuple):
    until: int
    times: int


class LogRateLimiter:
    """Allows `burst` lines per key in the minute that starts with the first of them.

        if (unsaid := repeats.due((peer, "refused"), now=now)) is not None:
            _log.warning("peer refused", peer=peer, unsaid=unsaid)

    Unauthenticated peers must not be able to use up memory, so keys beyond `KEYS_MAX` share one counter.
    """

    def __init__(self, burst: int = 1) -> None:
        self._burst = burst
        self._windows: dict[tuple[str, str], _RateWindow] = {}

    def due(self, key: tuple[str, str], *, now: Micros) -> int | None:
        """Return None to suppress this line, or else how many were suppressed since the last one logged."""
        if key not in self._windows and len(self._windows) >= KEYS_MAX:
            self._windows = {each: seen for each, seen in self._windows.items() if now < seen.until}
            if len(self._windows) >= KEYS_MAX:
                key = _OTHERS
        until, times = self._windows.get(key, _RateWindow(0, 0))
        if now < until:
            self._windows[key] = _RateWindow(until, times + 1)
            return 0 if times < self._burst else None
        self._windows[key] = _RateWindow(now + QUIET_US, 1)
        return max(times - self._burst, 0)
