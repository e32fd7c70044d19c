"""The record that a worker stores in the result log when a job ends, and what `Job` makes of it.

A job can have several records, as after a redelivery. `raftq.jobs.calls.job_state` decides between them and the
job's status.
"""

import json
import traceback
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, ClassVar, Final, NamedTuple

import msgspec

from raftq import MessageStatus
from raftq.base.endings import CANCELLED, DELIVERY_LIMIT
from raftq.base.failure_texts import without_given_up
from raftq.base.text.display import end_of, escape, start_of
from raftq.client.internal.call_results import UNFINISHED as UNFINISHED  # noqa: PLC0414
from raftq.errors import JobFailed, JobNotFound, MessageTooLarge, RaftqError
from raftq.jobs.calls.job_messages import ATTEMPTS_SPENT, not_found
from raftq.jobs.calls.job_state import job_state, latest_record, recorded_state, state_of
from raftq.jobs.calls.value_limits import NestedTooDeeply, check_values
from raftq.jobs.values.hints import ANY, TypeHint
from raftq.jobs.values.result_values import read_result, with_annotated_keys, write_result
from raftq.jobs.values.value_free import class_names, describe_without_values
from raftq.worker.worker_log import describe, log

_UNSTORABLE: Final = "unstorable_result"
_UNREADABLE: Final = "unreadable_result"
_HIDDEN_ERROR: Final = "the worker's log says why (the task may be encrypted)"
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"))
_TEXT_LENGTH_MAX: Final = 16_000


class JobOutcome(msgspec.Struct, kw_only=True):
    """How one delivery of a job ended, stored as JSON. `task` comes first, so that message lists show it."""

    task: str
    id: str
    call_id: str | None = None
    sent_at: float = 0.0
    queue_id: int = 0
    delivery_count: int = 0
    state: str = "acked"
    """The state that the worker then gives the message: "acked" or "dead". A cancellation has "discarded"."""
    value: Any = None
    is_typed: bool = False
    """Whether the reader converts `value` by the task's annotation. Otherwise it converts only keys."""
    reason: str = ""
    """As in `JobFailed`. It is empty if the record has the return value."""
    error: str = ""
    traceback: str = ""
    shape: dict[str, Any] | None = None
    """For a typed value, a description of the annotation that it was written with, or only its digest."""
    returned_by: str | None = None
    """In the record of a flow, the task of its last call."""
    is_encrypted: bool | None = None
    """Whether the task's queue is encrypted, so that no error may quote its value.

    It is None if the worker has no key, or has not recorded it.
    """

    keeps_result: bool = True
    """False in the record of a late job whose task keeps no result. It has neither the value nor the error."""

    may_be_acked_early: ClassVar[bool] = True
    """The record does not say whether the application has acknowledged the message."""

    @property
    def job_state(self) -> str:
        return recorded_state(self.state)

    def encode(self) -> bytes:
        """Return the record as JSON. Unlike msgspec, `json` keeps NaN and huge integers."""
        return _ENCODER.encode(self.fields()).encode()

    def fields(self) -> dict[str, Any]:
        fields = msgspec.structs.asdict(self)
        if self.shape is None:
            del fields["shape"]
        if self.returned_by is None:
            del fields["returned_by"]
        if self.is_encrypted is None:
            del fields["is_encrypted"]
        if self.keeps_result:
            del fields["keeps_result"]
        return fields

    def presumed_encrypted(self) -> "JobOutcome":
        """Return the record as a reader with a key must treat it. One that does not say may hold a secret."""
        if self.is_encrypted is not None:
            return self
        error = _HIDDEN_ERROR if self.reason == _UNSTORABLE else self.error
        return msgspec.structs.replace(self, is_encrypted=True, error=error)

    def encode_with(self, value: object, returns: TypeHint) -> bytes:
        """Return the record with the task's return value, or with an error if the value cannot be stored."""
        try:
            check_values([value])
        except (NestedTooDeeply, MessageTooLarge) as error:  # Neither quotes the value.
            return self._without_value(describe(error)).encode()
        try:
            data, shape, misfit = write_result(value, returns)
            if data is not value:
                check_values([data])
            if misfit is not None:
                log.warning(
                    "the result of the job %s of %s is stored as plain JSON; correct the task's "
                    "return annotation, which does not fit it: %s",
                    self.id,
                    escape(self.task),
                    escape(self._describe(misfit, returns)),
                )
            is_typed = shape is not None
            return msgspec.structs.replace(self, value=data, is_typed=is_typed, shape=shape).encode()
        except Exception as error:
            return self._without_value(self._describe(error, returns)).encode()

    def _describe(self, error: Exception, returns: TypeHint) -> str:
        if not self.is_encrypted:
            return describe(error)
        return f"the return value ({class_names([returns])}): {describe_without_values(error)}"

    def read_value(self, returns: TypeHint) -> Any:
        """Return the value as the annotated type. Raises: JobFailed if it does not fit this version of the task."""
        try:
            if not self.is_typed:
                return with_annotated_keys(self.value, returns)
            return read_result(self.value, self.shape, returns)
        except Exception as error:
            what = "has succeeded, but its return value does not fit this version of the task"
            failure = _job_failed(self.id, what, _UNREADABLE, self._describe(error, returns), "")
            if not self.is_encrypted:
                raise failure from error
        raise failure  # Outside the `except` block, because a context would quote the value.

    def failed(self, reason: str, error: str, trace: str) -> "JobOutcome":
        return msgspec.structs.replace(
            self,
            state="dead",
            reason=reason,
            error=start_of(error, _TEXT_LENGTH_MAX),
            traceback=end_of(trace, _TEXT_LENGTH_MAX),
        )

    def _without_value(self, error: str) -> "JobOutcome":
        log.warning("the result of the job %s of %s cannot be stored: %s", self.id, escape(self.task), escape(error))
        return msgspec.structs.replace(self, value=None, reason=_UNSTORABLE, error=error)

    def encode_short(self, error: RaftqError) -> bytes:
        """Return the record without its value or traceback, for when it is too large for the log."""
        if self.state == "acked":
            return self._without_value(describe(error)).encode()
        return msgspec.structs.replace(self, error=start_of(self.error, 200), traceback="").encode()


