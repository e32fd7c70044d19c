"""The stored form of a Django `TaskResult`, and the merging of the records that several processes write.

Records can arrive in any order, and that of the later delivery wins. A success is the exception: it yields only
to a later success, or to a later attempt that is acknowledged early, which `raftq.jobs.calls.job_state` follows too.

A record, like a task's message, has seconds since 1970 in place of Django's datetimes, which may be naive.
"""

import json
import time
import traceback
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple, Protocol

import msgspec
from django.conf import settings
from django.utils import timezone

from raftq.base.text.display import end_of
from raftq.client.internal.message_copies import BaseMessage
from raftq.contrib.django.api import base, normalize_json
from raftq.contrib.django.fates import TaskPosition
from raftq.errors import MessageTooLarge
from raftq.jobs.calls.format import Call, call_id
from raftq.jobs.calls.value_limits import check_values

WAIT_SECONDS: Final = 1.0
"""The longest wait for the write of an enqueue."""

TIMES: Final = ("enqueued_at", "started_at", "last_attempted_at", "finished_at")
_ERRORS_MAX: Final = 20
_TRACEBACK_LENGTH_MAX: Final = 4_000


def to_seconds(value: datetime) -> float:
    """Return seconds since 1970. A naive time, which Django allows without `USE_TZ`, is in `TIME_ZONE`."""
    if timezone.is_naive(value):
        value = value.replace(tzinfo=timezone.get_default_timezone())
    return max(value.timestamp(), 0.0)


def from_seconds(seconds: float) -> datetime:
    value = datetime.fromtimestamp(seconds, UTC)
    if settings.USE_TZ:
        return value
    return value.astimezone(timezone.get_default_timezone()).replace(tzinfo=None)


class TaskRecord(msgspec.Struct, kw_only=True, weakref=True):
    """A result as it is stored, in JSON. Times are seconds since 1970."""

    id: str
    task: str
    queue_name: str
    priority: int
    run_after: float | None
    args: list[Any]
    kwargs: dict[str, Any]
    status: str
    enqueued_at: float | None = None
    started_at: float | None = None
    last_attempted_at: float | None = None
    finished_at: float | None = None
    errors: list[tuple[str, str]] = []
    worker_ids: list[str] = []
    return_value: Any = None
    lacks_value: bool = False
    """The task has succeeded, but its return value could not be stored."""
    delivery_count: int = 0
    original: str | None = None
    """For a deduplicated task, the `shared_id` of the original's record."""
    position: TaskPosition | None = None
    """Where the task's message is. None before the send, in a federation, and where a record does not say."""
    is_acked_early: bool = False
    """Middleware has acknowledged the message; the queue's status then says nothing about success."""


class TaskRecords(NamedTuple):
    """The workers' reports of one task, merged, and the record of its `enqueue`."""

    latest: TaskRecord | None
    enqueued: TaskRecord | None


class RecordStore(Protocol):
    """Where task results are stored: a cache, or the result log. Only `read` raises the store's errors."""

    def add_enqueued(self, record: TaskRecord, on_written: Callable[[], object]) -> None: ...

    def add_started(self, record: TaskRecord, names: Sequence[str]) -> None:
        """Store the start of an attempt under each name, without waiting for that."""

    async def add_ended(self, details: bytes, names: Sequence[str]) -> None:
        """Store an encoded end, however long that takes. The worker settles the task only afterwards."""

    def read(self, name: str) -> TaskRecords: ...


def names_of(call: Call, message: BaseMessage) -> list[str]:
    """Return a task's id, and the name under which its duplicates find its result, if it can have any."""
    return [name for name in (call_id(call, message), call.shared_id(message.offset)) if name]


def shortened(details: bytes, cause: object) -> bytes:
    """Return an encoded record without the parts that can be too large for its store."""
    record = decode_record(details)
    record.args, record.kwargs, record.return_value = [], {}, None
    record.errors = [(path, end_of(trace, _TRACEBACK_LENGTH_MAX)) for path, trace in record.errors]
    if record.status == base.TaskResultStatus.SUCCESSFUL:
        note = task_error(MessageTooLarge(f"the result lacks its arguments and its return value: {cause}"))
        record.errors.append((note.exception_class_path, note.traceback))
        record.lacks_value = True
    return encode_record(record).encode()


def encode_record(record: TaskRecord) -> str:
    return json.dumps(record, default=msgspec.structs.asdict)


