"""Logs the failures of jobs, and passes them on to error trackers.

A failure has two log records. The process that ran the job logs the error, with its traceback. The
worker's own process then logs what follows: the next attempt, or that the job is dead-lettered. Only that
process knows the queue's limit and the backoff. No record has a job's arguments.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftq.base.text.display import escape, start_of
from raftq.client.internal.messages import BaseMessage
from raftq.worker.logs import FIELDS, log

_ERROR_LENGTH_MAX: Final = 1_000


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
