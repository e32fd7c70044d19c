"""The worker's log: its logger, its text and JSON formats, and its records of failed jobs.

Exceptions often quote a message's contents, so their text is escaped: a sender must not forge log lines.

A failure has two log records. The process that ran the job logs the error, with its traceback. The
worker's own process then logs what follows: the next attempt, or that the job is dead-lettered. Only that
process knows the queue's limit and the backoff. No record has a job's arguments.
Failures are passed on to error trackers too.
"""

import json
import logging
import os
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Final

from raftq.base.systemd_journal import StandardErrorHandler
from raftq.base.text.display import escape, start_of
from raftq.client.internal.message_copies import BaseMessage

log: Final = logging.getLogger("raftq.worker")

FIELDS: Final = "_raftq_fields"
"""The key in `extra` for the fields of a record that tells of a job's failure."""

_JSON_VARIABLE: Final = "RAFTQ_WORKER_LOG_JSON"

_ERROR_LENGTH_MAX: Final = 1_000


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


class JobDied(Exception):
    """Reports to trackers a job that failed for good without an error: it was rejected, or retried too often."""


@dataclass(frozen=True, slots=True)
class JobLabel:
    """Names one attempt in the log. The message of a plain handler has no `task` and no `job_id`."""

    message: BaseMessage
    task: str = ""
    job_id: str = ""
    delivery_limit: int = 0
    """0 if there is none, or this process does not know it."""

    @property
    def attempt(self) -> int:
        """The attempt's number, at most the limit. A crash in the last attempt causes one more delivery."""
        attempt = self.message.failures + 1
        return min(attempt, self.delivery_limit or attempt)

    def __str__(self) -> str:
        words = [self.task]
        if self.job_id:
            limit = f" of {self.delivery_limit}" if self.delivery_limit else ""
            words.append(f"(job {self.job_id}, attempt {self.attempt}{limit})")
        has_position = self.job_id.startswith(f"{self.message.queue}:")
        if not has_position:
            words.append(repr(self.message))
        return " ".join(words).lstrip()

    def extra(self, **more: object) -> dict[str, object]:
        """The `extra` of a log record about this attempt."""
        fields = {
            "task": self.task or None,
            "job_id": self.job_id or None,
            "queue": self.message.queue,
            "partition": self.message.partition,
            "offset": self.message.offset,
            "attempt": self.attempt,
            "delivery_limit": self.delivery_limit or None,
            **more,
        }
        return {FIELDS: {name: value for name, value in fields.items() if value is not None}}


trackers: Final[list[Callable[[JobLabel, BaseException], None]]] = []
"""Each is told of every failure in this process, also of those that no middleware sees."""


def tell_trackers(label: JobLabel, error: BaseException) -> None:
    for track in trackers:
        try:
            track(label, error)
        except Exception:
            log.exception("cannot report the failure of %s", str(label))


def log_error(label: JobLabel, error: BaseException) -> None:
    """Log what a handler has raised."""
    tell_trackers(label, error)
    log.error("the handler failed on %s", str(label), exc_info=error, extra=label.extra())


def log_loss(label: JobLabel, error: Exception, *, is_running: bool = False) -> None:
    """Log a time limit or a crash that the handler did not see."""
    tell_trackers(label, error)
    log.error(
        "the handler failed on %s: %s. It is still running; only a worker with processes can kill it"
        if is_running
        else "the handler failed on %s: %s",
        str(label),
        error,
        extra=label.extra(),
    )


def log_held_key(label: JobLabel, reason: str) -> None:
    log.error(
        "%s was %s, and keeps its key until it ends; only a worker with processes can kill it",
        str(label),
        reason,
        extra=label.extra(),
    )


def log_retry(label: JobLabel, error: str, seconds: float, *, is_exact: bool) -> None:
    """Log a failure and the pause until the next attempt. Unless `is_exact`, `seconds` is an upper bound."""
    error = _shown(error)
    log.warning(
        "%s failed; next attempt in %.1f s: %s" if is_exact else "%s failed; next attempt within %.1f s: %s",
        str(label),
        seconds,
        error,
        extra=label.extra(error=error, retry_seconds=round(seconds, 3)),
    )


def log_death(label: JobLabel, error: str, *, is_rejected: bool) -> None:
    error = _shown(error)
    cause = "rejected" if is_rejected else "delivery_limit"
    log.error(
        "%s is dead, because it was rejected: %s" if is_rejected else "%s is dead, because it has no attempt left: %s",
        str(label),
        error,
        extra=label.extra(error=error, cause=cause),
    )


def log_late_failure(label: JobLabel, error: str) -> None:
    error = _shown(error)
    log.warning(
        "%s failed after its message was acknowledged or its delivery had expired: %s",
        str(label),
        error,
        extra=label.extra(error=error),
    )


def log_superseded(label: JobLabel, loss: str, error: BaseException | None) -> None:
    """Log that an attempt has stopped for its successor, with the error of its cleanup if that has failed."""
    log.warning(
        "%s has stopped, because this worker has lost the job: %s",
        str(label),
        loss,
        exc_info=error if isinstance(error, Exception) else None,
        extra=label.extra(),
    )


def log_return(label: JobLabel) -> None:
    """Log that a job starts again after a worker crashed with it. After another crash it is too late to log."""
    log.warning(
        "%s starts again; an earlier worker crashed or was cut off while it held this job",
        str(label),
        extra=label.extra(),
    )


def log_isolation(label: JobLabel, seconds: float) -> None:
    """Log why a worker leaves its slots free. Beside a long job, it would otherwise seem to hang."""
    log.warning(
        "%s must run alone, because it may have crashed a worker. Nothing else starts here until it "
        "and the running handlers have ended, or one of them has run for %g s",
        label.job_id or repr(label.message),
        seconds,
        extra=label.extra(),
    )


def _shown(error: str) -> str:
    return escape(start_of(error, _ERROR_LENGTH_MAX))