class FinishedJob(NamedTuple):
    """The state of a job that is no longer waiting or running, in the terms of `Job.status`."""

    status: MessageStatus
    outcome: JobOutcome | None
    is_acked_early: bool = False
    """Whether it has failed although its message is acknowledged."""


def finished_job(status: MessageStatus, records: Iterable[bytes], job_id: str, call_id: str | None) -> FinishedJob:
    """Return the state of a job from its message's status and its key's records. None matches any call."""
    outcomes = outcomes_of(records, call_id)
    own = [each for each in outcomes if each.id == job_id]
    copies = [each for each in outcomes if call_id and each.id != job_id]
    state = job_state(status, own, copies)
    outcome = state.record
    if outcome is None or state.name == state_of(status):
        return FinishedJob(status, outcome)
    if state.name == "succeeded":
        return FinishedJob(MessageStatus("acked"), outcome)
    if state.name == "cancelled":
        return FinishedJob(MessageStatus("discarded", CANCELLED), None)
    death = MessageStatus("dead", outcome.reason, outcome.error)
    return FinishedJob(death, outcome, is_acked_early=status.state == "acked")


def trace_of(error: BaseException) -> str:
    """The traceback from the application's first frame on, or all of it if there is none."""
    first = error.__traceback__
    while first and str(first.tb_frame.f_globals.get("__name__")).startswith("raftq."):
        first = first.tb_next
    lines = traceback.format_exception(type(error), error, first or error.__traceback__)
    return end_of("".join(lines), _TEXT_LENGTH_MAX)