def decode_record(text: str | bytes) -> TaskRecord:
    return msgspec.convert(json.loads(text), TaskRecord)


def task_error(error: BaseException) -> Any:
    path = f"{type(error).__module__}.{type(error).__qualname__}"
    trace = "".join(traceback.format_exception(error))
    return base.TaskError(exception_class_path=path, traceback=trace)


def record_of(result: Any, call: Call) -> TaskRecord:
    """Return a copy of a `TaskResult` as a record. A value that JSON cannot hold is replaced by an error."""
    task, errors, value = result.task, list(result.errors), None
    if result.status == base.TaskResultStatus.SUCCESSFUL:
        try:
            check_values([result.return_value])
            value = json.loads(json.dumps(normalize_json(result.return_value)))
        except Exception as error:
            error.add_note("The task succeeded, but its return value cannot be stored.")
            errors.append(task_error(error))
    times: dict[str, Any] = {name: _seconds(getattr(result, name)) for name in TIMES}
    return TaskRecord(
        id=result.id,
        task=task.module_path,
        queue_name=task.queue_name,
        priority=int(task.priority),
        run_after=_seconds(task.run_after),
        args=normalize_json(call.args),
        kwargs=normalize_json(call.kwargs),
        status=str(result.status),
        errors=[(each.exception_class_path, each.traceback) for each in errors],
        worker_ids=list(result.worker_ids),
        return_value=value,
        lacks_value=len(errors) > len(result.errors),
        **times,
    )


def ready_record(task_id: str, call: Call, *, queue_name: str, enqueued_at: float) -> TaskRecord:
    """Return a waiting call as a READY result. The task is not imported, because a relaying worker may not have it."""
    return TaskRecord(
        id=task_id,
        task=call.task,
        queue_name=queue_name,
        priority=call.priority,
        run_after=call.run_after,
        args=call.args,
        kwargs=call.kwargs,
        status=str(base.TaskResultStatus.READY),
        enqueued_at=enqueued_at,
    )


def merged(stored: TaskRecord | None, new: TaskRecord) -> TaskRecord:
    """Merge a new record into the stored one: the later state wins, and keeps the earlier errors and workers."""
    if stored is None:
        return new
    # A dead letter that is sent again has another position, and counts its deliveries anew.
    is_sent_again = stored.position is not None and stored.position != new.position
    is_same_attempt = new.delivery_count == stored.delivery_count and not is_sent_again
    if not _replaces(new, stored, is_sent_again=is_sent_again):
        return _with_ack_of(stored, new) if is_same_attempt else stored
    known = stored.worker_ids
    if is_same_attempt:
        new.last_attempted_at, new.worker_ids = stored.last_attempted_at, known
        new = _with_ack_of(new, stored)
    else:
        unreported = new.worker_ids[len(known) : -1]
        own = new.worker_ids[-1:]
        new.worker_ids = known + unreported + own
    new.started_at, new.errors = stored.started_at, [*stored.errors, *new.errors][-_ERRORS_MAX:]
    return new


def _replaces(new: TaskRecord, stored: TaskRecord, *, is_sent_again: bool) -> bool:
    is_success = new.status == str(base.TaskResultStatus.SUCCESSFUL)
    was_success = stored.status == str(base.TaskResultStatus.SUCCESSFUL)
    if is_sent_again:
        began_later = (new.last_attempted_at or 0) > (stored.last_attempted_at or 0)
        return is_success or (began_later and not was_success)
    later = max(stored, new, key=_progress)
    is_decided_by_ack = later.is_acked_early and new.delivery_count != stored.delivery_count
    if is_success == was_success or is_decided_by_ack:
        return later is new
    return is_success


def _with_ack_of(record: TaskRecord, other: TaskRecord) -> TaskRecord:
    """Add an early ack that only another record of the same attempt knows of.

    The worker that reports a killed handler process does not know of that one's ack.
    """
    record.is_acked_early |= other.is_acked_early
    if record.is_acked_early and record.status == base.TaskResultStatus.READY:
        record.status = str(base.TaskResultStatus.FAILED)
        record.finished_at = time.time()
    return record


def _progress(record: TaskRecord) -> tuple[int, bool]:
    """Return a sort key for the records of one message: by delivery, and a start before its end."""
    has_ended = record.status != base.TaskResultStatus.RUNNING
    return record.delivery_count, has_ended


def _seconds(value: datetime | None) -> float | None:
    return None if value is None else to_seconds(value)
