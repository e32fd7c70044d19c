"""Reports failed jobs to Sentry: `Jobs(middleware=[raftq.contrib.sentry.report])`.

The application calls `sentry_sdk.init` itself. No middleware sees a killed process or a malformed
call, so importing this module also subscribes to the failures that the process's workers log. It
also makes the jobs that this process enqueues carry its trace.
"""

import atexit
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from raftq.base.reserved_names import SENTRY_BAGGAGE_HEADER, SENTRY_TRACE_HEADER
from raftq.client.internal.message_copies import BaseMessage
from raftq.errors import InvalidArgument, RaftqError
from raftq.jobs.calls.format import MalformedTask, call_id, decode
from raftq.jobs.context import Retry, current
from raftq.jobs.core import task_queues
from raftq.worker.jobs import Postponed
from raftq.worker.worker_log import FIELDS, JobLabel, trackers

try:
    import sentry_sdk
    from sentry_sdk.scope import add_global_event_processor
except ImportError as missing:
    missing.add_note("raftq.contrib.sentry needs the SDK: pip install sentry-sdk")
    raise

if TYPE_CHECKING:
    from sentry_sdk.types import Event, Hint

__all__ = ["report"]

_REPORTED: Final = "_raftq_reported"
"""An attribute of an exception: the delivery for which it was last reported."""

_BAGGAGE_LENGTH_MAX: Final = 8_192

_has_event: Final[dict[BaseMessage, bool]] = {}
"""Whether each running job was reported. A job is reported at its time limit, and may still raise later."""


class report:  # noqa: N801 - it is used like a function, as `contextlib.suppress` is.
    """A middleware that gives each job a Sentry scope of its own, and reports its failure.

    It serves plain and async tasks, Django's tasks and plain handlers. A `Retry` is reported only
    if it makes the job dead.

    Args:
        message: The job's message, which the worker passes.
    """

    def __init__(self, message: BaseMessage) -> None:
        self._message = message
        self._scope = _own_scope(message, _tags_of_running(message))

    def __enter__(self) -> None:
        self._scope.__enter__()
        _has_event[self._message] = False

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            if isinstance(error, Exception) and not isinstance(error, (Postponed, Retry)):
                _capture(error, self._message)
            elif error is not None and _has_event.get(self._message):
                vars(error)[_REPORTED] = id(self._message)
        finally:
            _has_event.pop(self._message, None)
            self._scope.__exit__(None, None, None)

    async def __aenter__(self) -> None:
        """Enter the scope, without blocking. Without this form, a worker would give each async task a thread."""
        self.__enter__()

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.__exit__(kind, error, traceback)


def _tags_of_running(message: BaseMessage) -> dict[str, str]:
    with suppress(InvalidArgument):  # Only `raftq.jobs` has a current job.
        job = current()
        return _tags(JobLabel(message, job.task, job.id))
    try:
        call = decode(message.body)
    except MalformedTask:
        return _tags(JobLabel(message))
    return _tags(JobLabel(message, call.task, call_id(call, message)))


def _tags(label: JobLabel) -> dict[str, str]:
    tags = {"queue": label.message.queue, "attempt": str(label.attempt)}
    if label.job_id:
        tags |= {"task": label.task, "job_id": label.job_id}
    return tags


def _outgoing_trace() -> dict[str, str]:
    """Return the headers that let a worker continue the current trace."""
    trace = sentry_sdk.get_traceparent() if sentry_sdk.get_client().is_active() else None
    if trace is None:
        return {}
    headers = {SENTRY_TRACE_HEADER: trace}
    baggage = sentry_sdk.get_baggage()
    # It can come from a request, which must not make an enqueue fail.
    if baggage and len(baggage) <= _BAGGAGE_LENGTH_MAX:
        headers[SENTRY_BAGGAGE_HEADER] = baggage
    return headers


def _continue_trace(message: BaseMessage) -> None:
    with suppress(RaftqError):  # The headers are malformed.
        trace = message.headers.get(SENTRY_TRACE_HEADER)
        baggage = message.headers.get(SENTRY_BAGGAGE_HEADER, "")
        if isinstance(trace, str) and isinstance(baggage, str):
            sentry_sdk.continue_trace({"sentry-trace": trace, "baggage": baggage})


@contextmanager
def _own_scope(message: BaseMessage, tags: dict[str, str]) -> Iterator[None]:
    with sentry_sdk.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        scope.set_new_propagation_context()
        _continue_trace(message)
        scope.set_tags(tags)
        if message.source.target.error_key is not None:  # The message was encrypted.
            scope.add_event_processor(_without_variables)
        name = tags.get("task") or tags["queue"]
        sentry_sdk.get_current_scope().set_transaction_name(name, source="task")
        yield


def _without_variables(event: "Event", _hint: "Hint") -> "Event":
    """Remove the local variables from an event's stack traces. They include the job's arguments."""
    fields: Mapping[str, Any] = event
    traced = *fields.get("exception", {}).get("values", ()), *fields.get("threads", {}).get("values", ()), fields
    for each in traced:
        for frame in (each.get("stacktrace") or {}).get("frames", ()):
            frame.pop("vars", None)
    return event


def _capture(error: BaseException, message: BaseMessage) -> None:
    vars(error)[_REPORTED] = id(message)
    if _has_event.get(message):
        return
    if message in _has_event:
        _has_event[message] = True
    # Without a traceback, Sentry would group the crashes of all tasks as one issue.
    by_task = ["{{ transaction }}", type(error).__name__]
    with sentry_sdk.new_scope() as scope:
        scope.add_event_processor(_mark_unhandled)
        scope.capture_exception(error, fingerprint=None if error.__traceback__ else by_task)


def _mark_unhandled(event: "Event", _hint: "Hint") -> "Event":
    """Mark the error as the SDK does for other task queues, so that the same alerts apply."""
    for value in event.get("exception", {}).get("values", ()):
        mechanism = value["mechanism"] = {**(value.get("mechanism") or {}), "handled": False}
        if mechanism.get("type") != "chained":
            mechanism["type"] = "raftq"
    return event


def _report_unseen(label: JobLabel, error: BaseException) -> None:
    """Report an error unless the middleware has reported it, or the one that it replaces."""
    related = error, error.__cause__, error.__context__
    if all(getattr(each, _REPORTED, None) != id(label.message) for each in related):
        with _own_scope(label.message, _tags(label)):
            _capture(error, label.message)


def _drop_repeat(event: "Event", hint: "Hint") -> "Event | None":
    """Drop an event made from a log record of a reported failure: one failure is logged up to 4 times."""
    record = hint.get("log_record")
    if record is None:
        return event
    error = record.exc_info[1] if record.exc_info else None
    return None if hasattr(record, FIELDS) or hasattr(error, _REPORTED) else event


def _flush_unless_sdk_does() -> None:
    if sentry_sdk.get_client().get_integration("atexit") is None:
        sentry_sdk.flush()


task_queues.sources.append(_outgoing_trace)
trackers.append(_report_unseen)
add_global_event_processor(_drop_repeat)
atexit.register(_flush_unless_sdk_does)