def decode_outcome(record: bytes) -> JobOutcome:
    """Parse a record of the result log. Raises: ValueError, RecursionError."""
    return msgspec.convert(json.loads(record), JobOutcome)


def without_shape(record: bytes) -> bytes:
    """Shrink a record by replacing its type description (`shape`) with a digest, and dropping the error fields."""
    outcome = decode_outcome(record)
    if outcome.shape is None or outcome.shape.get("is_extended"):
        return record
    fields = outcome.fields()
    fields["shape"] = {"digest": outcome.shape["digest"]}
    for name in ("reason", "error", "traceback"):
        del fields[name]
    return _ENCODER.encode(fields).encode()


def outcomes_of(records: Iterable[bytes], call_id: str | None) -> list[JobOutcome]:
    """Parse those of a key's records that are of this call. None matches any."""
    outcomes = []
    for record in records:
        with suppress(ValueError, RecursionError):  # Another program has written it.
            outcomes.append(decode_outcome(record))
    return [each for each in outcomes if call_id in {None, each.call_id}]


def latest_outcome(
    records: Iterable[bytes], job_id: str, call_id: str | None, *, queue_id: int | None = None
) -> JobOutcome | None:
    """Return the latest of a key's records with this job's id. None matches any call or queue."""
    return latest_record(
        each for each in outcomes_of(records, call_id) if each.id == job_id and queue_id in {None, each.queue_id}
    )


def describe_unfinished(status: MessageStatus) -> str:
    """Say what a job is doing, with its last error if it has one."""
    if not status.error:
        return f"it is {status.state}"
    return f"it is {status.state}; its last error was {escape(status.error)}"


def result_of(
    job_id: str,
    ending: FinishedJob,
    *,
    keeps_result: bool,
    declares_value: bool,
    returns: TypeHint = ANY,
    is_at_own_limit: bool = False,
) -> Any:
    """Return the job's value, or raise what `Job.result` raises: JobFailed or JobNotFound."""
    status, outcome = ending.status, ending.outcome
    if status.state == "unknown":
        raise not_found(job_id)
    if status.state != "acked":
        raise _failure(job_id, ending, is_at_own_limit=is_at_own_limit)
    if outcome is not None and outcome.reason:
        what = "has succeeded, but its return value cannot be stored"
        raise _job_failed(job_id, what, outcome.reason, outcome.error, outcome.traceback)
    if outcome is not None and outcome.keeps_result:
        return outcome.read_value(returns)
    if keeps_result:
        raise JobNotFound(
            f"the job {job_id} was acknowledged, but raftq does not have its result: that is older "
            "than results_ttl, or something other than a worker's success has acknowledged the job"
        )
    if declares_value:  # None would contradict the task's annotation.
        raise JobNotFound(
            f"the job {job_id} has succeeded, but its task keeps no result; "
            "declare it with @jobs.task(keep_result=True)"
        )
    return None


def _failure(job_id: str, ending: FinishedJob, *, is_at_own_limit: bool) -> JobFailed:
    status, outcome, is_acked_early = ending
    error, trace = without_given_up(status.error), ""
    if outcome is not None and outcome.keeps_result:
        error, trace = outcome.error, outcome.traceback
    is_spent = is_at_own_limit or status.reason == DELIVERY_LIMIT
    cause = f"{ATTEMPTS_SPENT} at its delivery_limit" if is_spent else status.reason
    what = "was cancelled" if status.reason == CANCELLED else f"is {status.state} ({cause})"
    if is_acked_early:
        what = "has failed, and was acknowledged by middleware"
    return _job_failed(job_id, what, status.reason, error, trace)


def _job_failed(job_id: str, what: str, reason: str, error: str, trace: str) -> JobFailed:
    failure = JobFailed(escape(f"the job {job_id} {what}: {error}".removesuffix(": ")))
    failure.job_id = job_id
    failure.reason = reason
    failure.error = error
    failure.traceback = trace
    return failure
